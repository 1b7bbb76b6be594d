//! The name and the bytes of a completion record on Redis, as fe8ac7b4 stores them.
//!
//! A record outlives a deployment. If its format changed, completed work would run again. Never update these constants.

use std::time::Duration;

use distlock::{LockError, LockManager};
use test_support::RedisServer;

use crate::long_timeouts;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The first line of a record.
const OWNER: &str = "018f3a52-0000-8000-8000-00000000000a web-1:4242";

struct Record {
    key: &'static str,
    name: &'static str,
    /// What follows the owner.
    payload: &'static str,
}

/// Records of `once`, for a key without a hash tag and a key with one.
const COMPLETIONS: [Record; 2] = [
    Record { key: "report", name: "lock:report\u{1f}dCAKI", payload: "\n" },
    Record { key: "{eu}:report", name: "lock:{eu}:report\u{1f}d", payload: "\n" },
];

/// The record of [`pay`] for 500 cents.
const PAYMENT: Record = Record {
    key: "payment:7",
    name: "lock:payment:7\u{1f}dCOJK",
    payload: "\nsha256 710a371dabca89845a73be1332df105cf1d3a68dfb0c201261eeac09ea236090 \
              ed6c0309d471090748c4e27fe9a299c0d5e1dc9b000f241c8e9cdf97e0334b4c \
              d6cf5a3a784c9b94a035c3f763cfd873c63760662f5683770144cb2fd28d9c7e\n\"receipt 17\"",
};

async fn report(locks: &LockManager, key: &str) -> Result<(), LockError> {
    locks.lock(key).once(DAY).acquire_once().await?.complete().await
}

async fn pay(locks: &LockManager, cents: u64, receipt: &str) -> Result<String, LockError> {
    let request = locks.lock(PAYMENT.key).once(DAY).replay().fingerprint(&cents);
    Ok(request.run_once(async { Ok::<_, LockError>(receipt.to_owned()) }).await??.value)
}

impl Record {
    async fn write(&self, server: &RedisServer) {
        server.command::<()>(&["SET", self.name, &format!("{OWNER}{}", self.payload), "EX", "3600"]).await;
    }
}

#[tokio::test]
async fn stored_work_does_not_run_again() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    for record in COMPLETIONS.iter().chain([&PAYMENT]) {
        record.write(&server).await;
        let error = report(&locks, record.key).await.unwrap_err();
        assert!(matches!(error, LockError::AlreadyDone { .. }), "{error:?}");
        assert!(error.to_string().contains("web-1:4242"), "{error}");
    }
}

#[tokio::test]
async fn a_stored_result_is_replayed_to_its_own_request_only() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    PAYMENT.write(&server).await;
    assert_eq!(pay(&locks, 500, "a second charge").await.unwrap(), "receipt 17");
    let other = pay(&locks, 501, "a second charge").await;
    assert!(matches!(other, Err(LockError::KeyReused { .. })), "{other:?}");
}

/// After a rollback, the previous release has to read them.
#[tokio::test]
async fn new_records_have_the_same_names_and_bytes() {
    let server = RedisServer::start();
    let locks = long_timeouts::builder().url(server.url()).owner("web-1:4242").connect().await.unwrap();
    for record in &COMPLETIONS {
        report(&locks, record.key).await.unwrap();
    }
    pay(&locks, 500, "receipt 17").await.unwrap();
    for record in COMPLETIONS.iter().chain([&PAYMENT]) {
        let value: Option<String> = server.command(&["GET", record.name]).await;
        // The value starts with a random UUID.
        let after_token = value.as_ref().and_then(|value| value.get(36..));
        assert_eq!(after_token, Some(&*format!(" web-1:4242{}", record.payload)), "{}", record.key);
    }
}

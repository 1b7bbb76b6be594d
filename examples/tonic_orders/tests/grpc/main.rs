//! Runs the example as a user would, and calls it over gRPC.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use distlock::LockManager;
use futures_util::future::join_all;
use test_support::{RedisServer, eventually, in_time};
use tokio::{io::AsyncBufReadExt, process::ChildStdout, task::JoinSet};
use tonic::{Code, Status, transport::Channel};
use tonic_types::StatusExt;

mod disconnects;
mod frames;
mod jobs;
mod layer;
mod retries;
mod uploads;

#[path = "../../src/proto.rs"]
mod proto;

use proto::{Order, orders_client::OrdersClient};

/// The timeout for events that should happen immediately.
const SOON: Duration = Duration::from_secs(10);

/// The example's process, listening on a free port. Dropping this value kills the process.
struct Api {
    process: Child,
    address: String,
    /// The lines that the example prints after its address.
    output: tokio::io::Lines<tokio::io::BufReader<ChildStdout>>,
}

impl Api {
    fn start(server: &RedisServer, work_ms: u64) -> Self {
        let mut api = Command::new(env!("CARGO_BIN_EXE_tonic_orders"));
        api.env("DISTLOCK_URL", server.url_with_long_timeouts());
        api.env("PORT", "0").env("WORK_MS", work_ms.to_string());
        let mut process = api.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap());
        let mut first_line = String::new();
        output.read_line(&mut first_line).unwrap();
        let address = first_line.trim().strip_prefix("listening on ").expect("its address").to_owned();
        let output = tokio::io::BufReader::new(ChildStdout::from_std(output.into_inner()).unwrap()).lines();
        Self { process, address, output }
    }

    async fn client(&self) -> OrdersClient<Channel> {
        OrdersClient::connect(self.address.clone()).await.unwrap()
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Calls `Fulfil`. Returns the receipt's status.
async fn fulfil(client: &OrdersClient<Channel>, id: u64) -> Result<String, Status> {
    client.clone().fulfil(Order { id }).await.map(|receipt| receipt.into_inner().status)
}

/// Calls `Refund`. Returns the receipt's status.
async fn refund(client: &OrdersClient<Channel>, id: u64) -> Result<String, Status> {
    client.clone().refund(Order { id }).await.map(|receipt| receipt.into_inner().status)
}

/// Checks the code, reason and retry delay that a client sees in an error status.
fn check_refusal(status: &Status, code: Code, reason: &str, retry: impl Fn(Duration) -> bool) {
    assert_eq!(status.code(), code, "{status}");
    let info = status.get_details_error_info().unwrap();
    assert_eq!((info.domain.as_str(), info.reason.as_str()), ("distlock", reason));
    let delay = status.get_details_retry_info().unwrap().retry_delay.unwrap();
    assert!(retry(delay), "{delay:?}");
}

#[tokio::test]
async fn calls_for_one_order_run_one_at_a_time() {
    let server = RedisServer::start();
    // One instance never finishes its work, so its calls overlap on any host.
    let (mut stuck, quick) = (Api::start(&server, 600_000), Api::start(&server, 0));
    let client = stuck.client().await;
    let mut calls = JoinSet::new();
    for id in [42, 43] {
        let client = client.clone();
        calls.spawn(async move { fulfil(&client, id).await });
        let line = in_time(SOON, stuck.output.next_line()).await.unwrap().unwrap();
        assert_eq!(line, format!("fulfilling order {id}"));
    }
    assert_eq!(fulfil(&quick.client().await, 44).await.unwrap(), "fulfilled");
    let refused = in_time(SOON, fulfil(&client, 42)).await;
    // The lease has 30 s left, but the retry delay is capped at 5 s.
    check_refusal(&refused.unwrap_err(), Code::Aborted, "LOCK_BUSY", |delay| delay.as_secs() == 5);
}

#[tokio::test]
async fn fulfil_does_not_wait_for_a_locked_order() {
    let server = RedisServer::start();
    let api = Api::start(&server, 0);
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let _holder = locks.lock("order:42").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    let before = server.calls(&["zadd"]).await;
    assert_eq!(fulfil(&api.client().await, 42).await.unwrap_err().code(), Code::Aborted);
    assert_eq!(server.calls(&["zadd"]).await, before, "the call has joined the wait queue");
}

#[tokio::test]
async fn an_order_is_free_when_its_call_has_returned() {
    let server = RedisServer::start();
    let api = Api::start(&server, 0);
    let client = api.client().await;
    assert_eq!(fulfil(&client, 42).await.unwrap(), "fulfilled");
    assert!(!server.has("lock:order:42").await);
    assert_eq!(refund(&client, 42).await.unwrap(), "refunded");
    assert!(!server.has("lock:order:42").await);
}

#[tokio::test]
async fn with_wait_a_call_for_the_same_order_is_served_later() {
    let server = RedisServer::start();
    let api = Api::start(&server, 0);
    let mut client = api.client().await;
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let holder = locks.lock("order:42").acquire().await.unwrap();
    let (refunded, ()) = tokio::join!(client.refund(Order { id: 42 }), async {
        eventually(SOON, async || server.waiters_of("lock:order:42").await == 1).await;
        holder.release().await.unwrap();
    });
    assert_eq!(refunded.unwrap().into_inner().status, "refunded");
}

#[tokio::test]
async fn an_order_stays_locked_after_its_client_disconnects() {
    for work in ["fulfilling", "refunding"] {
        let server = RedisServer::start();
        let mut api = Api::start(&server, 600_000);
        let client = api.client().await;
        let call = tokio::spawn(async move {
            if work == "fulfilling" { fulfil(&client, 7).await } else { refund(&client, 7).await }
        });
        // Redis has the key slightly before the method starts.
        assert_eq!(in_time(SOON, api.output.next_line()).await.unwrap().unwrap(), format!("{work} order 7"));
        call.abort();
        // A refund waits for the lock, so it would start if the disconnect released the key.
        let other_client = api.client().await;
        tokio::select! {
            refunded = in_time(3 * SOON, refund(&other_client, 7)) => {
                assert_eq!(refunded.unwrap_err().code(), Code::Aborted);
            }
            line = api.output.next_line() => panic!("a second call has started while {work}: {line:?}"),
        }
    }
}

#[tokio::test]
async fn calls_that_have_timed_out_keep_their_locks_and_excess_calls_are_rejected() {
    let server = RedisServer::start();
    let api = Api::start(&server, 600_000);
    let client = api.client().await;
    for timed_out in in_time(3 * SOON, join_all((0..100).map(|id| fulfil(&client, id)))).await {
        assert_eq!(timed_out.unwrap_err().code(), Code::Cancelled);
    }
    assert_eq!(fulfil(&client, 100).await.unwrap_err().code(), Code::ResourceExhausted);
    assert!(server.has("lock:order:0").await);
}

#[tokio::test]
async fn a_store_that_is_down_is_unavailable_and_tells_nothing_of_the_server() {
    let mut server = RedisServer::start();
    let api = Api::start(&server, 1);
    let client = api.client().await;
    server.stop();
    let status = fulfil(&client, 7).await.unwrap_err();
    check_refusal(&status, Code::Unavailable, "LOCK_STORE", |delay| delay.as_secs() == 1);
    let port = server.port().to_string();
    assert!(!status.message().contains(&port) && !status.message().contains("order"), "{status}");
}

//! An inspection reports each holder once, and omits the details that do not apply or that the ACL denies.

use std::time::Duration;

use distlock::HolderKind;
use test_support::RedisServer;

use super::{lazy, wait_in_queue};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_completion_record_is_reported_once_and_a_writer_has_no_readers() {
    let server = RedisServer::start();
    let locks = lazy(&server.url());
    locks.lock("job").once(HOUR).run_once(async { Ok::<_, ()>(()) }).await.unwrap().unwrap();
    let holders = locks.inspect_all("job").await.unwrap();
    assert!(matches!(&holders[..], [holder] if holder.kind == HolderKind::Done), "{holders:?}");
    let _held = locks.lock("k").acquire().await.unwrap();
    let _waiter = wait_in_queue(&server, &lazy(&server.url())).await;
    let holder = locks.inspect("k").await.unwrap().unwrap();
    assert_eq!((holder.waiters, holder.readers), (Some(1), None));
}

#[tokio::test]
async fn held_locks_are_inspected_and_listed_without_the_optional_permissions() {
    for rule in ["-getrange", "-zrange", "-time"] {
        let server = RedisServer::start();
        server.command::<()>(&["ACL", "SETUSER", "default", rule]).await;
        let locks = lazy(&server.url());
        locks.lock("job").once(HOUR).run_once(async { Ok::<_, ()>(()) }).await.unwrap().unwrap();
        let _held = locks.lock("k").acquire().await.unwrap();
        assert_eq!(locks.inspect_all("k").await.expect(rule).len(), 1, "{rule}");
        let (mut holders, mut keys) = (locks.list(""), Vec::new());
        while let Some(holder) = holders.next().await {
            keys.push(holder.expect(rule).key);
        }
        keys.sort();
        assert_eq!(keys, if rule == "-getrange" { vec!["k"] } else { vec!["job", "k"] }, "{rule}");
    }
}

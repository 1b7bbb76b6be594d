//! The events about polling on Redis are only logged when they apply.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use distlock::{LockError, LockManager};
use test_support::{RedisServer, RewritingProxy, Words};
use tokio::runtime::{Builder, Runtime};

use super::{recorder::Recorder, run};
use crate::long_timeouts;

const NO_RESP3: &str = "failed to connect with RESP3; falling back to polling";
const RESTORED: &str = "wait queues are available again";

/// Waits briefly for a key that another manager holds.
async fn wait(server: &RedisServer, locks: &LockManager) {
    let key = uuid::Uuid::new_v4().to_string();
    let rival = long_timeouts::connect(server.url()).await.unwrap();
    let held = rival.lock(&key).acquire().await.unwrap();
    let error = locks.lock(&key).wait(Duration::from_millis(200)).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Busy { .. }), "{error}");
    held.release().await.unwrap();
}

#[test]
fn a_permission_that_is_granted_after_connect_is_reported_as_the_end_of_polling() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start();
    run(async {
        server.command::<()>(&["ACL", "SETUSER", "default", "-zadd"]).await;
        let locks = long_timeouts::connect(server.url()).await.unwrap();
        server.command::<()>(&["ACL", "SETUSER", "default", "+zadd"]).await;
        wait(&server, &locks).await;
    });
    assert_eq!(recorder.events(RESTORED).len(), 1);
}

#[test]
fn the_end_of_polling_is_not_reported_while_another_runtime_lacks_resp3() {
    let (recorder, _guard) = Recorder::start();
    let (server, has_resp3) = (RedisServer::start(), Arc::new(AtomicBool::new(false)));
    let passes = Arc::clone(&has_resp3);
    let rewrite =
        move |words: Words| if words[0] != b"HELLO" || passes.load(SeqCst) { words } else { Words::new() };
    let proxy_runtime = Runtime::new().unwrap();
    let proxy = proxy_runtime.block_on(RewritingProxy::to(server.port(), rewrite));
    // This runtime is idle afterwards, so it keeps its RESP2 connection.
    let first = Builder::new_current_thread().enable_all().build().unwrap();
    let locks = first.block_on(long_timeouts::connect(proxy.url())).unwrap();
    first.block_on(wait(&server, &locks));
    has_resp3.store(true, SeqCst);
    run(wait(&server, &locks));
    assert!(recorder.has(NO_RESP3));
    assert!(!recorder.has(RESTORED));
}

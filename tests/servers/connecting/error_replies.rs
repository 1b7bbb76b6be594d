//! A script is sent again if the server no longer has it, but not after other error replies.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use distlock::{LockError, StoreErrorKind};
use test_support::{RedisServer, RewritingProxy, Words};

use super::replica_of;
use crate::long_timeouts;

#[tokio::test]
async fn a_fenced_call_without_wait_fails_after_one_loading_reply() {
    let (server, is_loading) = (RedisServer::start(), Arc::new(AtomicBool::new(false)));
    let fails = Arc::clone(&is_loading);
    let rewrite = move |words: Words| {
        if words[0].starts_with(b"EVAL") && fails.swap(false, SeqCst) {
            RewritingProxy::error("LOADING Redis is loading the dataset in memory")
        } else {
            words
        }
    };
    let proxy = RewritingProxy::to(server.port(), rewrite).await;
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    locks.lock("k").fenced().run(async {}).await.unwrap();
    is_loading.store(true, SeqCst);
    let error = locks.lock("k").fenced().acquire().await.unwrap_err();
    let LockError::Store { source, .. } = &error else { panic!("{error}") };
    assert_eq!(source.kind(), StoreErrorKind::Unavailable);
}

#[tokio::test]
async fn a_lease_that_waits_for_replicas_is_renewed_after_script_flush() {
    let server = RedisServer::start();
    let _replica = replica_of(&server).await;
    let locks = long_timeouts::builder().url(server.url()).replicas(1).connect().await.unwrap();
    let held = locks.lock("k").acquire().await.unwrap();
    server.command::<()>(&["SCRIPT", "FLUSH"]).await;
    held.renew().await.unwrap();
    held.release().await.unwrap();
}

//! Drops a suspended locked function in a child, which must not call the subscriber, and then in the parent.

use std::future::pending;

use distlock::{LockError, LockManager, distributed_lock};
use tokio::sync::oneshot;

use crate::{has_succeeded, runtime};

#[distributed_lock(key = "call", locks = locks)]
async fn hang(locks: &LockManager, started: oneshot::Sender<()>) -> Result<(), LockError> {
    started.send(()).expect("a receiver");
    pending().await
}

/// Prints the log of both processes.
pub(crate) fn report(url: &str) {
    let mine = runtime();
    let locks = mine.block_on(LockManager::connect(url)).expect("a store");
    let (started, has_started) = oneshot::channel();
    let mut call = Box::pin(hang(&locks, started));
    mine.block_on(async {
        tokio::select! {
            _ = &mut call => unreachable!("the function never returns"),
            _ = has_started => {}
        }
    });
    tracing_subscriber::fmt().init();
    // SAFETY: the other threads are those of distlock, whose locks the child must not need.
    let child = unsafe { libc::fork() };
    if child == 0 {
        drop(call);
        std::process::exit(0);
    }
    println!("the child has exited: {}", has_succeeded(child));
    drop(call);
}

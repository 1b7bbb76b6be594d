//! Drops a running election and drains its manager in a child, which must not wake the parent's tasks.

use std::{future::pending, io, time::Duration};

use distlock::LockManager;
use tokio::sync::mpsc;

use crate::{has_succeeded, runtime};

/// Prints whether the leader's token is cancelled in each process.
pub(crate) fn report(url: &str) {
    let mine = runtime();
    let locks = mine.block_on(LockManager::connect(url)).expect("a store");
    let (started, mut terms) = mpsc::unbounded_channel();
    let mut candidate = Box::pin(locks.lock("relay").election().run(move |_, stop| {
        started.send(stop).expect("a receiver");
        pending::<io::Result<()>>()
    }));
    let stop = mine.block_on(async {
        tokio::select! {
            result = &mut candidate => panic!("the election returned {result:?}"),
            stop = terms.recv() => stop.expect("a term"),
        }
    });
    // SAFETY: the other threads are those of distlock, whose locks the child must not need.
    let child = unsafe { libc::fork() };
    if child == 0 {
        drop(candidate);
        println!("cancelled by the child's drop: {}", stop.is_cancelled());
        runtime().block_on(locks.drain(Duration::ZERO));
        println!("cancelled by the child's drain: {}", stop.is_cancelled());
        std::process::exit(0);
    }
    assert!(has_succeeded(child));
    drop(candidate);
    println!("cancelled by the parent's drop: {}", stop.is_cancelled());
}

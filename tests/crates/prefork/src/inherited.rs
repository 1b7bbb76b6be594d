//! Forks while the renewal thread is busy, so that some children inherit a mutex that is locked.

use std::{
    future::{Future, pending},
    pin::Pin,
    task::{Context, Waker},
    time::Duration,
};

use distlock::LockManager;

use crate::{has_succeeded, runtime};

const LEASES: usize = 2000;
/// A renewal costs far more on the file store, where more leases would starve the remaining acquires.
const LEASES_ON_FILES: usize = 400;
const CHILDREN: usize = 300;

/// A child that takes longer hangs, and is killed.
const CHILD_TIMEOUT_SECS: u32 = 20;

/// Whether each child exits that drops, or shuts down, what it has inherited.
pub(crate) fn children_exit(url: &str, shuts_down: bool) -> bool {
    let leases = if url.starts_with("file:") { LEASES_ON_FILES } else { LEASES };
    let mine = runtime();
    let (locks, guards, calls) = mine.block_on(async {
        let locks = LockManager::builder().url(url).ttl(Duration::from_millis(1500));
        let locks = locks.connect().await.expect("a server");
        // Without `wait`, a grant that takes longer than the short TTL would be an error.
        let wait = Duration::from_secs(60);
        let mut guards = vec![locks.lock_all(["a", "b"]).wait(wait).acquire().await.expect("free keys")];
        for number in 0..leases {
            guards.push(locks.lock(number.to_string()).wait(wait).acquire().await.expect("a free key"));
        }
        let mut calls: [Pin<Box<dyn Future<Output = _>>>; 3] = [
            Box::pin(locks.lock("running").run(pending::<()>())),
            Box::pin(locks.lock("a").wait_forever().run(pending())),
            Box::pin(locks.lock_all(["Free", "b"]).wait_forever().run(pending())),
        ];
        for _ in 0..10 {
            for call in &mut calls {
                let _ = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        (locks, guards, calls)
    });
    for _ in 0..CHILDREN {
        // SAFETY: the only other thread is that of distlock, whose locks the child must not need.
        let child = unsafe { libc::fork() };
        if child == 0 {
            // SAFETY: it only sets a timer.
            unsafe { libc::alarm(CHILD_TIMEOUT_SECS) };
            // First, because a drain would wait for these calls.
            drop(calls);
            if shuts_down {
                runtime().block_on(locks.drain(Duration::ZERO));
            }
            drop((locks, guards));
            std::process::exit(0);
        }
        if !has_succeeded(child) {
            return false;
        }
    }
    true
}

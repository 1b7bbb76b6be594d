//! Forks children that cannot start their own background thread.

use std::time::Duration;

use distlock::{LockError, LockManager};

use crate::{has_succeeded, runtime};

const NOBODY: libc::uid_t = 65_534;

/// A child that takes longer hangs, and is killed.
const CHILD_TIMEOUT_SECS: u32 = 20;

/// Whether each child exits that cleans up what it has inherited, and whether the parent keeps its lock.
pub(crate) fn children_exit(url: &str) -> bool {
    let mine = runtime();
    let locks = mine.block_on(LockManager::connect(url)).expect("a server");
    let guard = mine.block_on(locks.lock("k").acquire()).expect("a free key");
    for resource in [libc::RLIMIT_NOFILE, libc::RLIMIT_NPROC] {
        // SAFETY: the only other threads are those of distlock, whose locks the child must not need.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let own = runtime();
            // SAFETY: these calls only change the process's own attributes.
            unsafe {
                libc::alarm(CHILD_TIMEOUT_SECS);
                // Root ignores the limit on threads.
                assert!(libc::getuid() != 0 || libc::setuid(NOBODY) == 0);
                assert_eq!(libc::setrlimit(resource, &libc::rlimit { rlim_cur: 0, rlim_max: 0 }), 0);
            }
            own.block_on(async {
                drop(guard);
                locks.drain(Duration::ZERO).await;
                let new = LockManager::connect(url).await;
                assert!(
                    matches!(&new, Err(LockError::Store { source, .. }) if source.is_transient()),
                    "{new:?}"
                );
            });
            drop(locks);
            std::process::exit(0);
        }
        if !has_succeeded(child) {
            return false;
        }
    }
    mine.block_on(guard.renew()).is_ok()
}

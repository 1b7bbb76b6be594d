//! Forks workers that inherit the state of uuid's `fast-rng` generator, and share an `owner` label.
//!
//! If their pub/sub channels had the same name, each would release the hand-overs that are meant for the others.

use std::{fs, time::Duration};

use distlock::LockManager;

use crate::{WORKERS, has_succeeded, runtime};

/// Exists in the working directory while a worker is in its locked section.
const IN_SECTION: &str = "in-section";

pub fn workers_take_turns(url: &str) -> bool {
    // This seeds the generator.
    let _ = uuid::Uuid::new_v4();
    // SAFETY: this process has one thread.
    let workers = [(); WORKERS].map(|()| match unsafe { libc::fork() } {
        0 => {
            runtime().block_on(work(url));
            std::process::exit(0)
        }
        child => child,
    });
    workers.map(has_succeeded) == [true; WORKERS]
}

async fn work(url: &str) {
    let locks = LockManager::builder().url(url).owner("worker").connect().await.expect("a server");
    for _ in 0..20 {
        let guard = locks.lock("k").wait(Duration::from_secs(20)).acquire().await.expect("a turn");
        fs::create_dir(IN_SECTION).expect("no other holder");
        tokio::time::sleep(Duration::from_millis(10)).await;
        fs::remove_dir(IN_SECTION).expect("no other holder");
        guard.release().await.expect("the lease is still held");
    }
}

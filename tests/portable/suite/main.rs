//! The `file://` store on any operating system: its contract, every kind of lock, and the takeover from a killed process.
//!
//! These tests need no server and no Unix. `../wine.sh` runs them as Windows programs.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use distlock::{Holder, LockManager, store::FileStore};
use tokio::time::{sleep, timeout};

mod contract;
#[cfg(windows)]
mod files_in_use;
mod kinds;
mod processes;

/// The limit for anything that should happen promptly.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A duration that never elapses during a test.
const LONG: Duration = Duration::from_secs(3600);

/// A lock directory that does not exist yet. It is removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        loop {
            // With a space, as in many home directories.
            let name =
                format!("distlock portable-{}-{}", process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
            let path = std::env::temp_dir().join(name);
            // An earlier process with the same id may have left it behind, possibly as another user.
            if !path.exists() {
                return Self(path);
            }
        }
    }

    fn path(&self) -> &Path {
        &self.0
    }

    fn url(&self) -> String {
        format!("file://{}?response_timeout={}s", self.path().display(), TIMEOUT.as_secs())
    }

    fn open(&self) -> FileStore {
        FileStore::open(&self.url()).unwrap()
    }

    /// Returns a new manager, which shares only the directory with the others.
    async fn connect(&self) -> LockManager {
        connect(&self.url()).await
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

async fn connect(url: &str) -> LockManager {
    LockManager::builder().url(url).ttl(LONG).connect().await.unwrap()
}

async fn holder_of(locks: &LockManager, key: &str) -> Holder {
    locks.inspect(key).await.unwrap().expect("a holder")
}

/// Returns once the held key has this many waiters.
async fn until_queued(locks: &LockManager, key: &str, waiters: u64) {
    let queued = async {
        while holder_of(locks, key).await.waiters != Some(waiters) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, queued).await.expect("the waiters to join the queue");
}

//! Once a drain or a shutdown has begun, calls fail without waiting for anything. A loop that retries them must still
//! yield. These tests have one thread, so nothing else would run otherwise.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use distlock::{LockError, LockManager, distributed_lock};
use test_support::RedisServer;
use tokio::{sync::Notify, task::JoinHandle, time::sleep};

use super::{TTL, manager};

/// A loop that never yields ends after this long, so that its test fails instead of hanging.
const LOOP_LIMIT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(5);

/// What a loop repeats. Each of these only pauses while it holds the lock.
#[derive(Clone, Copy)]
enum Repeats {
    LockedFunction,
    ElectionRun,
    Campaign,
}

#[distributed_lock(key = "job", locks = locks)]
async fn job(locks: &LockManager, started: &Notify) -> Result<(), LockError> {
    started.notify_one();
    sleep(PAUSE).await;
    Ok(())
}

#[distributed_lock(key = "order", locks = locks, detach)]
async fn fulfil(locks: LockManager, started: Arc<Notify>, resume: Arc<Notify>) -> Result<u32, LockError> {
    started.notify_one();
    resume.notified().await;
    sleep(PAUSE).await;
    Ok(42)
}

impl Repeats {
    /// Spawns the loop, and returns once it has acquired its lock.
    async fn spawn(self, locks: &LockManager) -> JoinHandle<()> {
        let (locks, started) = (locks.clone(), Arc::new(Notify::new()));
        let has_started = Arc::clone(&started).notified_owned();
        let task = tokio::spawn(async move {
            let end = Instant::now() + LOOP_LIMIT;
            while Instant::now() < end {
                self.call(&locks, Arc::clone(&started)).await;
            }
        });
        has_started.await;
        task
    }

    async fn call(self, locks: &LockManager, started: Arc<Notify>) {
        match self {
            Self::LockedFunction => drop(job(locks, &started).await),
            Self::ElectionRun => {
                let election = locks.lock("job").election().run(move |_, stop| {
                    started.notify_one();
                    async move {
                        stop.cancelled().await;
                        Ok::<_, Infallible>(())
                    }
                });
                drop(election.await);
            }
            Self::Campaign => {
                if let Ok(_term) = locks.lock("job").election().campaign().await {
                    started.notify_one();
                    sleep(PAUSE).await;
                }
            }
        }
    }
}

async fn shutdown_returns(repeats: Repeats) {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let _held = locks.lock("order").acquire().await.unwrap();
    let task = repeats.spawn(&locks).await;
    locks.shutdown().await;
    // The process still has to get from here to its exit.
    sleep(PAUSE * 2).await;
    assert!(!task.is_finished(), "the loop has blocked the thread");
    assert!(!server.has("lock:order").await);
}

async fn a_detached_call_finishes_and_the_drain_returns(repeats: Repeats) {
    let server = RedisServer::start();
    let locks = manager(server.url()).await;
    let (started, resume) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let call = tokio::spawn(fulfil(locks.clone(), Arc::clone(&started), Arc::clone(&resume)));
    started.notified().await;
    let task = repeats.spawn(&locks).await;
    tokio::join!(biased; locks.drain(TTL), async {
        // By then, the loop's last successful call has returned.
        while server.has("lock:job").await {
            sleep(PAUSE).await;
        }
        resume.notify_one();
    });
    assert!(!task.is_finished(), "the loop has blocked the thread");
    assert_eq!(call.await.unwrap().unwrap(), 42);
}

#[tokio::test]
async fn shutdown_returns_while_a_locked_function_is_retried() {
    shutdown_returns(Repeats::LockedFunction).await;
}

#[tokio::test]
async fn shutdown_returns_while_an_election_is_restarted() {
    shutdown_returns(Repeats::ElectionRun).await;
}

#[tokio::test]
async fn shutdown_returns_while_a_campaign_is_retried() {
    shutdown_returns(Repeats::Campaign).await;
}

#[tokio::test]
async fn a_drain_finishes_while_a_locked_function_is_retried() {
    a_detached_call_finishes_and_the_drain_returns(Repeats::LockedFunction).await;
}

#[tokio::test]
async fn a_drain_finishes_while_an_election_is_restarted() {
    a_detached_call_finishes_and_the_drain_returns(Repeats::ElectionRun).await;
}

#[tokio::test]
async fn a_drain_finishes_while_a_campaign_is_retried() {
    a_detached_call_finishes_and_the_drain_returns(Repeats::Campaign).await;
}

//! `shared`: calls of a reader overlap each other, and never a writer.

use std::time::Duration;

use distlock::distributed_lock;
use tokio::time::{Instant, sleep};

use super::{AppError, AppResult, with_fresh_manager};

const SECOND: Duration = Duration::from_secs(1);

#[distributed_lock(key = "catalog:{id}", shared, wait = "5s")]
async fn read(id: u64) -> AppResult<Instant> {
    let started = Instant::now();
    sleep(SECOND).await;
    Ok(started)
}

#[distributed_lock(key = "catalog:{id}", shared = false, fenced, wait = "5s", guard = lock)]
async fn write(id: u64) -> AppResult<Instant> {
    assert!(lock.fencing_token().is_some());
    let started = Instant::now();
    sleep(SECOND).await;
    Ok(started)
}

#[distributed_lock(keys = ["catalog:{from}", "catalog:{to}"], shared = true)]
async fn compare(from: u64, to: u64) -> AppResult<()> {
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn readers_run_together_and_a_writer_runs_alone() {
    with_fresh_manager(|_| async {
        let start = Instant::now();
        let late = async {
            sleep(SECOND / 2).await;
            read(1).await
        };
        let (first, second, writer, late) = tokio::join!(biased; read(1), read(1), write(1), late);
        let seconds = [first, second, writer, late].map(|started| (started.unwrap() - start).as_secs());
        assert_eq!(seconds, [0, 0, 1, 2]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn shared_applies_to_each_of_several_keys() {
    with_fresh_manager(|locks| async move {
        let _readers = locks.lock_all(["catalog:1", "catalog:2"]).shared().acquire().await.unwrap();
        let _writer = locks.lock("catalog:3").acquire().await.unwrap();
        assert_eq!(compare(1, 2).await, Ok(()));
        assert!(matches!(compare(2, 3).await, Err(AppError::Lock(error)) if error.contains("busy")));
    })
    .await;
}

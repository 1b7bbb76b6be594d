//! The threads on which the file store syncs its completion records and its reservations of fencing tokens.

use distlock::{LockError, LockManager};
use futures_util::future::join_all;
use test_support::eventually;
use tokio::time::sleep;

use super::{A_WHILE, LONG, NO_THREAD, Shortage, TIMEOUT, assert_transient, builder, number_of_threads};

/// Returns a manager whose permanent threads are running, and the process's number of threads. It has synced nothing yet.
async fn started(url: &str) -> (LockManager, usize) {
    let locks = builder(url).build().unwrap();
    locks.lock("first").run(async {}).await.unwrap();
    (locks, number_of_threads())
}

/// Waits until the store has ended its idle threads.
async fn until_idle(threads: usize) {
    eventually(TIMEOUT * 2, async || number_of_threads() == threads).await;
}

in_child_on!(file: fenced_calls_without_a_thread_fail_and_later_calls_work);
async fn fenced_calls_without_a_thread_fail_and_later_calls_work(url: &str) {
    let (locks, threads) = started(url).await;
    locks.lock("earlier job").once(LONG).acquire().await.unwrap().release().await.unwrap();
    until_idle(threads).await;

    let shortage = Shortage::of_threads();
    // More calls than run at a time.
    for outcome in join_all((0..40).map(|key| locks.lock(key.to_string()).fenced().run(async {}))).await {
        assert_transient(&outcome, NO_THREAD);
    }
    drop(shortage);
    locks.lock("0").fenced().wait(TIMEOUT).run(async {}).await.unwrap();
    locks.lock("job").once(LONG).acquire().await.unwrap().release().await.unwrap();
}

in_child_on!(file: a_job_that_ends_without_a_thread_is_recorded_afterwards);
async fn a_job_that_ends_without_a_thread_is_recorded_afterwards(url: &str) {
    let (locks, threads) = started(url).await;
    let job = locks.lock("job").once(LONG).acquire().await.unwrap();
    until_idle(threads).await;

    let shortage = Shortage::of_threads();
    let (recorded, ()) = tokio::join!(biased; job.release(), async {
        sleep(A_WHILE).await;
        drop(shortage);
    });
    recorded.unwrap();
    let again = locks.lock("job").once(LONG).acquire().await;
    assert!(matches!(again, Err(LockError::AlreadyDone { .. })), "{again:?}");
}

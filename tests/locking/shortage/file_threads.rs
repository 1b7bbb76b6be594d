//! The threads on which the file store syncs its completion records and its reservations of fencing tokens.

use std::{
    env,
    os::unix::{fs::chown, process::CommandExt},
    process,
};

use distlock::{LockError, LockGuard, LockManager};
use futures_util::future::join_all;
use test_support::{TempDir, eventually, in_time};
use tokio::time::sleep;

use super::{
    A_WHILE, Child, LONG, NO_THREAD, Shortage, TIMEOUT, assert_transient, builder, number_of_threads,
};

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
    locks.lock("earlier job").once(LONG).acquire_once().await.unwrap().complete().await.unwrap();
    until_idle(threads).await;

    let shortage = Shortage::of_threads();
    // More calls than run at a time.
    for outcome in join_all((0..40).map(|key| locks.lock(key.to_string()).fenced().run(async {}))).await {
        assert_transient(&outcome, NO_THREAD);
    }
    drop(shortage);
    locks.lock("0").fenced().wait(TIMEOUT).run(async {}).await.unwrap();
    locks.lock("job").once(LONG).acquire_once().await.unwrap().complete().await.unwrap();
}

in_child_on!(file: a_job_that_ends_without_a_thread_is_recorded_afterwards);
async fn a_job_that_ends_without_a_thread_is_recorded_afterwards(url: &str) {
    let (locks, threads) = started(url).await;
    let job = locks.lock("job").once(LONG).acquire_once().await.unwrap();
    until_idle(threads).await;

    let shortage = Shortage::of_threads();
    let (recorded, ()) = tokio::join!(biased; job.complete(), async {
        sleep(A_WHILE).await;
        drop(shortage);
    });
    recorded.unwrap();
    let again = locks.lock("job").once(LONG).acquire_once().await;
    assert!(matches!(again, Err(LockError::AlreadyDone { .. })), "{again:?}");
}

/// Starts jobs, whose checks for disk space take as many threads as they can get.
async fn start_jobs(locks: &LockManager, count: usize) -> Vec<LockGuard> {
    join_all((0..count).map(async |job| locks.lock(job.to_string()).once(LONG).acquire_once().await.unwrap()))
        .await
}

/// Ends the jobs while further ones start, so that the checks' threads never exit.
async fn assert_recorded(locks: &LockManager, jobs: Vec<LockGuard>) {
    let count = jobs.len();
    let arrivals = async {
        for later in count.. {
            drop(locks.lock(later.to_string()).once(LONG).acquire_once().await.unwrap());
            sleep(A_WHILE).await;
        }
    };
    tokio::select! {
        ended = in_time(TIMEOUT * 3, join_all(jobs.into_iter().map(LockGuard::complete))) => {
            ended.into_iter().for_each(Result::unwrap);
        }
        () = arrivals => {}
    }
    for job in 0..count {
        let again = locks.lock(job.to_string()).once(LONG).acquire_once().await;
        assert!(matches!(again, Err(LockError::AlreadyDone { .. })), "{again:?}");
    }
}

in_child_on!(file: a_job_whose_start_has_taken_the_last_thread_is_recorded);
async fn a_job_whose_start_has_taken_the_last_thread_is_recorded(url: &str) {
    let (locks, _) = started(url).await;
    let jobs = start_jobs(&locks, 1).await;
    let _shortage = Shortage::of_threads();
    assert_recorded(&locks, jobs).await;
}

/// The limit counts all threads of a user, so the child runs as a user that has no other process.
#[tokio::test]
#[ignore = "needs root"]
async fn a_burst_of_jobs_is_recorded_with_a_few_spare_threads() {
    const SPARE: &str = "DISTLOCK_SPARE_THREADS";
    if let Some(url) = Child::url() {
        let (locks, threads) = started(&url).await;
        let _shortage =
            Shortage::of_threads_beyond(threads + env::var(SPARE).unwrap().parse::<usize>().unwrap());
        return assert_recorded(&locks, start_jobs(&locks, 50).await).await;
    }
    // A container may only have 65,536 user IDs.
    let user = 20_000 + process::id() % 40_000;
    for spare in ["1", "2", "4", "12"] {
        let (directory, mut child) = (TempDir::new(), Child::unprivileged());
        chown(directory.path(), Some(user), None).unwrap();
        child.0.uid(user).env(SPARE, spare);
        child.run(
            concat!(module_path!(), "::a_burst_of_jobs_is_recorded_with_a_few_spare_threads"),
            &directory.lock_url(),
        );
    }
}

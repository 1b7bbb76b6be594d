//! The response timeout measures the server, and not the runtime's run queue. These tests use the default timeouts.

use std::{thread, time::Duration};

use distlock::{DEFAULT_RESPONSE_TIMEOUT, LockError, LockManager, StoreErrorKind};
use test_support::RedisServer;
use tokio::{
    task::JoinSet,
    time::{Instant, pause},
};

use super::SOON;

/// The work of all tasks together takes twice the response timeout.
const TASKS: u32 = 100;
const WORK: Duration = Duration::from_millis(20);

async fn connect(server: &RedisServer) -> LockManager {
    let locks = LockManager::builder().url(server.remote_url()).build().unwrap();
    locks.lock("connect").wait(SOON).run(async {}).await.unwrap();
    locks
}

fn error_kind<T>(result: &Result<T, LockError>) -> Option<StoreErrorKind> {
    match result {
        Err(LockError::Store { source, .. }) => Some(source.kind()),
        _ => None,
    }
}

/// Starts tasks that each block their thread, and then call `lock` with a separate key. Returns their results.
async fn after_work<F>(lock: impl Fn(String) -> F + Send + 'static) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    // Spawned from a worker, all tasks are in the run queue before the first one starts.
    let all = tokio::spawn(async move {
        let task = |number| {
            let call = lock(format!("own:{number}"));
            async {
                thread::sleep(WORK);
                call.await
            }
        };
        (0..TASKS).map(task).collect::<JoinSet<_>>().join_all().await
    });
    all.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backlog_of_tasks_fails_no_call() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    let results = after_work(move |key| locks.lock(key).run(async {})).await;
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{} calls failed, the first with: {}", errors.len(), errors[0]);
}

/// The server only starts these leases after the backlog, but the client cannot know that.
#[tokio::test]
async fn a_backlog_of_tasks_counts_against_the_ttl() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    let ttl = WORK * TASKS / 2;
    let results = after_work(move |key| locks.lock(key).ttl(ttl).acquire()).await;
    let too_late =
        results.iter().filter(|result| error_kind(result) == Some(StoreErrorKind::TooLate)).count();
    assert!(too_late >= TASKS as usize / 2, "{too_late} grants were too late: {results:?}");
}

#[tokio::test]
async fn an_idle_runtime_notices_a_frozen_server_after_one_timeout() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    server.pause();
    pause();
    let began = Instant::now();
    let result = locks.inspect("order").await;
    assert_eq!(error_kind(&result), Some(StoreErrorKind::TimedOut), "{result:?}");
    let timeouts = began.elapsed().div_duration_f64(DEFAULT_RESPONSE_TIMEOUT);
    assert!((1.0..1.05).contains(&timeouts), "{timeouts} timeouts on the paused clock");
}

//! Concurrent commands for a remote server share writes, and the server does not have to wait for the last of them.
//!
//! This relies on the order in which tokio runs tasks. Each runtime here has one worker, so that the order is repeatable.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use distlock::{LockGuard, LockManager};
use test_support::{RedisServer, eventually};
use tokio::{
    runtime::Handle,
    task::{JoinHandle, JoinSet},
};

use super::SOON;
use crate::long_timeouts;

const TASKS: u64 = 64;

/// Returns a manager that has loaded its scripts, and never looks for replicas.
async fn connect(server: &RedisServer) -> LockManager {
    let locks = long_timeouts::connect(format!("{}?replicas=0", server.remote_url())).await.unwrap();
    locks.lock("first").run(async {}).await.unwrap();
    locks
}

/// Starts [`TASKS`] tasks together, each with its own key.
fn spawn_all<F>(task: impl Fn(String) -> F + Send + 'static) -> JoinHandle<Vec<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    // Spawned from another thread, the first tasks could run before the last ones exist.
    tokio::spawn(async move {
        let tasks: JoinSet<_> = (0..TASKS).map(|number| task(format!("own:{number}"))).collect();
        tasks.join_all().await
    })
}

async fn reads(server: &RedisServer) -> u64 {
    let stats: String = server.command(&["INFO", "stats"]).await;
    stats.lines().find_map(|line| line.strip_prefix("total_reads_processed:")?.parse().ok()).unwrap()
}

/// Makes each task block the runtime for the duration of `work`, and then acquire its key. Returns the guards.
async fn acquire_in_one_burst(locks: &LockManager, work: Duration) -> Vec<LockGuard> {
    let locks = locks.clone();
    let tasks = spawn_all(move |key| {
        let request = locks.lock(key);
        async move {
            thread::sleep(work);
            request.acquire().await.unwrap()
        }
    });
    tasks.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn concurrent_commands_share_writes() {
    let server = RedisServer::start();
    let locks = connect(&server).await;
    let before = reads(&server).await;
    // Gives the server time to read each write by itself. A slow server only makes fewer reads.
    let _guards = acquire_in_one_burst(&locks, Duration::from_millis(2)).await;
    let reads = reads(&server).await - before;
    assert!(reads < TASKS / 4, "{reads} reads for {TASKS} commands");
}

/// The last task of the second burst blocks the runtime until the server has most commands of that burst.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_do_not_wait_for_long_tasks_after_a_slow_burst() {
    let server = RedisServer::start();
    let (locks, url) = (connect(&server).await, server.url());
    let _guards = acquire_in_one_burst(&locks, Duration::from_millis(10)).await;
    let started = Arc::new(AtomicU64::new(0));
    let tasks = spawn_all(move |key| {
        let (request, url, started) =
            (locks.lock(format!("{key}:second")), url.clone(), Arc::clone(&started));
        async move {
            if started.fetch_add(1, SeqCst) + 1 == TASKS {
                block_until_server_has_keys(TASKS + TASKS * 3 / 4, &url);
            }
            request.acquire().await.unwrap()
        }
    });
    tasks.await.unwrap();
}

/// All tasks get a lock together, and acquire a second one. The last task blocks the runtime until the server has granted
/// some of those. Releases would prove nothing, because the background thread sends them for a blocked runtime.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_server_starts_before_a_burst_ends() {
    let server = RedisServer::start();
    let (locks, url) = (connect(&server).await, server.url());
    let (started, granted) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    server.pause();
    let counts = (Arc::clone(&started), granted);
    let tasks = spawn_all(move |key| {
        let (locks, url, (started, granted)) = (locks.clone(), url.clone(), counts.clone());
        async move {
            started.fetch_add(1, SeqCst);
            let _first = locks.lock(&key).acquire().await.unwrap();
            if granted.fetch_add(1, SeqCst) + 1 == TASKS {
                // A quarter is more than the few commands that are written one by one.
                block_until_server_has_keys(TASKS + TASKS / 4, &url);
            }
            let _second = locks.lock(format!("{key}:second")).acquire().await.unwrap();
            // Keep both locks, so that the number of keys only grows.
            eventually(SOON, async || granted.load(SeqCst) == TASKS).await;
        }
    });
    // A runtime that never parks does not split its bursts.
    eventually(SOON, async || started.load(SeqCst) == TASKS).await;
    let parks = || Handle::current().metrics().worker_park_count(0);
    let before = parks();
    eventually(SOON, async || parks() > before).await;
    // If the first burst was slow, batching has paused, and the test would pass without testing the halves.
    tokio::time::sleep(Duration::from_secs(1)).await;
    server.resume();
    tasks.await.unwrap();
}

fn block_until_server_has_keys(count: u64, url: &str) {
    let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
    let deadline = Instant::now() + SOON;
    while redis::cmd("DBSIZE").query::<u64>(&mut connection).unwrap() < count {
        assert!(Instant::now() < deadline, "the acquires wait for the last task");
        thread::sleep(Duration::from_millis(1));
    }
}

//! Counts the calls that fail while other transactions block their keys: briefly, because commits are slow, or for
//! good, because a commit is stuck.

use std::time::{Duration, Instant};

use distlock_core::{LockManager, LockRequest};
use futures_util::future::join_all;
use test_support::{DelayingProxy, Delays, PostgresServer, eventually};
use tokio::{task::JoinSet, time::sleep};

const LENGTH: Duration = Duration::from_secs(20);
const WAIT: Duration = Duration::from_secs(5);
const COMMIT_TIME: Duration = Duration::from_millis(100);
const MANAGERS: usize = 12;
const TASKS_PER_MANAGER: usize = 128;
const TENANTS: usize = 300;
const STUCK_KEYS: usize = 64;

struct Call {
    has_failed: bool,
    took: Duration,
}

pub(crate) async fn run(settings: &[&str]) {
    println!("\nCalls in {LENGTH:?}, without those for stuck keys:");
    report("slow commits", tenants(settings, 0).await);
    report("a hot key, and stuck keys", hot_key(settings).await);
    report("slow commits, and stuck keys", tenants(settings, STUCK_KEYS).await);
}

fn report(load: &str, mut calls: Vec<Call>) {
    calls.sort_by_key(|call| call.took);
    let failed = calls.iter().filter(|call| call.has_failed).count();
    let slow = calls[calls.len() * 99 / 100].took;
    println!("  {load}: {failed} of {} failed, 99th percentile {slow:.1?}", calls.len());
}

async fn call(request: LockRequest, work: Duration) -> Call {
    let began = Instant::now();
    let has_failed = request.wait(WAIT).run(async { sleep(work).await }).await.is_err();
    Call { has_failed, took: began.elapsed() }
}

/// Each task takes a permit of a random tenant. Permits are always free, and each commit waits for a distant standby.
async fn tenants(settings: &[&str], stuck_keys: usize) -> Vec<Call> {
    let server = PostgresServer::start_with(&[settings, &["synchronous_standby_names=*"]].concat(), &[]);
    let link =
        DelayingProxy::to(server.port(), Delays { round_trip: COMMIT_TIME, ..Delays::default() }).await;
    let _standby = PostgresServer::start_standby_of(link.port());
    let has_standby = "SELECT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')";
    eventually(LENGTH, || server.value(has_standby)).await;
    let managers =
        join_all((0..MANAGERS).map(async |_| LockManager::connect(server.url()).await.unwrap())).await;
    let _stuck = block_keys(&server, &managers, stuck_keys).await;

    let (mut tasks, end) = (JoinSet::new(), Instant::now() + LENGTH);
    for (locks, seed) in managers.iter().cloned().cycle().take(MANAGERS * TASKS_PER_MANAGER).zip(0..) {
        tasks.spawn(async move {
            let (mut random, mut calls) = (fastrand::Rng::with_seed(seed), Vec::new());
            sleep(Duration::from_millis(random.u64(..1000))).await;
            while Instant::now() < end {
                let request = locks.lock(format!("tenant:{}", random.usize(..TENANTS))).permits(50);
                calls.push(call(request, Duration::from_secs(1)).await);
            }
            calls
        });
    }
    tasks.join_all().await.into_iter().flatten().collect()
}

/// One manager makes 25 calls a second for one key, which keep it locked for a quarter of the time.
async fn hot_key(settings: &[&str]) -> Vec<Call> {
    let server = PostgresServer::start_with(settings, &[]);
    let managers = [LockManager::connect(server.url()).await.unwrap()];
    let _stuck = block_keys(&server, &managers, STUCK_KEYS).await;
    join_all((0..500).map(async |n| {
        sleep(LENGTH * n / 500).await;
        call(managers[0].lock("hot"), Duration::from_millis(10)).await
    }))
    .await
}

/// Holds the slots of `count` keys, as a stuck commit does, while every manager keeps retrying each of them.
async fn block_keys(
    server: &PostgresServer,
    managers: &[LockManager],
    count: usize,
) -> (tokio_postgres::Client, JoinSet<()>) {
    let blocker = server.client().await;
    let hold_slots = format!(
        "SELECT pg_advisory_lock(1684824939, get_byte(id, 0) * 256 + get_byte(id, 1))
        FROM generate_series(1, {count}) AS n, sha256(('lock:stuck:' || n)::bytea) AS id"
    );
    blocker.batch_execute(&hold_slots).await.unwrap();
    let mut callers = JoinSet::new();
    for locks in managers {
        for n in 1..=count {
            let request = locks.lock(format!("stuck:{n}"));
            callers.spawn(async move { while request.clone().run(async {}).await.is_err() {} });
        }
    }
    (blocker, callers)
}

//! Calls with `wait` pile up during a fault, and their retries must not keep Redis overloaded after it.
//!
//! No call competes for a key, so any failure is caused by the load. The rates are about a quarter of what two cores can
//! serve, which is enough for unlimited retries to overload them. The servers are not distant here, because a proxy would
//! take much of that processor time.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::{StreamExt, stream};
use test_support::{Callers, REMOTE_HOST, RedisServer, Traffic};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::{SECOND, STEADY};

const WAIT: Duration = Duration::from_secs(30);
const WINDOW: Duration = Duration::from_secs(600);
const WORK: Duration = Duration::from_millis(20);

const RETRYING: Callers = Callers { per_second: 1000, timeout: Duration::from_secs(5), tries: 3 };

#[derive(Clone, Copy, Debug)]
enum Kind {
    Plain,
    Fenced,
    Once,
    FencedOnce,
    Replay,
    DetachedOnce,
    Semaphore,
    /// Ten consecutive callers read the same key.
    Reader,
    /// A call locks this many keys.
    Keys(u32),
}

/// A manager, and what its calls have done.
#[derive(Clone)]
struct Service {
    locks: LockManager,
    /// How often each caller's work has started.
    runs: Arc<Mutex<BTreeMap<u64, u32>>>,
}

impl Service {
    async fn connect(url: &str) -> Self {
        Self { locks: LockManager::connect(url).await.unwrap(), runs: Arc::default() }
    }

    async fn work(&self, caller: u64) -> Result<(), LockError> {
        *self.runs.lock().unwrap().entry(caller).or_default() += 1;
        sleep(WORK).await;
        Ok(())
    }

    /// Returns whether the caller's work is complete.
    async fn call(self, kind: Kind, caller: u64) -> bool {
        let work = self.work(caller);
        let lock = |number: u64| self.locks.lock(format!("order:{number}")).wait(WAIT);
        let result = match kind {
            Kind::Plain => lock(caller).run(work).await.map(drop),
            Kind::Fenced => lock(caller).fenced().run(work).await.map(drop),
            Kind::Once => lock(caller).once(WINDOW).run_once(work).await.map(drop),
            Kind::FencedOnce => lock(caller).fenced().once(WINDOW).run_once(work).await.map(drop),
            Kind::Replay => {
                lock(caller).once(WINDOW).replay().without_fingerprint().run_once(work).await.map(drop)
            }
            Kind::DetachedOnce => detached_once(self.clone(), caller).await,
            Kind::Semaphore => lock(caller).permits(5).run(work).await.map(drop),
            Kind::Reader => lock(caller / 10).shared().run(work).await.map(drop),
            Kind::Keys(count) => {
                let keys = (0..count).map(|item| format!("order:{caller}:{item}"));
                self.locks.lock_all(keys).wait(WAIT).run(work).await.map(drop)
            }
        };
        matches!(result, Ok(()) | Err(LockError::AlreadyDone { .. }))
    }

    fn traffic(&self, kind: Kind, callers: Callers) -> Traffic {
        let service = self.clone();
        Traffic::start(callers, move |caller| service.clone().call(kind, caller))
    }

    /// Spawns the calls of a batch, up to `limit` at a time. Returns how many have failed.
    async fn batch(&self, kind: Kind, calls: u64, limit: usize) -> usize {
        let spawned = stream::iter(0..calls).map(|caller| tokio::spawn(self.clone().call(kind, caller)));
        let results: Vec<_> = spawned.buffered(limit).collect().await;
        results.into_iter().filter(|result| !matches!(result, Ok(true))).count()
    }

    fn repeated_runs(&self) -> usize {
        self.runs.lock().unwrap().values().filter(|runs| **runs > 1).count()
    }
}

#[distributed_lock(key = "order:{caller}", once = WINDOW, wait = WAIT, detach, locks = service.locks)]
async fn detached_once(service: Service, caller: u64) -> Result<(), LockError> {
    service.work(caller).await
}

/// Stalls every client for 10 s. Unlike a stopped process, the server keeps accepting connections.
async fn freeze(server: &RedisServer) {
    server.command::<()>(&["CLIENT", "PAUSE", "10000", "ALL"]).await;
    sleep(10 * SECOND).await;
}

async fn no_call_fails_in_a_freeze(kind: Kind, per_second: u32) {
    let server = RedisServer::start();
    let traffic = Service::connect(&server.remote_url()).await.traffic(kind, Callers::patient(per_second));
    sleep(2 * SECOND).await;
    freeze(&server).await;
    let recovery = traffic.recovery(3 * SECOND).await;
    println!("Redis, frozen under {per_second} waiting calls per second, {kind:?}: {recovery}");
    assert_eq!(traffic.calls().failed, 0, "{kind:?}");
}

async fn no_call_fails_in_a_batch(kind: Kind, calls: u64, limit: usize) {
    let server = RedisServer::start();
    let (service, began) = (Service::connect(&server.remote_url()).await, Instant::now());
    let failed = service.batch(kind, calls, limit).await;
    let took = began.elapsed();
    println!("Redis, {calls} waiting calls, {limit} at a time, {kind:?}: {failed} failed in {took:.1?}");
    assert_eq!(failed, 0, "{kind:?}");
    if matches!(kind, Kind::Once | Kind::FencedOnce | Kind::Replay) {
        assert_eq!(service.batch(kind, calls, 1000).await, 0);
        assert_eq!(service.repeated_runs(), 0, "{kind:?} calls have finished without a record");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_under_once_calls() {
    no_call_fails_in_a_freeze(Kind::Once, 3000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_under_plain_calls() {
    no_call_fails_in_a_freeze(Kind::Plain, 5000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_under_each_other_kind_of_call() {
    for (kind, per_second) in [
        (Kind::Fenced, 3000),
        (Kind::FencedOnce, 1500),
        (Kind::Replay, 2500),
        (Kind::Semaphore, 3000),
        (Kind::Reader, 2000),
        (Kind::Keys(2), 2500),
        (Kind::Keys(10), 500),
    ] {
        no_call_fails_in_a_freeze(kind, per_second).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_batch_of_once_calls_that_start_together() {
    no_call_fails_in_a_batch(Kind::Once, 100_000, 100_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_loss_of_a_redlock_majority() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let hosts = servers.each_ref().map(|server| format!("{REMOTE_HOST}:{}", server.port())).join(",");
    let service = Service::connect(&format!("redlock://{hosts}?restart_delay=0")).await;
    let traffic = service.traffic(Kind::Plain, Callers::patient(2000));
    sleep(2 * SECOND).await;
    servers[0].pause();
    sleep(3 * SECOND).await;
    servers[1].pause();
    sleep(4 * SECOND).await;
    servers[1].resume();
    // The fault ends when the majority returns, so the clock runs while the last node is still frozen.
    let last_node = async {
        sleep(3 * SECOND).await;
        servers[0].resume();
    };
    let (recovery, ()) = tokio::join!(traffic.recovery(STEADY), last_node);
    println!("Redlock, no majority for 4 s under 2000 waiting calls per second: {recovery}");
    assert_eq!(traffic.calls().failed, 0);
}

/// With their retries, these callers are near the limit that the guarantee states.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_under_callers_that_retry() {
    let server = RedisServer::start();
    let traffic = Service::connect(&server.remote_url()).await.traffic(Kind::Plain, RETRYING);
    sleep(2 * SECOND).await;
    freeze(&server).await;
    let recovery = traffic.recovery(STEADY).await;
    println!("Redis, frozen under 1000 retrying callers per second: {recovery}");
    assert!(traffic.calls().failed > 0, "the fault had no effect");
}

/// The advice under "Choosing the settings" for a service. Without the limit, these callers' retries keep it overloaded.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_under_callers_that_retry_with_a_limit_on_calls_in_progress() {
    for kind in [Kind::Plain, Kind::DetachedOnce] {
        let server = RedisServer::start();
        let (service, in_progress) =
            (Service::connect(&server.remote_url()).await, Arc::new(Semaphore::new(5000)));
        let called = service.clone();
        let traffic = Traffic::start(Callers { per_second: 5000, ..RETRYING }, move |caller| {
            let (service, in_progress) = (called.clone(), Arc::clone(&in_progress));
            async move {
                let Ok(_permit) = in_progress.try_acquire() else { return false };
                service.call(kind, caller).await
            }
        });
        sleep(2 * SECOND).await;
        freeze(&server).await;
        let recovery = traffic.recovery(STEADY).await;
        println!("Redis, frozen under 5000 retrying callers per second, limited, {kind:?}: {recovery}");
        assert!(traffic.calls().failed > 0, "the fault had no effect");
        if matches!(kind, Kind::DetachedOnce) {
            assert_eq!(service.repeated_runs(), 0);
        }
    }
}

/// The same advice for a batch.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_batch_with_a_limit_on_calls_in_progress() {
    no_call_fails_in_a_batch(Kind::Once, 300_000, 1000).await;
}

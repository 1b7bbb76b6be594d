//! PostgreSQL, where all calls of a manager share the batches of one connection.

use std::{process::Command, time::Duration};

use axum::{Router, body::Body, http::Request, routing::post};
use distlock::{IdempotencyLayer, LockError, LockGuard, LockManager};
use futures_util::future::join_all;
use test_support::{Callers, DelayingProxy, PostgresServer, Traffic};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

use super::{DEFAULT_TTL, LONG_OUTAGE, SECOND, STEADY, assert_held_until, distant, hold, plain_locks};

/// Half of the capacity of a manager that is 20 ms from its server, and renews 1,000 leases. If all calls fail, the retries
/// exceed that capacity.
const RETRYING: Callers = Callers { per_second: 300, timeout: SECOND, tries: 3 };

const FAULT: Duration = Duration::from_secs(3);

/// A manager that holds leases, far from its server.
struct Service {
    locks: LockManager,
    leases: Vec<LockGuard>,
    _proxy: DelayingProxy,
    server: PostgresServer,
}

impl Service {
    async fn start(round_trip_ms: u64, leases: usize) -> Self {
        let server = PostgresServer::start();
        let proxy = distant(server.port(), round_trip_ms).await;
        let locks = LockManager::builder().url(PostgresServer::url_at(proxy.port())).build().unwrap();
        let leases = hold(&locks, "plain", leases, DEFAULT_TTL).await;
        Self { locks, leases, _proxy: proxy, server }
    }

    async fn freeze(&self, time: Duration) {
        self.server.pause();
        sleep(time).await;
        self.server.resume();
    }

    /// Lets the server run for only a twentieth of the time.
    async fn slow_spell(&self) {
        let began = Instant::now();
        while began.elapsed() < FAULT {
            self.freeze(Duration::from_millis(380)).await;
            sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn tenfold_burst(traffic: &Traffic) {
    traffic.set_rate(10 * RETRYING.per_second);
    sleep(FAULT).await;
    traffic.set_rate(RETRYING.per_second);
}

/// Runs each fault in turn against the same traffic.
async fn recovers_from_each_fault(name: &str, start: impl Fn(&LockManager) -> Traffic) {
    let service = Service::start(20, 1000).await;
    let traffic = start(&service.locks);
    // Renewals take their full share once the first interval has passed.
    sleep(DEFAULT_TTL / 3).await;
    service.freeze(FAULT).await;
    println!("PostgreSQL, {name}, frozen: {}", traffic.recovery(STEADY).await);
    service.slow_spell().await;
    println!("PostgreSQL, {name}, slow spell: {}", traffic.recovery(STEADY).await);
    tenfold_burst(&traffic).await;
    println!("PostgreSQL, {name}, burst: {}", traffic.recovery(STEADY).await);
    assert!(traffic.calls().failed > 0, "the faults had no effect");
    assert_held_until(&service.leases, Instant::now()).await;
}

/// These retries stay below the capacity. The tests in `store/postgres/worker.rs` exceed it, on the paused clock.
#[tokio::test]
async fn calls_succeed_and_leases_survive_after_a_freeze() {
    let service = Service::start(70, 30).await;
    let callers = Callers { per_second: 5, timeout: 2 * SECOND, tries: 3 };
    let traffic = plain_locks(&service.locks, "order", callers);
    service.freeze(4 * SECOND).await;
    traffic.recovery(SECOND).await;
    assert!(traffic.calls().failed > 0);
    assert_held_until(&service.leases, Instant::now()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_patient_callers() {
    let callers = Callers::patient(RETRYING.per_second);
    recovers_from_each_fault("patient callers", |locks| plain_locks(locks, "order", callers)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_dropped_callers() {
    let callers = Callers { tries: 1, ..RETRYING };
    recovers_from_each_fault("dropped callers", |locks| plain_locks(locks, "order", callers)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_retries() {
    recovers_from_each_fault("retries", |locks| plain_locks(locks, "order", RETRYING)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_retries_after_the_response_timeout() {
    for seconds in [6, 8] {
        let callers = Callers { timeout: seconds * SECOND, ..RETRYING };
        let name = format!("retries after {seconds} s");
        recovers_from_each_fault(&name, |locks| plain_locks(locks, "order", callers)).await;
    }
}

/// The manager can only grant this burst within the response timeout if the acquires go before the releases.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_burst_beside_one_caller_that_leaves() {
    let Service { locks, .. } = &Service::start(100, 1).await;
    let _held = locks.lock("busy").acquire().await.unwrap();
    for is_cancelled in [false, true] {
        let waiter = tokio::spawn(locks.lock("busy").wait(3 * SECOND / 2).acquire());
        sleep(SECOND / 2).await;
        let calls = (0..1500).map(|number| tokio::spawn(locks.lock(format!("order:{number}")).run(async {})));
        let burst = join_all(calls);
        if is_cancelled {
            timeout(SECOND / 10, locks.lock("cancelled").acquire()).await.unwrap_err();
        }
        let failed = burst.await.into_iter().filter(|call| !matches!(call, Ok(Ok(())))).count();
        assert_eq!(failed, 0, "with a cancelled call: {is_cancelled}");
        waiter.await.unwrap().unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_once() {
    let start = |locks: &LockManager| {
        let locks = locks.clone();
        Traffic::start(RETRYING, move |caller| {
            let call =
                locks.lock(format!("job:{caller}")).once(600 * SECOND).run_once(async { Ok::<_, ()>(()) });
            async { matches!(call.await, Ok(_) | Err(LockError::AlreadyDone { .. })) }
        })
    };
    recovers_from_each_fault("once", start).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_faults_with_the_idempotency_layer() {
    let start = |locks: &LockManager| {
        let layer = IdempotencyLayer::new(locks.clone(), |_| Some("customer".to_owned()));
        let app: Router = Router::new().route("/pay", post(async || "paid")).route_layer(layer);
        Traffic::start(RETRYING, move |caller| {
            let request =
                Request::post("/pay").header("idempotency-key", caller).body(Body::empty()).unwrap();
            let response = app.clone().oneshot(request);
            async { response.await.unwrap().status().is_success() }
        })
    };
    recovers_from_each_fault("IdempotencyLayer", start).await;
}

/// This outlasts the response timeout, so the manager also has to reconnect.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_with_retries() {
    let service = Service::start(20, 1000).await;
    let traffic = plain_locks(&service.locks, "order", RETRYING);
    sleep(DEFAULT_TTL / 3).await;
    let began = Instant::now();
    service.freeze(LONG_OUTAGE).await;
    println!("PostgreSQL, retries, frozen for 15 s: {}", traffic.recovery(STEADY).await);
    assert_held_until(&service.leases, began + DEFAULT_TTL).await;
}

fn resident_megabytes() -> u64 {
    let output = Command::new("ps").args(["-o", "rss=", "-p", &std::process::id().to_string()]).output();
    String::from_utf8(output.unwrap().stdout).unwrap().trim().parse::<u64>().unwrap() / 1024
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_overload_serves_some_callers_in_constant_memory() {
    let service = Service::start(20, 1000).await;
    let traffic = plain_locks(&service.locks, "order", Callers { per_second: 1200, ..RETRYING });
    let (mut served, mut megabytes) = (Vec::new(), Vec::new());
    for _ in 0..6 {
        let before = traffic.calls().succeeded;
        sleep(10 * SECOND).await;
        served.push((traffic.calls().succeeded - before) / 10);
        megabytes.push(resident_megabytes());
    }
    println!("PostgreSQL, 1,200 callers per second: {served:?} served per second, in {megabytes:?} MB");
    assert!(served.iter().all(|served| *served > 100));
    assert!(megabytes[5] < megabytes[1] + 20);
    assert_held_until(&service.leases, Instant::now()).await;
}

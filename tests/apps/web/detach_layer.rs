//! What `DetachLayer` does besides surviving a disconnect, which `disconnects` and `abandoned_requests` test.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::{Path, Request},
    response::Response,
    routing::get,
};
use distlock::{DetachLayer, LockError, LockManager, distributed_lock, key, with_manager};
use futures_util::future::join_all;
use test_support::{Callers, Traffic};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tower::ServiceExt;

mod recipe {
    include!("../recipes/short/detach_layer.rs");

    pub(in super::super) fn with_recipe(router: Router, locks: LockManager) -> Router {
        detach(router, locks, CorsLayer::permissive())
    }
}

pub(super) use recipe::with_recipe;

const SECOND: Duration = Duration::from_secs(1);

async fn send(router: &Router) -> Response {
    router.clone().oneshot(Request::new(Body::empty())).await.unwrap()
}

/// A service whose requests take ten seconds, and no lock.
fn slow_service(locks: &LockManager) -> Router {
    Router::new().route("/", get(|| sleep(10 * SECOND))).layer(DetachLayer::new(locks.clone()))
}

#[derive(Default)]
struct Provider {
    running: AtomicU32,
    most: AtomicU32,
}

impl Provider {
    #[distributed_lock(key = "provider", permits = 3)]
    async fn call(self: &Arc<Self>) -> Result<(), LockError> {
        // The provider finishes a request even if its caller has gone.
        let provider = Arc::clone(self);
        let request = tokio::spawn(async move {
            provider.most.fetch_max(provider.running.fetch_add(1, SeqCst) + 1, SeqCst);
            sleep(5 * SECOND).await;
            provider.running.fetch_sub(1, SeqCst);
        });
        request.await.unwrap();
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_keeps_its_limit_although_the_clients_disconnect() {
    for (is_detached, expected) in [(true, 3), (false, 15)] {
        let (locks, provider) = (LockManager::in_memory(), Arc::new(Provider::default()));
        let called = Arc::clone(&provider);
        let mut router = Router::new().route("/", get(async move || called.call().await));
        if is_detached {
            router = router.layer(DetachLayer::new(locks.clone()));
        }
        for _ in 0..5 {
            // The method finds its manager because the task inherits `with_manager`.
            let client = || timeout(SECOND / 2, with_manager(locks.clone(), send(&router)));
            join_all([client(), client(), client()]).await;
        }
        assert_eq!(provider.most.load(SeqCst), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_hangs_is_cancelled_after_five_minutes_and_gets_500() {
    let (locks, start) = (LockManager::in_memory(), Instant::now());
    let request = locks.lock("k");
    let router =
        Router::new().route("/", get(|| request.run(pending::<()>()))).layer(DetachLayer::new(locks.clone()));
    let response = send(&router).await;
    assert_eq!((response.status().as_u16(), start.elapsed()), (500, 300 * SECOND));
    let problem = axum::body::to_bytes(response.into_body(), 1000).await.unwrap();
    assert!(String::from_utf8_lossy(&problem).contains("urn:distlock:handler-cancelled"), "{problem:?}");
    locks.lock("k").wait(6 * SECOND).run(async {}).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_request_whose_client_has_gone() {
    let (locks, start) = (LockManager::in_memory(), Instant::now());
    let request = locks.lock("k");
    let handler = async || {
        request.run(async {}).await.unwrap();
        sleep(10 * SECOND).await;
    };
    let router = Router::new().route("/", get(handler)).layer(DetachLayer::new(locks.clone()));
    timeout(SECOND, send(&router)).await.unwrap_err();
    locks.drain(60 * SECOND).await;
    assert_eq!(start.elapsed(), 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_begins_during_a_drain_is_served_and_does_not_prolong_it() {
    let (locks, start) = (LockManager::in_memory(), Instant::now());
    let router = slow_service(&locks);
    let drain = async {
        sleep(SECOND).await;
        locks.drain(60 * SECOND).await;
        start.elapsed()
    };
    let late = async {
        sleep(5 * SECOND).await;
        send(&router).await.status().as_u16()
    };
    let (_, drained_after, status) = tokio::join!(send(&router), drain, late);
    assert_eq!((drained_after, status), (10 * SECOND, 200));
}

#[tokio::test(start_paused = true)]
async fn a_panic_reaches_the_caller_and_does_not_delay_a_drain() {
    async fn panics() {
        std::panic::panic_any(42_u8);
    }
    let (locks, start) = (LockManager::in_memory(), Instant::now());
    let router = Router::new().route("/", get(panics)).layer(DetachLayer::new(locks.clone()));
    let panic = tokio::spawn(async move { send(&router).await }).await.unwrap_err().into_panic();
    assert_eq!(panic.downcast_ref(), Some(&42_u8));
    locks.drain(60 * SECOND).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_still_waiting_for_one_of_its_keys_is_cancelled() {
    for keys in [&["b"][..], &["a", "b"]] {
        let (locks, runs) = (LockManager::in_memory(), Arc::new(AtomicU32::new(0)));
        let holder = locks.lock("b").acquire().await.unwrap();
        let (request, counted) = (locks.lock_all(keys.iter().copied()).wait(60 * SECOND), Arc::clone(&runs));
        let handler = async move || request.run(async { _ = counted.fetch_add(1, SeqCst) }).await;
        let router = Router::new().route("/", get(handler)).layer(DetachLayer::new(locks.clone()));
        timeout(SECOND, send(&router)).await.unwrap_err();
        holder.release().await.unwrap();
        sleep(10 * SECOND).await;
        assert_eq!(runs.load(SeqCst), 0, "{keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_begins_during_a_drain_gets_no_lock_after_that_of_another_manager() {
    let (locks, other) = (LockManager::in_memory(), LockManager::in_memory());
    let (first, second) = (other.lock("first"), locks.lock("second"));
    let handler = async || {
        first.run(async {}).await.unwrap();
        second.run(async {}).await
    };
    let router = Router::new().route("/", get(handler)).layer(DetachLayer::new(locks.clone()));
    let _holder = locks.lock("k").acquire().await.unwrap();
    let ((), response) = tokio::join!(biased; locks.drain(SECOND), send(&router));
    assert_eq!(response.status(), 503);
}

/// Returns whether a service at 40% load serves its clients again, ten seconds after its pool has stalled for five.
async fn recovers_from_a_stall(takes_lock: bool, add_layers: fn(Router, LockManager) -> Router) -> bool {
    let (locks, pool) = (LockManager::in_memory(), Arc::new(Semaphore::new(5)));
    let shared = (locks.clone(), Arc::clone(&pool));
    let handler = async move |Path(id): Path<u64>| {
        let (locks, pool) = shared;
        let query = async {
            let _connection = pool.acquire().await.unwrap();
            // 20 ms on average. If all queries took equally long, not even a service without the layer would recover.
            sleep(Duration::from_millis(5 + id % 31)).await;
        };
        if takes_lock {
            locks.lock(key!("order:{id}")).run(query).await?;
        } else {
            query.await;
        }
        Ok::<_, LockError>(())
    };
    let (router, next_id) =
        (add_layers(Router::new().route("/{id}", get(handler)), locks), AtomicU32::new(0));
    let traffic = Traffic::start(Callers { per_second: 100, timeout: SECOND, tries: 3 }, move |_| {
        let request = Request::get(format!("/{}", next_id.fetch_add(1, SeqCst))).body(Body::empty());
        let response = router.clone().oneshot(request.unwrap());
        async { response.await.unwrap().status() == 200 }
    });
    let stall = pool.acquire_many(5).await.unwrap();
    sleep(5 * SECOND).await;
    drop(stall);
    sleep(10 * SECOND).await;
    let before = traffic.calls();
    sleep(5 * SECOND).await;
    traffic.calls().failed == before.failed
}

#[tokio::test(start_paused = true)]
async fn after_a_stall_a_route_without_locks_recovers_and_a_locked_route_needs_the_recipe() {
    let only_layer = |router: Router, locks| router.layer(DetachLayer::new(locks));
    assert!(recovers_from_a_stall(false, |router, _| router).await);
    assert!(recovers_from_a_stall(false, only_layer).await);
    assert!(recovers_from_a_stall(true, with_recipe).await);
    assert!(!recovers_from_a_stall(true, only_layer).await);
}

//! What `DetachLayer` does besides surviving a disconnect, which `disconnects` tests.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{Router, body::Body, extract::Request, response::Response, routing::get};
use distlock::{DetachLayer, LockError, LockManager, distributed_lock, with_manager};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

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
    timeout(SECOND, send(&slow_service(&locks))).await.unwrap_err();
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

//! "Choosing the settings" in `docs/using.md` advises a limit on the calls in progress. `tests/recovery` runs that advice
//! under load. These tests show that a handler gets its permit back on both frameworks, however the call ends.

use std::{future::pending, net::SocketAddr, sync::Arc, time::Duration};

use axum::{http::StatusCode, response::IntoResponse};
use distlock::{LockError, LockManager, distributed_lock};
use test_support::{RedisServer, eventually};
use tokio::{sync::Semaphore, time::sleep};

use super::framework::{Framework, post, start_request};

const LIMIT: usize = 2;
const SOON: Duration = Duration::from_secs(20);

#[distributed_lock(key = "order:{order}", wait = "20s", detach, max_hold = "2s", locks = locks)]
async fn fulfil(locks: LockManager, order: String) -> Result<(), LockError> {
    match &*order {
        "hangs" => pending().await,
        "panics" => panic!("as the test wants"),
        _ => sleep(Duration::from_millis(200)).await,
    }
    Ok(())
}

async fn serve(framework: Framework, redis: &RedisServer) -> (SocketAddr, Arc<Semaphore>) {
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let in_progress = Arc::new(Semaphore::new(LIMIT));
    let permits = Arc::clone(&in_progress);
    let server = framework.serve(move |order| {
        let (locks, permits) = (locks.clone(), Arc::clone(&permits));
        async move {
            let Ok(_permit) = permits.try_acquire() else { return StatusCode::SERVICE_UNAVAILABLE };
            fulfil(locks, order).await.into_response().status()
        }
    });
    (server, in_progress)
}

#[tokio::test]
async fn calls_above_the_limit_get_503_during_an_outage_and_the_others_succeed_afterwards() {
    for framework in Framework::BOTH {
        let redis = RedisServer::start();
        let (server, in_progress) = serve(framework, &redis).await;
        redis.pause();
        let patient = tokio::spawn(post(server, "patient"));
        let leaves = start_request(server, "leaves").await;
        eventually(SOON, async || in_progress.available_permits() == 0).await;
        assert_eq!(post(server, "refused").await.unwrap(), StatusCode::SERVICE_UNAVAILABLE, "{framework:?}");

        drop(leaves);
        eventually(SOON, async || in_progress.available_permits() == 1).await;
        redis.resume();
        assert_eq!(patient.await.unwrap().unwrap(), StatusCode::OK, "{framework:?}");
        assert_eq!(post(server, "refused").await.unwrap(), StatusCode::OK, "{framework:?}");
    }
}

#[tokio::test]
async fn a_function_that_hangs_or_panics_does_not_keep_its_permit() {
    for framework in Framework::BOTH {
        let redis = RedisServer::start();
        let (server, in_progress) = serve(framework, &redis).await;
        let (hung, panicked) = tokio::join!(post(server, "hangs"), post(server, "panics"));
        assert!(hung.unwrap().is_server_error() && panicked.is_err(), "{framework:?}");
        assert_eq!(in_progress.available_permits(), LIMIT, "{framework:?}");
    }
}

//! The kinds of locks on functions of each shape.

use std::{sync::Arc, time::Duration};

use axum::response::IntoResponse;
use distlock::{LockError, LockManager, with_manager};
use functions::kinds::{Bank, Carrier, Payments, Shipping, ask, hook, quote, refund, transfer};
use tokio::time::{sleep, timeout};

#[tokio::test(start_paused = true)]
async fn an_error_behind_impl_trait_is_not_done() {
    with_manager(LockManager::in_memory(), async {
        for (fails, status) in [(true, 502), (false, 200), (false, 409)] {
            assert_eq!(hook(fails).await.into_response().status(), status);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_returned_future_replays_its_result_to_the_same_request_alone() {
    with_manager(LockManager::in_memory(), async {
        for (attempt, charged) in [(1, None), (2, Some(2)), (3, Some(2))] {
            assert_eq!(Bank.charge("4242".into(), attempt).await.ok(), charged);
            assert_eq!(quote("EUR", attempt).await.unwrap(), Some(1));
        }
        assert!(matches!(quote("EUR\n", 4).await, Err(LockError::KeyReused { .. })));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn keys_and_permits_go_with_the_other_settings() {
    with_manager(LockManager::in_memory(), async {
        assert_eq!([transfer(1, 2).await.unwrap(), transfer(3, 3).await.unwrap()], [2, 1]);
        assert_eq!([ask(2).await.ok(), ask(2).await.ok(), ask(2).await.ok()], [Some(0), Some(1), None]);
        assert!(matches!(ask(0).await, Err(LockError::Busy { .. })));
        assert!(matches!(ask(10_001).await, Err(LockError::Config { .. })));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_returned_future_can_be_detached() {
    with_manager(LockManager::in_memory(), async {
        let carrier: Arc<dyn Shipping> = Arc::new(Carrier("post".into()));
        let ship = |parcels| Arc::clone(&carrier).ship((7, parcels));
        assert_eq!(ship(0).await.unwrap().unwrap(), "0 of 7 by post under ship:post:7");
        timeout(Duration::from_secs(1), ship(1)).await.unwrap_err();
        sleep(Duration::from_secs(2)).await;
        assert_eq!(ship(1).await.unwrap(), None);
        assert_eq!([refund(7).await, refund(7).await], [Some(7), None]);
    })
    .await;
}

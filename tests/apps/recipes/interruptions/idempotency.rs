//! A client disconnects, and retries with the same idempotency key.

mod charge {
    use distlock::{LockManager, with_manager};

    use crate::recipes::{interruptions::interrupt, other_service};

    include!("../short/charge.rs");

    async fn charge_card(_user: u64, _idempotency_key: &str, _cents: u64) -> String {
        format!("receipt {}", other_service::request().await)
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_after_a_disconnect_waits_for_the_first_receipt() {
        let locks = LockManager::in_memory();
        let call = || with_manager(locks.clone(), charge(7, "a".to_owned(), 995));
        interrupt(call()).await;
        assert_eq!(call().await.unwrap(), "receipt 1");
        assert_eq!(other_service::counts().received, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_with_an_empty_key_is_rejected_before_the_charge() {
        let charged = with_manager(LockManager::in_memory(), charge(7, String::new(), 995)).await;
        assert!(matches!(charged, Err(LockError::InvalidKey { .. })), "{charged:?}");
        assert_eq!(other_service::counts().received, 0);
    }
}

mod place {
    use distlock::{LockManager, with_manager};
    use tokio::time::sleep;

    use crate::recipes::{
        interruptions::{SECOND, interrupt},
        other_service::{self, LATENCY},
    };

    include!("../short/place.rs");

    async fn submit(_order: Order) -> u64 {
        other_service::request().await as u64
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_after_a_disconnect_does_not_order_again() {
        let locks = LockManager::in_memory();
        let order = || Order { cents: 995, metadata: HashMap::new() };
        let call = || with_manager(locks.clone(), place(7, "a".to_owned(), order()));
        interrupt(call()).await;
        sleep(SECOND).await;
        let early = call().await;
        assert!(matches!(early, Err(LockError::Busy { .. })), "{early:?}");
        sleep(LATENCY).await;
        assert_eq!(call().await.unwrap(), 1);
        assert_eq!(other_service::counts().received, 1);
    }
}

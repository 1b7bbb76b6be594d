//! The steps of `docs/migrating.md` for advisory locks, beside the old lock, with both versions of sqlx.
//!
//! `build.rs` derives each stage of the migration from the page's code.

mod with_sqlx_0_8 {
    use sqlx_0_8 as sqlx;

    include!("steps.rs");
}

mod with_sqlx_0_9 {
    use ::sqlx;

    include!("steps.rs");

    mod check_method {
        use super::sqlx;

        include!(concat!(env!("OUT_DIR"), "/check_method.rs"));
    }

    mod with_idempotency_key {
        use std::sync::atomic::{AtomicU32, Ordering};

        include!("../../../apps/recipes/short/savepoint.rs");

        pub(super) const DEPOSIT: super::Deposit = |tx| {
            static KEYS: AtomicU32 = AtomicU32::new(0);
            Box::pin(async { deposit(tx, 1, &KEYS.fetch_add(1, Ordering::Relaxed).to_string(), 1).await })
        };
    }

    #[tokio::test]
    async fn commit_done_can_only_replace_the_check_after_the_advisory_lock_is_gone() {
        let (bank, with_key) = (Bank::start().await, with_idempotency_key::DEPOSIT);
        for (first, second) in [(STEP_2, with_key), (with_key, STEP_2), (with_key, with_key)] {
            assert_eq!(bank.race_deposits(first, second).await, 2);
        }
        assert_eq!(bank.race_deposits(OLD, with_key).await, 1);
    }

    #[tokio::test]
    async fn the_check_method_can_replace_the_statement() {
        let step_1: Deposit = |tx| Box::pin(check_method::step_1::deposit(tx, 1, 1));
        let step_2: Deposit = |tx| Box::pin(check_method::step_2::deposit(tx, 1, 1));
        let bank = Bank::start().await;
        for (first, second) in [(OLD, step_1), (step_1, OLD), (step_1, step_2), (step_2, step_1)] {
            assert_eq!(bank.race_deposits(first, second).await, 2);
        }
    }
}

//! The handler for error-stack that the attribute's reference describes. The `distlock` crate does not depend on
//! error-stack, so the handler cannot be a doctest.

use distlock::{LockManager, with_manager};

include!("handler.rs");

#[test]
fn the_reference_shows_the_expression_of_this_handler() {
    let expression = "Err(Report::new(error).change_context(";
    assert!(include_str!("handler.rs").contains(expression));
    assert!(include_str!("../../../../distlock-macros/attribute.md").contains(expression));
}

#[tokio::test]
async fn a_busy_key_becomes_a_report_that_contains_the_lock_error() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("order:7").acquire().await.unwrap();
    let report = with_manager(locks.clone(), fulfil(7)).await.unwrap_err();
    assert!(matches!(report.current_context(), ApiError::InProgress));
    assert!(matches!(report.downcast_ref(), Some(LockError::Busy { .. })));

    guard.release().await.unwrap();
    assert_eq!(with_manager(locks, fulfil(7)).await.unwrap(), "order 7 is fulfilled");
}

#[tokio::test]
async fn the_handler_fits_any_return_value_and_reports_a_lost_lock() {
    #[distributed_lock(key = "report", max_hold = "10ms", on_error = lock_failed)]
    async fn hang() -> Result<u32, Report<ApiError>> {
        std::future::pending().await
    }

    let report = with_manager(LockManager::in_memory(), hang()).await.unwrap_err();
    assert!(matches!(report.current_context(), ApiError::Internal));
    assert!(matches!(report.downcast_ref(), Some(LockError::Lost { .. })));
}

//! Work that is done once, in tests of a program.

use std::time::Duration;

use distlock::{LockError, LostReason, StoreErrorKind, testing::TestLocks};
use tokio::task::yield_now;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test]
async fn work_that_was_lost_or_failed_is_done_by_the_next_call() {
    let locks = TestLocks::new();
    let work = async || {
        let lock = locks.manager().lock("nightly").once(DAY);
        let body = async {
            yield_now().await;
            Ok::<_, ()>(())
        };
        lock.run_once(body).await.map(drop)
    };
    locks.lose("nightly", LostReason::Expired);
    assert!(matches!(work().await, Err(LockError::Lost { .. })));
    locks.assert_released("nightly").await;
    locks.fail("nightly", StoreErrorKind::Unreachable);
    assert!(matches!(work().await, Err(LockError::Store { .. })));
    locks.recover("nightly");
    work().await.unwrap();
    assert!(matches!(work().await, Err(LockError::AlreadyDone { .. })));
    locks.assert_released("nightly").await;
}

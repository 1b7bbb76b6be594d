//! Read-write locks, in tests of a program.

use distlock::{LostReason, testing::TestLocks};

#[tokio::test(start_paused = true)]
async fn readers_counts_the_readers_of_one_key_and_no_writer() {
    let locks = TestLocks::new();
    let read = || locks.manager().lock("catalog").shared().acquire();
    assert_eq!(locks.readers("catalog"), 0);
    let (first, second) = (read().await.unwrap(), read().await.unwrap());
    assert_eq!((locks.readers("catalog"), locks.readers("other")), (2, 0));
    assert_eq!(locks.held(), ["catalog"]);
    first.release().await.unwrap();
    assert_eq!(locks.readers("catalog"), 1);
    second.release().await.unwrap();
    locks.assert_released("catalog").await;

    let _writer = locks.manager().lock("catalog").acquire().await.unwrap();
    assert_eq!(locks.readers("catalog"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_busy_key_keeps_readers_out() {
    let locks = TestLocks::new();
    let try_read = || locks.manager().lock("catalog").shared().acquire_or_none();
    locks.busy("catalog");
    assert!(try_read().await.unwrap().is_none());
    locks.free("catalog");
    assert!(try_read().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_readers_lease_can_be_lost() {
    let locks = TestLocks::new();
    let reader = locks.manager().lock("catalog").shared().acquire().await.unwrap();
    locks.lose("catalog", LostReason::Expired);
    assert!(!reader.is_held());
    drop(reader);
    locks.assert_released("catalog").await;
}

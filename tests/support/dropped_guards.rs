//! The loops that show whether an unconfirmed release makes the next call busy. The stores and topologies share them.

use distlock::{LockError, LockRequest, Release};

use crate::any_kind::AcquireAny;

/// Makes 100 calls in a row, whose guards are dropped, and asserts that none is skipped.
pub(crate) async fn assert_no_call_is_skipped(request: LockRequest) {
    let mut skipped = 0;
    for _ in 0..100 {
        match request.clone().acquire_any().await {
            Err(LockError::Busy { .. }) => skipped += 1,
            acquired => drop(acquired.unwrap()),
        }
    }
    assert_eq!(skipped, 0, "{skipped} of 100 calls found their key busy: {request:?}");
}

/// Makes 20 calls in a row with background releases, which no call waits for, and asserts that none is busy.
pub(crate) async fn assert_background_releases_stay_ahead(request: LockRequest) {
    for _ in 0..20 {
        request.clone().release(Release::Background).run(async {}).await.unwrap();
    }
}

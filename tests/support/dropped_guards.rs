//! The loop that shows whether a dropped guard makes the next call busy. Each store and topology runs it.

use distlock::LockRequest;

/// Makes 100 calls in a row, whose guards are dropped, and asserts that none is skipped.
pub(crate) async fn assert_no_call_is_skipped(request: LockRequest) {
    let mut skipped = 0;
    for _ in 0..100 {
        let Some(_guard) = request.clone().acquire_or_none().await.unwrap() else {
            skipped += 1;
            continue;
        };
    }
    assert_eq!(skipped, 0, "{skipped} of 100 calls found their key busy: {request:?}");
}

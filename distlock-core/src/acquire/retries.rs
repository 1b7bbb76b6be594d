//! Limits the acquires that calls with `wait` repeat after a store error.
//!
//! During a fault, such calls pile up. If each retried on its own, the retries would fill the connection until they timed
//! out again, and the releases and records of running calls would time out behind them. A longer backoff would only move
//! that point, because the number of calls has no limit. So each retry takes one of its runtime's permits.

use std::{pin::pin, time::Duration};

use tokio::{
    sync::SemaphorePermit,
    time::{Instant, timeout},
};

use super::{Call, before};

/// How long a retry keeps its permit without a reply. One hung shard must not block the retries for the others.
const MAX_PERMIT_TIME: Duration = Duration::from_millis(250);

/// Allows one retry. It is empty if the call continues without one of the runtime's permits.
pub(super) struct RetryPermit<'a>(Option<SemaphorePermit<'a>>);

impl<'a> Call<'a> {
    /// Waits until the call may retry. Returns `None` if no permit is free by the deadline.
    ///
    /// After one TTL, the call continues without a permit, because the permits may be in futures that nobody polls. A
    /// shorter limit would let a large backlog retry all at once. A drain also ends the wait, and the attempt then decides
    /// whether the call may continue.
    pub(super) async fn wait_for_retry_permit(&self, deadline: Option<Instant>) -> Option<RetryPermit<'a>> {
        let permit = timeout(self.options.ttl, self.keeper.retries.permit_for_acquire());
        let permit = tokio::select! {
            // A fixed polling order keeps simulations reproducible.
            biased;
            permit = before(deadline, permit) => permit?.ok().flatten(),
            () = self.keeper.draining.cancelled() => None,
        };
        Some(RetryPermit(permit))
    }
}

impl RetryPermit<'_> {
    /// Runs the retry, and returns the permit when it ends or after [`MAX_PERMIT_TIME`].
    pub(super) async fn hold_during<T>(self, retry: impl Future<Output = T>) -> T {
        let mut retry = pin!(retry);
        if let Ok(result) = timeout(MAX_PERMIT_TIME, &mut retry).await {
            return result;
        }
        drop(self.0);
        retry.await
    }
}

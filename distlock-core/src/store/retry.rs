//! Resends a command if its connection is broken, or leads to a former primary. An idle connection often shows
//! that only when it is next used.
//!
//! Also repeats a check of the server while a DNS lookup is slow.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    task::unconstrained,
    time::{Instant, sleep},
};

use super::contract::StoreFuture;
use crate::types::error::{StoreError, StoreErrorKind};

/// The maximum number of times that a command is resent.
const MAX_RESENDS: u8 = 2;

/// How long `connect` and `diagnose` wait for DNS lookups. With a name server down, glibc takes 5 s for each, and
/// Sentinel and Redis Cluster need two in a row.
const MAX_LOOKUP_WAIT: Duration = Duration::from_secs(15);
const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// An in-flight command that is resent if its connection is broken or stale.
pub(crate) struct Resending<T> {
    pending: StoreFuture<T>,
    /// How many times the command has been resent.
    resends: u8,
    /// Whether an earlier attempt may also have been executed.
    resent: bool,
    /// Set while the future is being polled. It stays set after a panic, when the future must not be polled
    /// again.
    is_poisoned: bool,
}

impl<T> Resending<T> {
    /// Wraps the first attempt, which has not been polled yet.
    pub(crate) fn new(first: StoreFuture<T>) -> Self {
        Self { pending: first, resends: 0, resent: false, is_poisoned: false }
    }

    /// Returns whether the command may have been executed twice. If so, a "not the owner" reply may just mean
    /// that the first attempt succeeded.
    pub(crate) fn was_resent(&self) -> bool {
        self.resent
    }

    /// Returns whether a poll has panicked, which leaves the outcome unknown.
    pub(crate) fn is_poisoned(&self) -> bool {
        self.is_poisoned
    }

    /// Returns the future of the latest attempt, which will not be resent.
    pub(crate) fn into_pending(self) -> StoreFuture<T> {
        self.pending
    }

    /// Polls for the reply, and calls `send` to start another attempt if the connection is broken or stale.
    ///
    /// If an earlier attempt may have been executed, the final error is marked as having an unknown outcome.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        send: impl Fn() -> StoreFuture<T>,
    ) -> Poll<Result<T, StoreError>> {
        loop {
            self.is_poisoned = true;
            let polled = self.pending.as_mut().poll(cx);
            self.is_poisoned = false;
            return match polled {
                Poll::Ready(Err(error)) if self.should_resend(&error) => {
                    self.resends += 1;
                    self.resent |= error.outcome_unknown();
                    // If `send` panics, `pending` is still the completed future, which must not be polled
                    // again.
                    self.is_poisoned = true;
                    self.pending = send();
                    continue;
                }
                Poll::Ready(Err(error)) if self.resent => Poll::Ready(Err(error.after_unknown_outcome())),
                polled => polled,
            };
        }
    }

    fn should_resend(&self, error: &StoreError) -> bool {
        match error.kind() {
            StoreErrorKind::Disconnected => self.resends < MAX_RESENDS,
            // The connection of a resent command is new, even if a concurrent command has opened it.
            _ => error.has_stale_connection() && self.resends == 0,
        }
    }
}

/// Sends a command, and resends it if its connection is broken or stale.
pub(crate) async fn send_with_retries<T>(send: impl Fn() -> StoreFuture<T>) -> Result<T, StoreError> {
    let mut command = Resending::new(send());
    poll_fn(|cx| command.poll(cx, &send)).await
}

/// Repeats `attempt` for up to [`MAX_LOOKUP_WAIT`] while it fails because of a slow DNS lookup.
pub(crate) async fn wait_for_lookups<T, F>(attempt: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let deadline = Instant::now() + MAX_LOOKUP_WAIT;
    let mut was_slow = false;
    loop {
        let error = match attempt().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => error,
            result => return result,
        };
        // The attempt in which a lookup finishes may have too little time left, so it does not count.
        let is_slow = error.is_slow_lookup();
        if !is_slow && !was_slow {
            return Err(error);
        }
        was_slow = is_slow;
        sleep(LOOKUP_RETRY_DELAY).await;
    }
}

/// Polls a command once with a no-op waker, for a caller that cannot wait. Returns `None` if the command is
/// pending or panics.
pub(crate) fn poll_once<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Option<T> {
    // If the task has used up tokio's cooperative budget, a normal poll would not send or receive anything.
    let future = unconstrained(poll_fn(poll));
    catch_unwind(AssertUnwindSafe(|| future.now_or_never())).unwrap_or(None)
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use StoreErrorKind::{NoQuorum, Refused, Unavailable, Unreachable};

    use super::*;

    async fn is_retried(error: StoreError) -> bool {
        let first = Cell::new(Some(error));
        wait_for_lookups(|| ready(first.take().map_or(Ok(()), Err))).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_is_retried_after_its_error_is_wrapped_and_combined() {
        let slow = StoreError::slow_lookup("slow").at("db.test").before_sending();
        let causes = [StoreError::timed_out(), StoreError::new(Unavailable, "skipped").with_source(slow)];
        let combined = |kind| StoreError::combined(kind, "all failed".to_owned(), &causes);
        assert!(is_retried(combined(NoQuorum)).await);
        assert!(!is_retried(combined(Refused)).await, "the error is permanent");
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_only_mentions_a_slow_lookup_is_not_retried() {
        let error =
            StoreError::new(Unreachable, "timed out waiting for the DNS lookup of `db.test` after 1s");
        let combined = StoreError::combined(NoQuorum, error.to_string(), [&error]);
        assert!(!is_retried(error).await);
        assert!(!is_retried(combined).await);
    }
}

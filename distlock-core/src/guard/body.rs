//! The one small future around a body, which polls it only while its lease is valid.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use pin_project_lite::pin_project;
use tokio::{sync::futures::Notified, time::Instant};

use super::{LockGuard, call_chain::Frame};
use crate::{clock::Moment, error::LockError, options::OnLost};

pin_project! {
    /// A body that is polled only while its lease is valid, unless `on_lost` is `Finish`.
    ///
    /// The compiler emits code that is generic over the body for each locked function, so all other code is
    /// in the checks.
    #[doc(hidden)]
    pub struct LockedBody<'a, F> {
        #[pin]
        pub body: F,
        // After the body, so that it is dropped after it.
        #[pin]
        pub checks: PollChecks<'a>,
    }
}

impl<F: Future> Future for LockedBody<'_, F> {
    type Output = Result<F::Output, LockError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        this.checks.poll(this.body, cx)
    }
}

pin_project! {
    /// What is checked around each poll of a body.
    pub struct PollChecks<'a> {
        #[pin]
        until_lost: Notified<'a>,
        frame: Arc<Frame>,
        guard: &'a LockGuard,
        // When the latest poll of the body began. Set before each poll, if the clock is read.
        began: Instant,
    }

    impl PinnedDrop for PollChecks<'_> {
        fn drop(this: Pin<&mut Self>) {
            this.guard.leases().for_each(|lease| lease.bodies.end());
        }
    }
}

impl<'a> PollChecks<'a> {
    /// Notes that a body begins under the guard.
    pub fn new(guard: &'a LockGuard) -> Self {
        guard.leases().for_each(|lease| lease.bodies.begin());
        let lease = &guard.lease;
        Self { until_lost: lease.loss.notified(), frame: Frame::new(guard), guard, began: lease.granted.at }
    }

    /// Polls the body between the two checks. It is a trait object, so that bodies share this code.
    fn poll<T>(
        mut self: Pin<&mut Self>,
        body: Pin<&mut dyn Future<Output = T>>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<T, LockError>> {
        let entered = self.as_mut().before_poll()?;
        let polled = body.poll(cx);
        drop(entered);
        self.after_poll(cx, polled.is_pending())?;
        polled.map(Ok)
    }

    /// Checks the lease, and enters the body's call chain and span until the value is dropped.
    ///
    /// The clock is read before each poll: a process that was stopped past the deadline must not go on.
    fn before_poll(self: Pin<&mut Self>) -> Result<impl Sized + use<'a>, LockError> {
        let checks = self.project();
        let guard = *checks.guard;
        if guard.lease.options.on_lost != OnLost::Finish {
            let now = Moment::now();
            *checks.began = now.at;
            guard.leases().try_for_each(|lease| lease.check_before_poll(now))?;
        }
        Ok((Frame::enter(checks.frame, guard), guard.lease.span.enter()))
    }

    /// Checks the lease again: a body that blocked its thread past the deadline did not run alone. With
    /// `is_pending`, the task is woken when the lease is lost.
    fn after_poll(self: Pin<&mut Self>, cx: &mut Context<'_>, is_pending: bool) -> Result<(), LockError> {
        let Self { guard, began, .. } = *self;
        if guard.lease.options.on_lost == OnLost::Finish {
            return Ok(());
        }
        // Only the waker matters. The status is read after it is registered, so that a loss is either seen here
        // or wakes the task.
        if is_pending {
            let _ = self.project().until_lost.poll(cx);
        }
        guard.leases().try_for_each(|lease| lease.check_after_poll(began))
    }
}

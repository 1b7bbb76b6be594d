//! Lets concurrent callers share one attempt at work that they all need, such as opening a connection.
//!
//! Callers must not take turns at such work, each under its own timeout. With steady traffic, every turn would go to the
//! caller with the least time left, and no attempt would ever finish.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{sync::SetOnce, time::timeout};

use super::detached::detached;
use crate::{
    types::error::{StoreError, StoreErrorKind},
    util::sync::Mutex,
};

/// Runs one attempt at a time, which no caller can cancel.
///
/// Keep one for each runtime, because an attempt makes no progress while its runtime is idle or blocked.
pub(crate) struct Attempts<T> {
    latest: Arc<Mutex<Weak<Outcome<T>>>>,
}

/// Not a `watch` channel, which wakes its receivers in random order. The callers' commands would lose their order, and a
/// simulation could not be replayed.
type Outcome<T> = SetOnce<Result<T, StoreError>>;

enum Role<T> {
    /// No attempt was running, so this caller starts one.
    Leader(Leader<T>),
    Follower(Arc<Outcome<T>>),
}

/// Runs an attempt, and sets its outcome. Dropping the leader early fails the attempt.
struct Leader<T>(Arc<Outcome<T>>);

impl<T> Default for Attempts<T> {
    fn default() -> Self {
        Self { latest: Arc::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> Attempts<T> {
    /// Returns the result of the running attempt, or of `attempt` if none is running. `attempt` must limit its own time.
    ///
    /// The error of an attempt that began before this call may be out of date, so the caller then waits for the next
    /// attempt. Returns `None` if both together take longer than `max_wait`.
    ///
    /// # Panics
    /// Panics outside a runtime, and if `attempt` panics.
    pub(crate) async fn share<F>(
        &self,
        max_wait: Duration,
        attempt: impl FnOnce() -> F + Send + 'static,
    ) -> Option<Result<T, StoreError>>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let earlier = match Role::take(&self.latest) {
            Role::Leader(leader) => return Some(detached(leader.run(attempt)).await),
            Role::Follower(earlier) => earlier,
        };
        let latest = Arc::clone(&self.latest);
        // A task, because this caller may have to lead the next attempt. The leader's result also comes through a task, so
        // the callers resume in the order of their arrival.
        let follow = detached(async move {
            if let Ok(value) = earlier.wait().await {
                return Ok(value.clone());
            }
            match Role::take(&latest) {
                Role::Leader(leader) => leader.run(attempt).await,
                Role::Follower(next) => next.wait().await.clone(),
            }
        });
        timeout(max_wait, follow).await.ok()
    }
}

impl<T> Role<T> {
    fn take(latest: &Mutex<Weak<Outcome<T>>>) -> Self {
        let mut latest = latest.lock();
        if let Some(running) = latest.upgrade().filter(|outcome| !outcome.initialized()) {
            return Self::Follower(running);
        }
        let outcome = Arc::default();
        *latest = Arc::downgrade(&outcome);
        Self::Leader(Leader(outcome))
    }
}

impl<T: Clone> Leader<T> {
    async fn run<F>(self, attempt: impl FnOnce() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        // Boxed, so that the followers' tasks do not have the size of an attempt.
        let result = Box::pin(attempt()).await;
        let _ = self.0.set(result.clone());
        result
    }
}

impl<T> Drop for Leader<T> {
    fn drop(&mut self) {
        if !self.0.initialized() {
            let detail = "the attempt to connect has panicked, or the tokio runtime is shutting down";
            let _ = self.0.set(Err(StoreError::new(StoreErrorKind::Unreachable, detail)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::SeqCst;

    use futures_util::{FutureExt, future::join_all};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::util::sync::AtomicU32;

    const MAX_WAIT: Duration = Duration::from_secs(1);

    /// Numbers its attempts from 1.
    #[derive(Clone, Default)]
    struct Server {
        attempts: Arc<Attempts<u32>>,
        started: Arc<AtomicU32>,
    }

    impl Server {
        /// Arrives after `after_ms`. If this caller leads an attempt, it takes `takes_ms` and ends with `result`.
        async fn call(
            self,
            after_ms: u64,
            takes_ms: u64,
            result: fn(u32) -> Result<u32, StoreError>,
        ) -> Option<Result<u32, String>> {
            sleep(Duration::from_millis(after_ms)).await;
            let attempt = move || async move {
                let number = self.started.fetch_add(1, SeqCst) + 1;
                sleep(Duration::from_millis(takes_ms)).await;
                result(number)
            };
            Some(self.attempts.share(MAX_WAIT, attempt).await?.map_err(|error| error.to_string()))
        }
    }

    fn rejected(number: u32) -> Result<u32, StoreError> {
        Err(StoreError::new(StoreErrorKind::Refused, format!("attempt {number}")))
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_gets_its_full_time_although_its_callers_are_dropped() {
        let server = Server::default();
        let hasty =
            |after_ms| timeout(Duration::from_millis(after_ms + 200), server.clone().call(after_ms, 900, Ok));
        let results = join_all([0, 300, 600, 800].map(hasty)).await;
        assert!(matches!(results[..], [Err(_), Err(_), Err(_), Ok(Some(Ok(1)))]), "{results:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_outlasts_the_deadline_of_the_follower_that_started_it() {
        let server = Server::default();
        let results = tokio::join!(
            server.clone().call(0, 900, rejected),
            server.clone().call(10, 900, Ok),
            server.clone().call(1500, 900, Ok),
        );
        assert_eq!(results, (Some(Err("attempt 1".into())), None, Some(Ok(2))));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_only_get_the_error_of_an_attempt_that_began_after_they_arrived() {
        let server = Server::default();
        let results =
            join_all([0, 10, 20, 150].map(|after_ms| server.clone().call(after_ms, 100, rejected))).await;
        assert_eq!(results, [1, 2, 2, 3].map(|number| Some(Err(format!("attempt {number}")))));
    }

    #[tokio::test(start_paused = true)]
    async fn each_caller_returns_within_its_time_while_attempts_hang() {
        let (server, start) = (Server::default(), Instant::now());
        let call = async |after_ms| {
            server.clone().call(after_ms, 1000, rejected).await;
            start.elapsed().saturating_sub(Duration::from_millis(after_ms))
        };
        let times = join_all((0..500).map(|caller| call(caller * 10))).await;
        assert!(times.iter().all(|time| *time <= MAX_WAIT), "{times:?}");
        assert!(server.started.load(SeqCst) <= 7);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_reaches_its_leader_and_the_followers_try_again() {
        let server = Server::default();
        let leader = tokio::spawn(server.clone().call(0, 100, |_| panic!("in the attempt")));
        assert_eq!(server.call(10, 100, Ok).await, Some(Ok(2)));
        assert!(leader.await.unwrap_err().is_panic());
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_are_no_longer_polled_hold_up_nobody() {
        let attempts = Attempts::default();
        let share =
            |result| Box::pin(attempts.share(MAX_WAIT, move || sleep(MAX_WAIT / 4).map(move |()| result)));
        let mut stalled = [share(rejected(1)), share(Ok(2))];
        assert!(stalled.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(matches!(share(Ok(3)).await, Some(Ok(2))));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_resume_in_the_order_of_their_arrival() {
        let (server, order) = (Server::default(), Arc::new(Mutex::new(Vec::new())));
        let spawn = |caller| {
            let (call, order) = (server.clone().call(caller, 100, Ok), Arc::clone(&order));
            tokio::spawn(call.map(move |_| order.lock().push(caller)))
        };
        join_all((0..50).map(spawn)).await;
        assert!(order.lock().iter().copied().eq(0..50));
    }
}

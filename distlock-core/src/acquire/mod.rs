//! How a checked request gets its lease: once, or in the queue until a deadline.
//!
//! - [`ask`](self::ask) is one question, which the keeper finishes even if its caller goes away.
//! - [`contender`] is the one waiter of a key in a runtime that asks the store.
//! - [`several`] acquires several keys for one call.
//!
//! A call without `wait` asks once. A call with `wait` joins its runtime's queue for the key. The call whose
//! turn it is becomes the contender. The contender asks the store, sleeps until it is woken or its next
//! attempt is due, and asks again.
//!
//! # When the caller goes away
//! The call's future is dropped at one of its awaits:
//! - While it waits for its turn, it has sent nothing, and leaves the queue.
//! - While the contender sleeps, it may have an entry in the store's wait queue. The next waiter of its
//!   runtime takes the entry over if it has the same ttl and wants a fencing token or none, too. Otherwise
//!   the keeper removes the entry.
//! - While a question has no answer, the key may yet be granted. The next waiter goes on waiting for that
//!   answer, under the same condition. Otherwise the keeper waits for it and releases the key.
//! - While the call confirms a grant, the key is its own. The keeper releases it.
//! - While it asks the store who holds the key, to name the holder in its error, nothing is left behind.

use std::{future::Future, sync::Arc};

use futures_util::future::{Either, FutureExt};
use tokio::time::{Instant, timeout_at};

use crate::{
    clock::Moment,
    error::{LockError, StoreError},
    guard::LockGuard,
    holder::HolderKind,
    keeper::Keeper,
    key::Key,
    lease::Lease,
    options::{Options, Wait},
    store::retry::send_with_retries,
    wait_queue::{QueuePlace, SeenHolder},
};

mod ask;
mod contender;
mod several;

use ask::{Mode, Outcome, OwnerOfCall, admit};
use contender::{Contender, QueuedCall};

/// The lease, or `None` if another owner holds the key.
type Answer = Result<Option<Arc<Lease>>, StoreError>;

/// A checked request on its way.
///
/// # Cancel safety
/// See [the room](self): the next waiter or the keeper finishes what a dropped call has begun.
pub(crate) struct Call<'a> {
    pub(crate) keeper: &'a Keeper,
    pub(crate) key: &'a Key,
    pub(crate) options: &'a Options,
    /// When the call began. Its deadline is counted from here.
    pub(crate) began: Instant,
    /// When it has come to this key. Its rank among waiters, and a lease that it gets at once, count from here.
    pub(crate) started: Moment,
}

impl Call<'_> {
    /// Asks for the key, and waits for it so long.
    pub(crate) async fn acquire(&self, wait: Wait) -> Result<LockGuard, LockError> {
        let lease = match wait {
            Wait::No => self.once().await,
            wait => self.until(wait.deadline(self.began)).await,
        };
        Ok(LockGuard::new(lease?, self.keeper.clone()))
    }

    /// Asks once, and never sleeps.
    pub(crate) async fn once(&self) -> Result<Arc<Lease>, LockError> {
        // A call without `wait` must not overtake the waiters of this runtime, even if the key is free.
        if self.keeper.wait_queues().has_waiters(self.key) {
            return Err(self.busy_error_from_store().await);
        }
        let mut asking = OwnerOfCall { call: self, owner: self.new_owner() };
        match self.ask(&mut asking.owner, Mode::Once, self.started).await {
            Ok(Outcome::Granted(lease)) => Ok(lease),
            Ok(Outcome::Busy(seen)) => Err(self.busy(seen)),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Waits for the turn in the queue. The call then asks as the contender until the key is granted or the
    /// deadline has come.
    pub(crate) async fn until(&self, deadline: Option<Instant>) -> Result<Arc<Lease>, LockError> {
        let queued = QueuedCall::join(self);
        let immediate = queued.place.try_turn();
        let is_immediate = immediate.is_some();
        let (turn, now) = if let Some(turn) = immediate {
            (turn, self.started)
        } else {
            let turn = before(deadline, queued.place.turn()).await;
            let now = Moment::now();
            let turn = turn.filter(|_| deadline.is_none_or(|deadline| now.at < deadline));
            let Some(turn) = turn else { return Err(Box::pin(self.deadline_error(&queued.place)).await) };
            (turn, now)
        };
        admit(self.keeper.shared()).map_err(|error| self.failed(error))?;
        let mut contender = Contender::new(&queued, turn, now.at);
        // The first call in the queue asks the store at once. The deadline does not cancel this acquire,
        // because its answer says whether the key is held.
        let asks_at_once = is_immediate && contender.due_at().is_none();
        let first = if asks_at_once { Some(contender.ask_store(now).await) } else { None };
        if let Some(Ok(Some(lease))) = first {
            return Ok(lease);
        }
        // Boxed, so that the many calls that wait for their turn, and those for a free key, stay small.
        Box::pin(self.contend(&queued.place, contender, first, deadline)).await
    }

    /// Asks as the contender until the key is granted or the deadline has come. `first` is the answer to a
    /// question before.
    async fn contend(
        &self,
        place: &QueuePlace<'_>,
        mut contender: Contender<'_>,
        mut first: Option<Answer>,
        deadline: Option<Instant>,
    ) -> Result<Arc<Lease>, LockError> {
        // The latest error, and when the unbroken run of errors began.
        let mut failing: Option<(Instant, StoreError)> = None;
        loop {
            let answer = if let Some(first) = first.take() {
                Some(first)
            } else {
                if let Some(due_at) = contender.due_at() {
                    match before(deadline, contender.wait_for_hand_over(due_at)).await {
                        Some(Ok(Some(lease))) => return Ok(lease),
                        Some(Ok(None)) => {}
                        Some(Err(error)) => return Err(self.failed(error)),
                        None => {
                            return Err(match failing {
                                Some((_, error)) => self.failed(error),
                                None => self.deadline_error(place).await,
                            });
                        }
                    }
                }
                before(deadline, contender.ask_store(Moment::now())).await
            };
            match answer {
                Some(Ok(Some(lease))) => return Ok(lease),
                Some(Ok(None)) => failing = None,
                Some(Err(error)) => {
                    let now = Instant::now();
                    let since = failing.take().map_or(now, |(since, _)| since);
                    if now - since >= error.is_borne_for(self.options.ttl) {
                        return Err(self.failed(error));
                    }
                    failing = Some((since, error));
                }
                // The deadline came before the answer.
                None => {
                    if let Some((_, error)) = failing {
                        return Err(self.failed(error));
                    }
                    let now = Moment::now();
                    if place.was_busy_since(self.started.at) {
                        return Err(self.busy(place.holder(now.at)));
                    }
                    // No answer has said yet whether the key is held. So the call waits for the first answer,
                    // as without `wait`.
                    let answer = contender.ask_store(now).await.map_err(|error| self.failed(error))?;
                    return answer.ok_or_else(|| self.busy(place.holder(Instant::now())));
                }
            }
        }
    }

    /// The error of a call whose deadline came before it could ask the store. Asks the store who holds the
    /// key, unless this runtime knows that it is held: the store may be out of reach.
    async fn deadline_error(&self, place: &QueuePlace<'_>) -> LockError {
        if place.was_busy_since(self.started.at) || place.is_held_here() {
            return self.busy(place.holder(Instant::now()));
        }
        self.busy_error_from_store().await
    }

    /// The error of a call that has other waiters before it. Asks the store who holds the key.
    async fn busy_error_from_store(&self) -> LockError {
        match send_with_retries(|| self.keeper.shared().store.inspect(self.key)).await.0 {
            Ok(holder) => {
                // The key may be free by now, and its work done.
                let holder = holder.filter(|holder| holder.kind != HolderKind::Done);
                let remaining = holder.as_ref().and_then(|holder| holder.remaining);
                self.busy(SeenHolder { remaining, holder: holder.map(Box::new) })
            }
            Err(error) => self.failed(error),
        }
    }

    fn busy(&self, SeenHolder { remaining, mut holder }: SeenHolder) -> LockError {
        if let Some(holder) = &mut holder {
            holder.remaining = remaining;
        }
        let (key, waited) = (self.key.name().to_owned(), self.began.elapsed());
        LockError::Busy { key, waited, remaining, holder }
    }

    fn failed(&self, error: StoreError) -> LockError {
        error.for_key(self.key.name())
    }
}

/// The future's value; `None` if the deadline came first. An `async fn` would hold the future twice.
fn before<F: Future>(deadline: Option<Instant>, future: F) -> impl Future<Output = Option<F::Output>> {
    match deadline {
        Some(deadline) => Either::Left(timeout_at(deadline, future).map(Result::ok)),
        None => Either::Right(future.map(Some)),
    }
}

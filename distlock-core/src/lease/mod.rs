//! The lease as this process knows it: shared by its guard, its body and its keeper.
//!
//! - [`validity`](self::validity) is the arithmetic: how long a lease may be believed in.
//! - [`life`] says what the store may have of an owner, and when that is released. [`farewell`] is what the keeper
//!   needs for that when the caller has gone.
//! - [`report`] tells how near a lease was to being lost, and how it ended.
//! - [`schedule`] says when the keeper has something to do for a lease.
//! - [`LocalHandOver`] passes a lease to another task of this runtime.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, futures::Notified},
    time::Instant,
};

use crate::{
    clock::Moment,
    error::{LockError, LostReason},
    events::{self, HoldSpan},
    key::Key,
    options::{OnLost, Options, Release},
    seam::{self, Counted},
    store::HandOver,
    sync::Mutex,
    token::{FencingToken, OwnerToken},
};

mod farewell;
mod life;
mod report;
mod schedule;
mod validity;

pub(crate) use farewell::{Farewell, Owner, Question, Sent};
pub(crate) use life::{Action, Event, Life, Stage};
use report::Ended;
pub(crate) use report::Ending;
pub use report::LeaseHealth;
use validity::validity;

/// A granted lease.
pub(crate) struct Lease {
    pub(crate) key: Key,
    pub(crate) owner: OwnerToken,
    pub(crate) fence: Option<FencingToken>,
    pub(crate) ttl: Duration,
    pub(crate) on_lost: OnLost,
    pub(crate) release: Release,
    /// For how long the work is done after a release; `None` if that is not noted.
    pub(crate) once: Option<Duration>,
    /// See [`Life::lost_question`].
    pub(crate) lost_question: bool,
    granted: Moment,
    /// The next lease of a call for several keys, which learns of the loss of this one.
    pub(crate) above: OnceLock<Arc<Lease>>,
    at_least: Duration,
    is_handed_out: AtomicBool,
    /// See [`LeaseHealth::drift`].
    drift: Option<f64>,
    /// How long the lease may be held in all, counted from the grant.
    max_hold: Option<Duration>,
    /// Set when nothing is left to release: by a confirmed release, or when a clean-up or another task has
    /// taken over.
    pub(crate) released: AtomicBool,
    /// How many bodies run under the lease.
    bodies: AtomicU32,
    /// Notified when the last body has ended.
    empty: Notify,
    span: HoldSpan,
    /// Notified when the lease is lost.
    is_lost: Notify,
    state: Mutex<LeaseState>,
    _counted: Counted<{ seam::LEASES }>,
}

struct LeaseState {
    /// The moment before the latest confirmed acquire or renewal was sent. Set with `lasts` and `valid`.
    sent: Moment,
    /// How long the lease lasts from `sent`: the ttl, or less after a hand-over that was not renewed yet.
    lasts: Duration,
    /// How long the lease may be believed in from `sent`.
    valid: Duration,
    /// When the store's counter of a fenced lease was last told to last. Set by the grant and by
    /// [`Lease::fence_to_keep`].
    fence_kept: Instant,
    /// The least that was left of the validity when a renewal was confirmed. Each confirmation lowers it.
    least_margin: Duration,
    /// The longest pause that was seen. A poll of a body and the keeper raise it.
    longest_pause: Duration,
    /// Whether the keeper renews the lease for as long as it is held.
    renews: bool,
    /// Why the lease was lost. Set once, never cleared.
    lost: Option<LostReason>,
    /// The loss was reported, or the guard has ended. Set by `take_loss`, never cleared.
    is_loss_reported: bool,
    /// The end of the hold. Set by the first call of `end_hold`, never cleared.
    ended: Option<Ended>,
    /// How the hold ended, unless the lease was lost. Set by `set_ending` when the release has its answer.
    ending: Ending,
    /// A loss that a test has planned. Set before the lease has a guard. [`Lease::status`] takes it.
    #[cfg(feature = "testing")]
    planned_loss: Option<LostReason>,
    /// Where the keeper's schedule has the lease. Only the keeper sets and clears it.
    alarm: Option<Alarm>,
}

/// A place in the keeper's schedule. The number tells leases of one instant apart.
pub(crate) type Alarm = (Instant, u64);

/// The parts of a grant that the store answered.
pub(crate) struct Grant {
    pub(crate) owner: OwnerToken,
    pub(crate) fence: Option<FencingToken>,
    /// A moment not later than the grant.
    pub(crate) sent: Moment,
    pub(crate) lasts: Duration,
    /// See [`Life::lost_question`].
    pub(crate) lost_question: bool,
    /// See [`LeaseHealth::drift`].
    pub(crate) drift: Option<f64>,
}

impl Lease {
    /// A lease whose grant was heard of at `heard`.
    pub(crate) fn new(key: Key, options: &Options, grant: &Grant, heard: Moment) -> Self {
        let Grant { sent, lasts, .. } = *grant;
        Self {
            owner: grant.owner,
            fence: grant.fence,
            ttl: options.ttl,
            on_lost: options.on_lost,
            release: options.release,
            once: options.once,
            lost_question: grant.lost_question,
            granted: heard,
            above: OnceLock::new(),
            at_least: options.at_least,
            is_handed_out: AtomicBool::new(false),
            drift: grant.drift,
            max_hold: options.max_hold,
            released: AtomicBool::new(false),
            bodies: AtomicU32::new(0),
            empty: Notify::new(),
            span: HoldSpan::begin(&key),
            key,
            is_lost: Notify::new(),
            state: Mutex::new(LeaseState {
                sent,
                lasts,
                valid: validity(lasts),
                fence_kept: heard.at,
                least_margin: Duration::MAX,
                longest_pause: Duration::ZERO,
                renews: options.renew,
                lost: None,
                is_loss_reported: false,
                ended: None,
                ending: Ending::default(),
                #[cfg(feature = "testing")]
                planned_loss: None,
                alarm: None,
            }),
            _counted: Counted::default(),
        }
    }

    /// When the grant was heard of.
    pub(crate) fn granted_at(&self) -> Instant {
        self.granted.at
    }

    /// What is left of the validity, or why the lease was lost. A lease that was lost once stays lost.
    pub(crate) fn status(&self, now: Moment) -> Result<Duration, LostReason> {
        self.status_with_plan(&mut self.state(), now)
    }

    /// The status, after the loss that a test has planned.
    fn status_with_plan(&self, state: &mut LeaseState, now: Moment) -> Result<Duration, LostReason> {
        #[cfg(feature = "testing")]
        if let Some(reason) = state.planned_loss.take() {
            state.lost.get_or_insert(reason);
        }
        self.status_of(state, now)
    }

    /// # Errors
    /// When the lease was lost.
    pub(crate) fn check(&self) -> Result<(), LockError> {
        self.lost_or_valid(self.status(Moment::now()))
    }

    /// As [`check`](Self::check), before a poll of the body. A planned loss comes after its first poll.
    pub(crate) fn check_before_poll(&self, now: Moment) -> Result<(), LockError> {
        let status = self.status_of(&mut self.state(), now);
        self.lost_or_valid(status)
    }

    fn lost_or_valid(&self, status: Result<Duration, LostReason>) -> Result<(), LockError> {
        status.map(drop).map_err(|reason| self.lost_error(reason))
    }

    fn status_of(&self, state: &mut LeaseState, now: Moment) -> Result<Duration, LostReason> {
        if let Some(reason) = state.lost {
            return Err(reason);
        }
        let valid = state.valid.saturating_sub(now.since(state.sent));
        let hold = self.max_hold.map(|hold| hold.saturating_sub(now.since(self.granted)));
        let reason = if hold.is_some_and(|hold| hold.is_zero()) {
            LostReason::MaxHold
        } else if valid.is_zero() {
            LostReason::Expired
        } else {
            return Ok(hold.map_or(valid, |hold| hold.min(valid)));
        };
        state.lost = Some(reason);
        Err(reason)
    }

    /// Marks the lease as lost, unless it was lost before, and wakes the futures of
    /// [`until_lost`](Self::until_lost) of this lease and of those above it.
    pub(crate) fn lose(&self, reason: LostReason) {
        self.state().lost.get_or_insert(reason);
        self.wake();
    }

    fn wake(&self) {
        // A waker that panics must not end the keeper's task, which calls this.
        let _ = catch_unwind(AssertUnwindSafe(|| self.is_lost.notify_waiters()));
        if let Some(above) = self.above.get() {
            above.wake();
        }
    }

    /// Plans the loss of a lease that has no guard yet: it comes after the first poll of a body under the
    /// lease, or when its guard is first asked.
    #[cfg(feature = "testing")]
    pub(crate) fn plan_loss(&self, reason: LostReason) {
        self.state().planned_loss = Some(reason);
    }

    /// Whether a body runs under the lease.
    #[cfg(feature = "testing")]
    pub(crate) fn has_body(&self) -> bool {
        self.bodies.load(Ordering::Acquire) > 0
    }

    /// Prolongs the lease: a renewal that was sent at `sent` was confirmed. A lease that is lost stays lost.
    pub(crate) fn confirm(&self, sent: Moment, now: Moment) {
        let mut state = self.state();
        // Answers may overtake each other.
        if self.status_of(&mut state, now).is_ok() && sent.at >= state.sent.at {
            let left = state.valid.saturating_sub(now.since(state.sent));
            state.least_margin = state.least_margin.min(left);
            (state.sent, state.lasts, state.valid) = (sent, self.ttl, validity(self.ttl));
        }
    }

    pub(crate) fn lost_error(&self, reason: LostReason) -> LockError {
        LockError::Lost { key: self.key.name().to_owned(), reason }
    }

    /// Ends when the lease is [lost](Self::lose). Made before the status is read, it misses nothing.
    pub(crate) fn until_lost(&self) -> Notified<'_> {
        self.is_lost.notified()
    }

    /// Until when the key is to be kept for `at_least`; `None` if that time is over.
    pub(crate) fn keep_until(&self, now: Moment) -> Option<Instant> {
        if self.at_least.is_zero() || !self.is_handed_out.load(Ordering::Relaxed) {
            return None;
        }
        let rest = self.at_least.saturating_sub(now.since(self.granted));
        (!rest.is_zero()).then(|| now.at + rest)
    }

    /// Lets `at_least` count. Until then a key is free at once that is given back because another one is held.
    pub(crate) fn hand_out(&self) {
        self.is_handed_out.store(true, Ordering::Relaxed);
    }

    /// The instant at which the lease is lost if nothing happens.
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline_of(&self.state())
    }

    fn deadline_of(&self, state: &LeaseState) -> Instant {
        let valid_until = state.sent.at + state.valid;
        // A deadline that overflows `Instant` counts as no deadline.
        let hold_until = self.max_hold.and_then(|hold| self.granted.at.checked_add(hold));
        hold_until.map_or(valid_until, |until| until.min(valid_until))
    }

    /// The farewell of its owner.
    pub(crate) fn farewell(&self, now: Moment) -> Farewell {
        Farewell {
            key: self.key.clone(),
            owner: self.owner,
            ttl: self.ttl,
            life: Life { stage: Stage::Holds, lost_question: self.lost_question },
            sent: None,
            keep_until: self.keep_until(now),
        }
    }

    /// The rest of that once the lease was released: a question that was never answered may still take the key.
    pub(crate) fn rest_of_farewell(&self, now: Moment) -> Option<Farewell> {
        let life = Life { stage: Stage::Idle, lost_question: true };
        self.lost_question.then(|| Farewell { life, ..self.farewell(now) })
    }

    /// Reports that the release has found the key deleted or with another owner.
    pub(crate) fn report_not_owner(&self) {
        events::lost(&self.key, self.span(), LostReason::NotOwner);
    }

    /// The lease for another task of this runtime; `None` if too little of it is left, or if it must end with
    /// its holder.
    pub(crate) fn local_hand_over(&self, now: Moment) -> Option<LocalHandOver> {
        let left = self.status(now).ok()?;
        if self.lost_question || self.keep_until(now).is_some() {
            return None;
        }
        let LeaseState { sent, lasts, .. } = *self.state();
        let lease = HandOver::new(sent, lasts);
        (left > lasts / 2).then_some(LocalHandOver { owner: self.owner, lease: lease.left_at(Some(now)) })
    }

    /// A body begins to run under this lease.
    pub(crate) fn body_began(&self) {
        self.bodies.fetch_add(1, Ordering::AcqRel);
    }

    /// A body has ended that ran under this lease.
    pub(crate) fn body_ended(&self) {
        if self.bodies.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.empty.notify_waiters();
        }
    }

    /// Waits until no body runs under this lease.
    pub(crate) async fn wait_until_empty(&self) {
        loop {
            let empty = self.empty.notified();
            if self.bodies.load(Ordering::Acquire) == 0 {
                return;
            }
            empty.await;
        }
    }

    fn state(&self) -> MutexGuard<'_, LeaseState> {
        self.state.lock()
    }
}

/// A lease that its holder leaves to another task of this runtime, without a command to the store.
///
/// The owner token stays the same, so for the store nothing has changed.
pub(crate) struct LocalHandOver {
    pub(crate) owner: OwnerToken,
    pub(crate) lease: HandOver,
}

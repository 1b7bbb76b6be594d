//! The local wait queues of one manager and runtime.
//!
//! Of all local tasks that wait for a key, only one sends requests to the store: the *contender*. The others
//! wait behind it, in the order of their first polls. Different runtimes queue at the store as if they were
//! different processes, because a runtime may stall, so no runtime may depend on another's tasks.
//!
//! # How it works
//! - The contender has the *turn*, and passes it on when it leaves. Readers, and a semaphore with free
//!   permits, briefly have several contenders: see [`Admission`].
//! - Most keys are uncontended, so the first call only inserts its key into the map. The queue is allocated
//!   on first use, with that call as its only waiter and contender.
//! - [`QueueState`] holds everything that a contender needs from its predecessor and from the local holder.
//! - A queue lives as long as it has waiters. The count changes under the map's lock, so that no waiter joins
//!   a queue that is being removed.
//!
//! # Invariants
//! - `released` and `wake` each store one notification until the contender listens, so a release between the
//!   contender's attempt and its sleep is not missed. A hand-over from the store stays registered until a
//!   hint consumes it.
//! - A contender that gives up saves its [`WaitState`] in the queue, and the next contender resumes it. The
//!   last waiter to leave first removes the queue under the lock, and only then takes the saved state. By
//!   then, no other waiter can take or replace that state.
//!
//! # Hand-overs within a runtime
//!
//! While another task in the same runtime holds the key, the contender need not send a request at all, because on
//! Redis the holder's release carries that request along.
//!
//! With `fair = false`, the holder passes on the lease itself, as long as more than half of the lease remains. After
//! a limited number of such hand-overs in a row, the key is released so that other processes get a turn. A polling
//! process would rarely hit that gap, so on Redis a lease is only passed on if the store queued or registered the
//! runtime's latest contender. The first contender skips its backoff to find that out.

use std::{
    collections::hash_map::Entry,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::Instant,
};

use crate::{
    engine::{
        admission::Admission,
        lease::{Lease, Owner},
    },
    store::{Done, HandOver, NextWaiter},
    types::{
        clock::Moment,
        holder::{Holder, HolderKind},
        key::Key,
        token::OwnerToken,
    },
    util::{
        backoff::Backoff,
        sync::{AtomicUsize, Mutex},
        sys::{self, Counted, HashMap},
    },
};

/// How often a contender in the store's queue repeats its request. Each request shows the store that the
/// waiter is alive, and the interval bounds the delay after a lost notification.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1200);

/// The polling delays for when the store sends no notifications.
const POLL_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(4), Duration::from_millis(250)).with_jitter(0.5);

/// The largest fraction by which jitter shortens [`HEARTBEAT_INTERVAL`].
const HEARTBEAT_JITTER: f64 = 0.15;

/// How many waiters request a permit concurrently when that many are free. Each grant admits more. Other processes
/// see the same free permits, so this limits the requests that are wasted when they all race for them.
const MAX_ADMITTED_FOR_PERMITS: usize = 512;

/// Servers round the remaining TTL down to whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(1);

/// One runtime's wait queues, by key.
#[derive(Default)]
pub(crate) struct WaitQueues {
    queues: Mutex<HashMap<QueueKey, Option<Arc<WaitQueue>>>>,
    /// The number of entries in `queues`, changed only under its lock. While this is zero, calls and releases
    /// skip the lock, which all threads of the runtime share.
    len: AtomicUsize,
}

/// A key and its number of permits. Callers that disagree on the number use separate queues, so that nobody
/// is handed a permit outside its own range. Readers have the number 0.
type QueueKey = (Key, usize);

fn queue_key(key: &Key) -> QueueKey {
    (key.clone(), if key.is_shared() { 0 } else { key.permits() })
}

/// The local wait queue for one key.
pub(crate) struct WaitQueue {
    /// The number of waiters. Changed only under the map's lock.
    waiters: AtomicUsize,
    pub(crate) admission: Admission,
    /// Notified when this runtime has released the key.
    pub(crate) released: Notify,
    /// Notified after a local hand-over, or when the contender must send a request even though it is queued
    /// at the store.
    pub(crate) wake: Notify,
    /// Notified when the key's work may have been completed: a contender got a reply or a grant, or a local
    /// holder recorded the completion.
    pub(crate) activity: Notify,
    /// The latest completion record that was read, and when the read began. The `once` waiter that holds this
    /// mutex reads on behalf of the others.
    pub(crate) completion: AsyncMutex<Option<Box<(Done, Instant)>>>,
    pub(crate) state: Mutex<QueueState>,
    _counted: Counted<{ sys::WAIT_QUEUES }>,
}

impl Default for WaitQueue {
    /// Creates a queue whose only waiter is the key's first call.
    fn default() -> Self {
        Self {
            waiters: AtomicUsize::new(1),
            admission: Admission::default(),
            released: Notify::new(),
            wake: Notify::new(),
            activity: Notify::new(),
            completion: AsyncMutex::default(),
            state: Mutex::default(),
            _counted: Counted::default(),
        }
    }
}

/// The state shared by successive contenders and the local holder.
#[derive(Default)]
pub(crate) struct QueueState {
    /// The saved state of a contender that gave up.
    pub(crate) saved: Option<Box<WaitState>>,
    /// The store's latest busy reply, and when it arrived.
    busy: Option<(SeenHolder, Instant)>,
    /// When the next attempt is due, and the backoff after that. `None` means now. This belongs to the queue,
    /// so that waiters that time out one after another poll no more often than a single waiter.
    pub(crate) retry: Option<(Instant, Backoff)>,
    /// Whether any contender of this queue has been queued or registered at the store.
    pub(crate) was_queued: bool,
    /// Whether the store queued the contender at its latest busy reply or registration. `None` before the first of those.
    pub(crate) is_queueing: Option<bool>,
    /// Whether a local task was granted the key while others waited, and has not released it yet.
    pub(crate) held_here: bool,
    /// The contender, while a local release may pass it to the store as the next holder.
    pub(crate) next: Option<NextWaiter>,
    pub(crate) local_hand_over: LocalHandOver,
}

/// The state of local hand-overs, in which a contender with `fair = false` takes over the local holder's lease. The
/// owner token stays the same, so the store sees no change.
#[derive(Default)]
pub(crate) struct LocalHandOver {
    /// The contender's terms, while it accepts a lease.
    terms: Option<LeaseTerms>,
    /// Whether the latest contender only accepts a lease while the store is queueing. This outlives `terms`, because
    /// [`WaitQueue::awaits_contender`] reads it before the next contender has run.
    needs_queue: bool,
    /// A lease that was handed over, until the contender takes it.
    pending: Option<Box<(OwnerToken, HandOver)>>,
    /// Whether the local holder's lease came from a local hand-over.
    is_passed_on: bool,
}

impl LocalHandOver {
    /// Leaves a lease for the contender, which then accepts no other.
    fn pass_on(&mut self, owner: OwnerToken, hand_over: HandOver) {
        self.terms = None;
        self.is_passed_on = true;
        self.pending = Some(Box::new((owner, hand_over)));
    }

    /// Takes the lease that was handed over, if any.
    pub(crate) fn take(&mut self) -> Option<Box<(OwnerToken, HandOver)>> {
        self.pending.take()
    }

    /// Stops accepting leases, and returns any lease that the contender has not taken.
    pub(crate) fn withdraw(&mut self) -> Option<Box<(OwnerToken, HandOver)>> {
        self.terms = None;
        self.take()
    }
}

/// The holder of a key, as reported in a busy reply.
#[derive(Clone, Default)]
pub(crate) struct SeenHolder {
    /// The holder's remaining TTL, or `None` if it is unknown or the key has no expiry.
    pub(crate) remaining: Option<Duration>,
    /// The holder's details, if the store reports them.
    pub(crate) holder: Option<Box<Holder>>,
}

/// What a lease keeps in a local hand-over, and so must be the same for its next holder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseTerms {
    pub(crate) ttl: Duration,
    pub(crate) allows_takeover: bool,
}

impl LeaseTerms {
    fn of(lease: &Lease) -> Self {
        Self { ttl: lease.options.ttl, allows_takeover: lease.owner.allows_takeover() }
    }
}

/// The state that one contender passes to the next: its owner, and so its position in the store's wait queue.
pub(crate) struct WaitState {
    pub(crate) owner: Owner,
    pub(crate) ttl: Duration,
    pub(crate) fenced: bool,
    /// When the first contender with this state began to wait.
    pub(crate) waiting_since: Instant,
    /// When a contender that expects a notification sends a request anyway, in case the notification was
    /// lost. With `None`, the queue's [`retry`](QueueState::retry) applies.
    pub(crate) next_attempt_at: Option<Instant>,
}

impl WaitQueues {
    /// Joins the back of the key's queue. The caller must [`leave`](Self::leave) later.
    ///
    /// Returns `None` for the first call, which has the turn and needs no queue yet.
    pub(crate) fn join(&self, key: &Key) -> Option<Arc<WaitQueue>> {
        match self.queues.lock().entry(queue_key(key)) {
            Entry::Vacant(entry) => {
                entry.insert(None);
                self.len.fetch_add(1, Ordering::Release);
                None
            }
            Entry::Occupied(entry) => {
                let queue = entry.into_mut().get_or_insert_default();
                queue.waiters.fetch_add(1, Ordering::Relaxed);
                Some(Arc::clone(queue))
            }
        }
    }

    /// Removes the first call if its queue was never allocated. Returns whether the call was removed.
    pub(crate) fn leave_if_uncontended(&self, key: &Key) -> bool {
        match self.queues.lock().entry(queue_key(key)) {
            Entry::Occupied(entry) if entry.get().is_none() => {
                entry.remove();
                self.len.fetch_sub(1, Ordering::Release);
                true
            }
            _ => false,
        }
    }

    /// Leaves the key's queue. Returns the saved [`WaitState`], if any, to the last waiter to leave.
    #[must_use = "the owner must be passed to `schedule_cleanup`"]
    pub(crate) fn leave(&self, key: &Key, queue: &WaitQueue) -> Option<Box<WaitState>> {
        let mut queues = self.queues.lock();
        if queue.waiters.fetch_sub(1, Ordering::Relaxed) > 1 {
            return None;
        }
        queues.remove(&queue_key(key));
        self.len.fetch_sub(1, Ordering::Release);
        drop(queues);
        queue.state.lock().saved.take()
    }

    /// Returns the key's queue, or `None` if no local task waits for the key.
    pub(crate) fn find(&self, key: &Key) -> Option<Arc<WaitQueue>> {
        if self.len.load(Ordering::Acquire) == 0 {
            return None;
        }
        Some(Arc::clone(self.queues.lock().get_mut(&queue_key(key))?.get_or_insert_default()))
    }

    /// Wakes the key's contenders, because this runtime has just released the key. Readers and writers have one each.
    pub(crate) fn notify_released(&self, key: &Key) {
        if self.len.load(Ordering::Acquire) == 0 {
            return;
        }
        for key in [&key.clone().with_shared(!key.is_shared()), key] {
            if let Some(queue) = self.find(key) {
                queue.released.notify_one();
            }
        }
    }

    /// Wakes every contender, because the manager now rejects waiting calls. The other waiters fail when
    /// their turn comes.
    pub(crate) fn wake_all(&self) {
        for queue in self.queues.lock().values_mut() {
            queue.get_or_insert_default().wake.notify_one();
        }
    }
}

impl WaitQueue {
    /// Returns the number of waiters, including contenders. This is 0 if the last one has left since the queue was
    /// found.
    pub(crate) fn waiters(&self) -> usize {
        self.waiters.load(Ordering::Relaxed)
    }

    /// Whether a contender's attempt has failed, so that it is now waiting for a hand-over or for its next
    /// poll.
    pub(crate) fn has_refused_contender(&self) -> bool {
        self.admission.contenders() > 0 && self.state.lock().retry.is_some()
    }

    /// Whether the store queues waiters for this key, or a contender has to find that out, and the waiter behind the
    /// local holder has not registered for the hand-over yet.
    pub(crate) fn awaits_contender(&self) -> bool {
        let state = self.state.lock();
        let must_find_out = state.local_hand_over.needs_queue && state.is_queueing.is_none();
        (state.was_queued || must_find_out) && state.held_here && state.next.is_none()
    }

    /// Takes the waiter that the release about to be sent should hand the key to.
    ///
    /// After a local hand-over, the next contender inherits an owner that may only be registered, and then relies
    /// on this release to send its request. If that contender has not run yet, it is woken to send its own.
    pub(crate) fn take_next(&self) -> Option<NextWaiter> {
        let mut state = self.state.lock();
        state.held_here = false;
        let was_passed_on = std::mem::take(&mut state.local_hand_over.is_passed_on);
        // Without a queue in the store, a contender listens to `released`, and an earlier request would be wasted.
        if was_passed_on && state.was_queued && state.next.is_none() {
            self.wake.notify_one();
        }
        state.next.take()
    }

    /// Whether the contender would take this lease over unchanged.
    pub(crate) fn accepts_local_hand_over(&self, lease: &Lease) -> bool {
        self.state.lock().accepts(lease)
    }

    /// Hands a lease to the local contender without contacting the store.
    ///
    /// Returns false if no contender accepts this lease unchanged, or if waiters in other processes must get
    /// a turn first.
    pub(crate) fn hand_over_locally(&self, lease: &Lease, now: Moment) -> bool {
        let mut state = self.state.lock();
        if !state.accepts(lease) {
            return false;
        }
        let Some(hand_over) = lease.local_hand_over(now) else { return false };
        state.local_hand_over.pass_on(lease.owner, hand_over);
        self.wake.notify_one();
        true
    }

    /// Makes the contender send its own request, because the local lease is ending without a hand-over:
    /// another runtime releases it, or it is kept for `at_least`.
    pub(crate) fn cancel_hand_over(&self) {
        if std::mem::replace(&mut self.state.lock().held_here, false) {
            self.wake.notify_one();
        }
    }

    /// Records that the contender was granted the key, so that the waiters behind it wait for its release.
    /// For a reader, `cutoff` is passed to [`Admission::admit_readers`].
    pub(crate) fn on_granted(&self, lease: &Lease, cutoff: Option<Instant>) {
        let is_alone = self.waiters() == 1;
        if is_alone {
            return;
        }
        self.activity.notify_one();
        let mut state = self.state.lock();
        // A semaphore or a reader does not count as held here, because the next waiter may get the key too.
        state.held_here = lease.key.is_exclusive();
        state.next = None;
        state.retry = None;
        // If the store does queue waiters, schedule no retry, so that the next contender gets in line
        // immediately while this runtime holds the key.
        if state.held_here && !state.was_queued {
            state.schedule_retry(lease.granted.at);
        }
        drop(state);
        if lease.key.is_shared() {
            self.admission.admit_readers(cutoff);
        } else if let Some(free_permits) = lease.free_permits {
            self.admission.admit_for(MAX_ADMITTED_FOR_PERMITS.min(free_permits.into()));
        }
    }
}

impl QueueState {
    /// Whether the contender would take this lease over unchanged, and may do so.
    fn accepts(&self, lease: &Lease) -> bool {
        self.local_hand_over.terms == Some(LeaseTerms::of(lease))
            && (!self.local_hand_over.needs_queue || self.is_queueing == Some(true))
    }

    /// Records whether a new contender accepts a local hand-over, and on which `terms`.
    pub(crate) fn set_local_hand_over(&mut self, terms: Option<LeaseTerms>, needs_queue: bool) {
        self.local_hand_over.terms = terms;
        self.local_hand_over.needs_queue = terms.is_some() && needs_queue;
        // Only a request shows whether the store queues waiters. Behind short holds, the backoff would never elapse.
        if self.local_hand_over.needs_queue && self.is_queueing.is_none() && self.held_here {
            self.retry = None;
        }
    }

    /// Schedules the attempt that follows the one made at `attempted_at`, for whichever waiter is the
    /// contender by then.
    pub(crate) fn schedule_retry(&mut self, attempted_at: Instant) {
        let (at, delays) = self.retry.get_or_insert((attempted_at, POLL_BACKOFF));
        *at = attempted_at + delays.next_delay();
    }

    /// Records a busy reply, and brings the next attempt forward if the holder's lease expires before it.
    pub(crate) fn record_holder(&mut self, seen: SeenHolder, now: Instant) {
        self.busy = Some((seen, now));
        self.retry = self.retry.take().map(|(at, delays)| (self.cap_at_expiry(at), delays));
    }

    /// Records that the contender is in the store's queue, or is registered for a hand-over.
    ///
    /// Returns when to send another request even without a notification. Notifications can be lost, and other
    /// lock libraries send none.
    pub(crate) fn on_queued(&mut self, now: Instant) -> Instant {
        self.was_queued = true;
        self.is_queueing = Some(true);
        self.cap_at_expiry(now + HEARTBEAT_INTERVAL.mul_f64(1.0 - HEARTBEAT_JITTER * sys::fraction()))
    }

    /// Whether a busy reply has arrived since `instant`.
    pub(crate) fn was_busy_since(&self, instant: Instant) -> bool {
        self.busy.as_ref().is_some_and(|(_, at)| *at >= instant)
    }

    /// Whether a local task holds the key, or a busy reply has arrived since `instant`.
    pub(crate) fn was_held_since(&self, instant: Instant) -> bool {
        self.held_here || self.was_busy_since(instant)
    }

    /// Whether readers held the key at the latest busy reply.
    pub(crate) fn is_held_by_readers(&self) -> bool {
        let holder = self.busy.as_ref().and_then(|(seen, _)| seen.holder.as_ref());
        holder.is_some_and(|holder| holder.kind == HolderKind::Shared)
    }

    /// Returns the holder from the latest busy reply, with its remaining TTL as of now.
    pub(crate) fn holder(&self) -> SeenHolder {
        let remaining = self.held_until().map(|until| until - Instant::now());
        SeenHolder { remaining, holder: self.busy.as_ref().and_then(|(seen, _)| seen.holder.clone()) }
    }

    /// Returns when the holder's lease expires, according to the latest busy reply.
    fn held_until(&self) -> Option<Instant> {
        let (seen, at) = self.busy.as_ref()?;
        at.checked_add(seen.remaining?)
    }

    /// Returns `instant`, or the time just after the holder's lease expires if that is earlier.
    fn cap_at_expiry(&self, instant: Instant) -> Instant {
        let expired = self.held_until().and_then(|until| until.checked_add(ROUNDING));
        expired.map_or(instant, |expired| instant.min(expired))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn wait_state() -> WaitState {
        let (owner, ttl) = (Owner::new(OwnerToken::random()), Duration::from_secs(1));
        WaitState { owner, ttl, fenced: false, waiting_since: Instant::now(), next_attempt_at: None }
    }

    #[test]
    fn the_last_waiter_to_leave_gets_the_contenders_saved_state() {
        let (queues, key) = (WaitQueues::default(), Key::new("lock", "k").unwrap());
        assert!(queues.join(&key).is_none());
        let (contender, waiter) = (queues.find(&key).unwrap(), queues.join(&key).unwrap());
        contender.state.lock().saved = Some(Box::new(wait_state()));
        assert!(queues.leave(&key, &contender).is_none(), "another waiter may go on with it");
        assert!(queues.find(&key).is_some());
        assert!(queues.leave(&key, &waiter).is_some());
        assert!(queues.find(&key).is_none());
        assert!(queues.join(&key).is_none());
        let newcomer = queues.find(&key).unwrap();
        assert!(queues.leave(&key, &newcomer).is_none(), "a newcomer has a queue of its own");
    }

    #[test]
    fn a_release_wakes_both_the_readers_and_the_writers() {
        let writer = Key::new("lock", "k").unwrap();
        let keys = [writer.clone().with_shared(true), writer];
        let queues = WaitQueues::default();
        assert!(keys.iter().all(|key| queues.join(key).is_none()));
        for released in &keys {
            queues.notify_released(released);
            for key in &keys {
                assert!(queues.find(key).unwrap().released.notified().now_or_never().is_some());
            }
        }
    }

    #[test]
    fn the_first_call_has_a_queue_only_when_somebody_needs_it() {
        let (queues, key) = (WaitQueues::default(), Key::new("lock", "k").unwrap());
        assert!(queues.join(&key).is_none() && queues.leave_if_uncontended(&key));
        let needs: [fn(&WaitQueues, &Key); 3] = [
            WaitQueues::notify_released,
            |queues, _| queues.wake_all(),
            |queues, key| drop(queues.join(key)),
        ];
        for need in needs {
            assert!(queues.join(&key).is_none());
            need(&queues, &key);
            assert!(!queues.leave_if_uncontended(&key));
            assert!(queues.leave(&key, &queues.find(&key).unwrap()).is_none());
        }
    }
}

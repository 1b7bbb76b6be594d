//! Decides which of a runtime's waiters for one key may send requests to the store.
//!
//! A waiter with a turn is a *contender*. There is normally one, and the others wait in FIFO order. When a
//! semaphore reports free permits, that many waiters get a turn and acquire concurrently. A contender that
//! finds the semaphore full steps back to its old position unless it is the oldest waiter, so a full
//! semaphore has one contender however many calls wait. tokio's `Semaphore` and `Notify` would put such a
//! waiter at the back. Readers take turns in the same way: see [`Admission::admit_readers`].

use std::{
    collections::BTreeMap,
    future::poll_fn,
    task::{Poll, Waker},
};

use tokio::time::Instant;

use crate::util::sync::Mutex;

/// How many waiting readers send their requests concurrently once one of them has the key. Each grant admits more.
const MAX_READERS_ADMITTED: usize = 512;

/// A waiter's position in the order of arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(u64);

impl Position {
    /// The position of the call that created the queue. That call starts with the turn.
    pub(crate) const FIRST: Self = Self(0);
}

/// Admits the waiters of one queue as contenders, oldest first.
pub(crate) struct Admission(Mutex<State>);

struct State {
    contenders: usize,
    /// The waiters without a turn. Removing a position from this map gives its waiter a turn.
    waiting: BTreeMap<Position, Waiting>,
    latest: Position,
    /// How many readers get a turn if the store does not report which of them are ahead of the next writer.
    reader_window: usize,
}

struct Waiting {
    since: Instant,
    waker: Option<Waker>,
}

impl Default for Admission {
    fn default() -> Self {
        Self(Mutex::new(State {
            contenders: 1,
            waiting: BTreeMap::new(),
            latest: Position::FIRST,
            reader_window: MAX_READERS_ADMITTED,
        }))
    }
}

impl Admission {
    /// Adds a waiter that arrived at `since` at the back. The caller must [`leave`](Self::leave) later.
    pub(crate) fn join(&self, since: Instant) -> Position {
        let mut state = self.0.lock();
        let position = Position(state.latest.0 + 1);
        state.latest = position;
        if state.contenders == 0 {
            state.contenders = 1;
        } else {
            state.waiting.insert(position, Waiting { since, waker: None });
        }
        position
    }

    /// Waits until the waiter has a turn.
    pub(crate) fn wait(&self, position: Position) -> impl Future<Output = ()> {
        poll_fn(move |cx| match self.0.lock().waiting.get_mut(&position) {
            Some(waiting) => {
                waiting.waker = Some(cx.waker().clone());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
    }

    /// Removes a waiter, and passes its turn on if it had the last one.
    pub(crate) fn leave(&self, position: Position) {
        self.update(None, |state| {
            if state.waiting.remove(&position).is_none() {
                state.contenders -= 1;
            }
            1
        });
    }

    /// Whether a contender that cannot acquire now has to [step back](Self::step_back).
    pub(crate) fn must_step_back(&self, position: Position) -> bool {
        let state = self.0.lock();
        state.contenders > 1 || state.waiting.first_key_value().is_some_and(|(oldest, _)| *oldest < position)
    }

    /// Ends a contender's turn, and returns it to its old position.
    pub(crate) fn step_back(&self, position: Position, since: Instant) {
        self.update(None, |state| {
            state.contenders -= 1;
            state.waiting.insert(position, Waiting { since, waker: None });
            state.reader_window = 0;
            1
        });
    }

    /// Gives out turns until there is a contender for each free permit, in addition to the caller.
    pub(crate) fn admit_for(&self, free_permits: usize) {
        self.update(None, |_| free_permits + 1);
    }

    /// Gives turns to more readers, because the caller has been granted the key as a reader.
    ///
    /// A turn is wasted on a reader that is behind a writer. With a `cutoff`, only the readers that arrived by then get
    /// one. Otherwise all readers do at first, which is best if writers are rare. Once a reader has had to step back, the
    /// number restarts from one and doubles with each round trip. So the wasted turns stay proportional to the grants,
    /// however long the backlog is.
    pub(crate) fn admit_readers(&self, cutoff: Option<Instant>) {
        self.update(cutoff, |state| {
            state.reader_window = MAX_READERS_ADMITTED.min(state.reader_window + 1);
            1 + if cutoff.is_some() { MAX_READERS_ADMITTED } else { state.reader_window }
        });
    }

    pub(crate) fn contenders(&self) -> usize {
        self.0.lock().contenders
    }

    pub(crate) fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Applies a change, then gives the oldest waiters turns until there are as many contenders as `change` returns.
    /// Stops at a waiter that arrived after `cutoff`.
    fn update(&self, cutoff: Option<Instant>, change: impl FnOnce(&mut State) -> usize) {
        let mut state = self.0.lock();
        let contenders = change(&mut state);
        while state.contenders < contenders
            && let Some(oldest) = state.waiting.first_entry()
            && cutoff.is_none_or(|cutoff| oldest.get().since <= cutoff)
        {
            let waker = oldest.remove().waker;
            state.contenders += 1;
            // A waker can run any code, so it is called outside the lock.
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
            state = self.0.lock();
        }
    }
}

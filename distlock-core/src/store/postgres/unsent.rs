//! The acquires that wait in the backlog, and can still be withdrawn if their callers leave.
//!
//! Sending such an acquire would cost two operations, because it has to be released too.

use std::sync::{Arc, Weak, atomic::Ordering::Relaxed};

use crate::{
    store::cache::SweptMap,
    types::token::OwnerToken,
    util::sync::{AtomicU8, Mutex},
};

/// Each owner's latest acquire.
///
/// An acquire's future does not remove its entry, because a forked child may drop that future while the mutex is locked.
#[derive(Default)]
pub(super) struct Unsent {
    acquires: Mutex<SweptMap<OwnerToken, Weak<AtomicU8>>>,
}

/// Whether an acquire is sent or withdrawn. The worker and the caller race to decide that, and the first decision stands.
///
/// The decision guards no other memory, so relaxed ordering is enough.
#[derive(Clone)]
pub(super) struct Fate(Arc<AtomicU8>);

const UNDECIDED: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

impl Unsent {
    /// Adds an acquire that is about to be submitted.
    pub(super) fn add(&self, owner: OwnerToken) -> Fate {
        let decision = Arc::new(AtomicU8::new(UNDECIDED));
        self.acquires.lock().insert(owner, Arc::downgrade(&decision), |other| other.strong_count() == 0);
        Fate(decision)
    }

    /// Withdraws the owner's latest acquire. Returns `false` if it may have been sent, or has failed.
    pub(super) fn withdraw(&self, owner: &OwnerToken) -> bool {
        let decision = self.acquires.lock().values.remove(owner).and_then(|decision| decision.upgrade());
        decision
            .is_some_and(|decision| decision.compare_exchange(UNDECIDED, WITHDRAWN, Relaxed, Relaxed).is_ok())
    }
}

impl Fate {
    /// Returns whether the acquire may be sent. If so, it can no longer be withdrawn.
    pub(super) fn claim(&self) -> bool {
        self.0.compare_exchange(UNDECIDED, SENT, Relaxed, Relaxed) != Err(WITHDRAWN)
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.0.load(Relaxed) == WITHDRAWN
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, thread};

    use super::*;

    #[test]
    fn an_acquire_is_either_sent_or_withdrawn() {
        let (unsent, start) = (Unsent::default(), Barrier::new(2));
        for _ in 0..100 {
            let owners: Vec<_> = (0..100).map(|_| OwnerToken::random()).collect();
            let fates: Vec<_> = owners.iter().map(|owner| unsent.add(*owner)).collect();
            // The threads start at opposite ends, so that they meet.
            let (sent, kept) = thread::scope(|scope| {
                let worker = scope.spawn(|| {
                    start.wait();
                    fates.iter().rev().map(Fate::claim).collect::<Vec<_>>()
                });
                start.wait();
                let kept: Vec<_> = owners.iter().map(|owner| !unsent.withdraw(owner)).collect();
                (worker.join().unwrap(), kept)
            });
            assert!(sent.into_iter().rev().eq(kept));
        }
    }

    #[test]
    fn only_the_latest_acquire_of_an_owner_is_withdrawn() {
        let (unsent, owner) = (Unsent::default(), OwnerToken::random());
        let first = unsent.add(owner);
        assert!(first.claim() && !unsent.withdraw(&owner));
        let second = unsent.add(owner);
        assert!(unsent.withdraw(&owner) && !second.claim());
        // The server can postpone an operation, which is then claimed again.
        assert!(first.claim());
    }

    #[test]
    fn finished_acquires_are_removed() {
        let unsent = Unsent::default();
        (0..10_000).for_each(|_| drop(unsent.add(OwnerToken::random())));
        assert!(unsent.acquires.lock().values.len() < 100);
    }
}

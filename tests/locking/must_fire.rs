//! Fails a test whose planned fault never fires, because such a test proves nothing.

use std::{
    panic::Location,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

/// Panics on drop unless its [`Trigger`] has fired.
///
/// The test has to own this value. A store may be dropped on another thread, or never, and its panic would go unnoticed.
#[must_use = "keep this until the end of the test"]
pub(crate) struct MustFire {
    trigger: Trigger,
    planned_at: &'static Location<'static>,
}

#[derive(Clone, Default)]
pub(crate) struct Trigger(Arc<AtomicBool>);

impl MustFire {
    #[track_caller]
    pub(crate) fn new() -> (Self, Trigger) {
        let trigger = Trigger::default();
        (Self { trigger: trigger.clone(), planned_at: Location::caller() }, trigger)
    }
}

impl Trigger {
    pub(crate) fn fire(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Drop for MustFire {
    fn drop(&mut self) {
        let has_fired = self.trigger.0.load(Ordering::Relaxed);
        assert!(has_fired || thread::panicking(), "a fault planned at {} never fired", self.planned_at);
    }
}

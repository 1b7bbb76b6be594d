//! Counts the leases that one call loses. A call with `once` can lose several before it returns, and only distlock's log
//! events show that.

use std::{
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use tracing::{Event, Level, Metadata, Subscriber, field::Field, instrument::WithSubscriber, span};

#[derive(Clone, Default)]
pub(super) struct Losses(Arc<AtomicU32>);

impl Losses {
    /// Counts the leases that `call` acquires and loses, even if another thread detects the loss.
    pub(super) async fn watch<F: Future>(&self, call: F) -> F::Output {
        call.with_subscriber(self.clone()).await
    }

    pub(super) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Subscriber for Losses {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" && format!("{value:?}") == "lock lost" {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

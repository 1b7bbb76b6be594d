//! A subscriber that panics costs no lock, nor does a waker: a log whose output is closed may panic at each
//! event.

use std::{
    future::Future,
    pin::pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll, Wake},
};

use tokio::{runtime::Builder, time::sleep};
use tracing::{Dispatch, Event, Metadata, Subscriber, span, subscriber::set_default};

use super::{
    SOON,
    observed::UNAVAILABLE,
    panics::{SECOND, is_free, manager},
};
use crate::staged_store::Request;

/// Panics at each event of distlock.
struct Panics;

impl Subscriber for Panics {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "distlock"
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        panic!("at {}, as the test wants", event.metadata().name());
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// With one subscriber, `tracing` would ask the thread that first comes to an event whether its subscriber
/// wants that event, and keep the answer for all threads.
static OTHERS: LazyLock<[Dispatch; 2]> = LazyLock::new(|| [Dispatch::new(Panics), Dispatch::new(Panics)]);

#[test]
fn a_subscriber_that_panics_costs_no_lock() {
    LazyLock::force(&OTHERS);
    let _default = set_default(Panics);
    Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(async {
        let (store, locks) = manager();
        let guard = locks.lock("k").acquire().await.unwrap();
        let waiter = tokio::spawn(locks.lock("k").wait(SECOND * 60).acquire());
        // Renewals fail for less than the lease lasts, which is an event each.
        store.always(Request::Renew, UNAVAILABLE);
        sleep(SECOND * 2).await;
        store.recover();
        sleep(SECOND * 20).await;
        guard.release().await.unwrap();
        waiter.await.unwrap().unwrap().release().await.unwrap();
        let lost = locks.lock("k").renew(false).acquire().await.unwrap();
        assert_eq!(lost.lost().await, distlock::LostReason::Expired);
        drop(lost);
        is_free(&locks, SOON).await;
    });
}

/// Of an executor that is not tokio's.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("as the test wants");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waker_that_panics_costs_no_other_lock() {
    let (_, locks) = manager();
    let other = locks.lock("other").acquire().await.unwrap();
    let guard = locks.lock("k").renew(false).acquire().await.unwrap();
    let waker = Arc::new(PanickingWaker).into();
    let mut lost = pin!(guard.lost());
    assert_eq!(lost.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Pending);
    sleep(SECOND * 20).await;
    assert!(other.is_held(), "the keeper renews it");
}

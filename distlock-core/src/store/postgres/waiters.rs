//! This process's owners that are in a wait queue on the server.
//!
//! The server never grants the key to a waiter by itself. A release only notifies the first waiter, which then
//! sends another acquire.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::{
    store::{Hint, HintFuture},
    types::token::OwnerToken,
    util::{sync::Mutex, sys::HashMap},
};

#[derive(Default)]
pub(super) struct Waiters(Mutex<HashMap<OwnerToken, Waiter>>);

#[derive(Default)]
struct Waiter {
    /// Stores one notification, so none is lost between a reply and the waiter's sleep.
    wake: Arc<Notify>,
    /// When to poll, if the server will send no notification.
    poll_at: Option<Instant>,
    is_queued: bool,
}

impl Waiters {
    /// Adds an owner, and returns whether it is already queued. Call this before sending its request, because a
    /// notification can overtake the reply.
    pub(super) fn register(&self, owner: OwnerToken) -> bool {
        self.0.lock().entry(owner).or_default().is_queued
    }

    pub(super) fn on_queued(&self, owner: &OwnerToken, poll_after: Option<Duration>) {
        if let Some(waiter) = self.0.lock().get_mut(owner) {
            waiter.is_queued = true;
            waiter.poll_at = poll_after.map(|delay| Instant::now() + delay);
        }
    }

    /// Handles a failed request. An owner that was queued before stays registered until it is released.
    pub(super) fn on_failed(&self, owner: &OwnerToken) {
        let mut waiters = self.0.lock();
        match waiters.get_mut(owner) {
            // The manager's backoff decides when to retry.
            Some(waiter) if waiter.is_queued => waiter.poll_at = None,
            _ => drop(waiters.remove(owner)),
        }
    }

    pub(super) fn remove(&self, owner: &OwnerToken) {
        self.0.lock().remove(owner);
    }

    pub(super) fn is_queued(&self, owner: &OwnerToken) -> bool {
        self.0.lock().get(owner).is_some_and(|waiter| waiter.is_queued)
    }

    /// Wakes the waiter with this stored owner token, if it is in this process.
    pub(super) fn wake(&self, owner: &str) {
        let Some(owner) = OwnerToken::parse(owner) else { return };
        let wake = self.0.lock().get(&owner).map(|waiter| Arc::clone(&waiter.wake));
        if let Some(wake) = wake {
            wake.notify_one();
        }
    }

    /// Wakes every waiter, because notifications may have been lost. Their requests open a new connection.
    pub(super) fn wake_all(&self) {
        let all: Vec<_> = self.0.lock().values().map(|waiter| Arc::clone(&waiter.wake)).collect();
        for wake in all {
            wake.notify_one();
        }
    }

    pub(super) fn hint(&self, owner: &OwnerToken) -> HintFuture {
        let waiter = self.0.lock().get(owner).map(|waiter| (Arc::clone(&waiter.wake), waiter.poll_at));
        Box::pin(async move {
            let Some((wake, poll_at)) = waiter else { return pending().await };
            tokio::select! {
                () = wake.notified() => {}
                Some(()) = OptionFuture::from(poll_at.map(sleep_until)) => {}
            }
            Hint::MayBeFree
        })
    }
}

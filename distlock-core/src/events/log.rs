//! The events, one function each. `docs/monitoring.md` has the table of them.
//!
//! Durations are in seconds. A key is given as the caller wrote it, and no owner token and no password ever. An
//! error is given by its `Debug`, which has its sources too.

use std::{fmt::Display, time::Duration};

use tokio::time::Instant;

use super::{
    metrics, quietly,
    spans::{AcquireSpan, HoldSpan, TARGET, is_heard},
};
use crate::{
    error::{LockError, LostReason, StoreError, StoreErrorKind},
    key::Key,
    options::Wait,
};

/// An event of this crate, about a key if one is named first. A subscriber that panics costs no lock.
macro_rules! event {
    ($level:ident, of: $key:expr, $($rest:tt)+) => {
        event!($level, key = $key.name(), template = $key.template(), $($rest)+)
    };
    ($level:ident, $($rest:tt)+) => {
        quietly(|| tracing::$level!(target: TARGET, $($rest)+))
    };
}

#[cold]
pub(super) fn granted(key: &Key, waited: Duration) {
    metrics::acquired(key.template(), waited);
    let (key, template, waited) = (key.name(), key.template(), waited.as_secs_f64());
    event!(debug, key, template, waited, "lock granted");
}

pub(super) fn busy(error: &LockError, template: &'static str, waited: Duration) {
    metrics::busy(template);
    let (key, waited) = (error.key(), waited.as_secs_f64());
    event!(debug, key, template, waited, "lock busy");
}

pub(super) fn not_acquired(error: &LockError, template: &'static str, waited: Duration) {
    let (key, waited) = (error.key(), waited.as_secs_f64());
    event!(debug, key, template, waited, ?error, "lock not acquired");
}

/// The namespace has a character at an end that was probably pasted along.
pub(crate) fn namespace_pasted(namespace: &str) {
    event!(
        warn,
        ?namespace,
        "the namespace begins or ends with white space or a quote: programs without it lock other keys"
    );
}

/// Only a change of the program or of the set-up helps.
pub(crate) fn used_wrongly(error: &LockError) {
    event!(error, key = error.key(), ?error, "a lock is used or configured in a wrong way");
}

/// A response of a web framework says that the service is at fault.
#[cfg(any(feature = "axum", feature = "actix-web", feature = "tonic"))]
pub(crate) fn request_failed(error: &LockError) {
    event!(
        error,
        key = error.key(),
        ?error,
        "a request failed at a lock that is used or configured in a wrong way"
    );
}

/// `on_busy` answers for a function, because another holder has the key, or its work is done.
pub fn function_skipped(error: &LockError, template: &'static str) {
    let key = error.key();
    if let LockError::AlreadyDone { .. } = error {
        event!(info, key, template, "call skipped: its work is done");
    } else {
        event!(info, key, template, "call skipped: the lock is busy");
    }
}

/// `on_error = log` answers for a function.
pub fn function_not_run(error: &LockError) {
    event!(error, key = error.key(), ?error, "a locked function did not run to its end");
}

/// A body that was to run to its end was stopped: a fault of this library.
pub fn function_stopped(error: &LockError) {
    event!(error, key = error.key(), ?error, "a body with `on_lost = finish` was stopped");
}

/// The result of a function with `replay` was not kept. Later calls learn only that the work is done.
pub fn result_not_kept(key: &str, template: &'static str, reason: &dyn Display) {
    event!(warn, key, template, %reason, "the result of this call was not kept, only that its work is done");
}

/// A call was granted a key whose work is done, and gives it back.
pub(crate) fn already_done(key: &Key) {
    metrics::count("distlock_already_done_total", key.template(), None);
    event!(debug, of: key, "the work is done already");
}

/// The store has not confirmed that the work of a key is done.
pub(crate) fn not_marked(key: &Key, error: &LockError) {
    metrics::count("distlock_not_marked_total", key.template(), None);
    event!(warn, of: key, ?error, "the work is done, which the store has not noted: it may be done again");
}

/// A waiter has the key from a holder of this process, whose release began `took` ago.
pub(crate) fn handed_over(key: &Key, took: Option<Duration>) {
    if let Some(took) = took {
        metrics::handed_over(key.template(), took);
    }
    let (key, template, took) = (key.name(), key.template(), took.map(|took| took.as_secs_f64()));
    event!(debug, key, template, took, "lock handed over");
}

/// How a lease was held.
pub(crate) struct Hold {
    pub(crate) outcome: &'static str,
    pub(crate) held: Duration,
    /// The least that was left of the validity.
    pub(crate) margin: Duration,
    pub(crate) longest_pause: Duration,
    pub(crate) drift: Option<f64>,
}

/// A guard has ended.
#[cold]
pub(crate) fn released(key: &Key, span: &HoldSpan, hold: &Hold) {
    let Hold { outcome, held, margin, longest_pause, drift } = *hold;
    metrics::released(key.template(), held, margin);
    span.end(outcome, held, margin);
    let (key, template) = (key.name(), key.template());
    let (held, margin, longest_pause) =
        (held.as_secs_f64(), margin.as_secs_f64(), longest_pause.as_secs_f64());
    span.in_scope(|| {
        tracing::debug!(target: TARGET, key, template, outcome, held, margin, longest_pause, drift, "lock released");
    });
}

#[cold]
pub(crate) fn lost(key: &Key, span: &HoldSpan, reason: LostReason) {
    metrics::lost(key.template(), reason);
    let (key, template) = (key.name(), key.template());
    span.in_scope(|| tracing::warn!(target: TARGET, key, template, %reason, "lock lost"));
}

/// This process has broken the lock of the owner with this label.
pub(crate) fn broken(key: &Key, holder: &str) {
    event!(warn, key = key.name(), holder, "lock broken: its holder is not told yet");
}

/// A renewal was confirmed.
pub(crate) fn renewed(key: &Key) {
    metrics::renewed(key.template());
}

/// A command to the store has failed. It is counted only: what comes of it is reported.
pub(crate) fn store_failed(key: &Key, error: &StoreError) {
    metrics::store_error(key.template(), error.kind());
}

pub(crate) fn renewal_failed(key: &Key, span: &HoldSpan, error: &StoreError) {
    store_failed(key, error);
    let (key, template) = (key.name(), key.template());
    span.in_scope(|| {
        tracing::debug!(target: TARGET, key, template, ?error, "renewal failed, trying again");
    });
}

pub(crate) fn fence_not_kept(key: &Key, error: &StoreError) {
    event!(debug, of: key, ?error, "the fencing counter was not told to last");
}

pub(crate) fn release_failed(key: &Key, error: &LockError) {
    event!(warn, of: key, ?error, "release failed, trying again");
}

/// A lease is left to its ttl.
pub(crate) fn release_given_up(key: &Key, cause: &dyn Display) {
    metrics::release_failed(key.template());
    event!(warn, of: key, %cause, "lock not released: it ends with its ttl");
}

/// An acquire whose outcome is unknown is left to its ttl.
pub(crate) fn acquire_left_to_ttl(key: &Key, cause: &dyn Display) {
    event!(debug, of: key, %cause, "an acquire without an answer is left to its ttl");
}

#[cfg(feature = "redis")]
pub(super) fn server_down(server: &str, error: &StoreError) {
    event!(warn, server, ?error, "the server does not answer");
}

#[cfg(feature = "redis")]
pub(super) fn server_up(server: &str) {
    event!(info, server, "the server answers again");
}

#[cfg(feature = "redis")]
pub(crate) fn server_weak(server: &str, finding: &str) {
    event!(warn, server, finding, "the server weakens a promise");
}

pub(crate) fn node_down(node: &str, error: &StoreError) {
    event!(warn, node, ?error, "a node of the quorum does not answer; skipping it");
}

pub(crate) fn node_up(node: &str) {
    event!(info, node, "the node of the quorum answers again");
}

pub(crate) fn lease_healed(key: &Key, node: &str) {
    event!(debug, of: key, node,  "lease healed");
}

pub(crate) fn lease_not_healed(key: &Key, node: &str, error: &StoreError) {
    event!(debug, of: key, node,  ?error, "lease not healed");
}

/// The server refuses a command of a key's wait queue.
#[cfg(feature = "redis")]
pub(crate) fn queue_refused(key: &Key, error: &StoreError) {
    event!(warn, of: key, ?error, "the server refuses a wait queue: waiters poll");
}

#[cfg(feature = "redis")]
pub(crate) fn queues_back() {
    event!(info, "the server has wait queues again");
}

/// Another library takes the key, too, or an older version of this one.
#[cfg(feature = "redis")]
pub(crate) fn queue_of_others(key: &Key) {
    event!(info, of: key, "another library or version takes this key, too: waiters poll");
}

/// The report of one acquire.
pub(crate) struct AcquireReport(AcquireSpan);

impl AcquireReport {
    #[inline]
    pub(crate) fn begin(key: &str, template: &'static str, wait: Wait) -> Self {
        Self(AcquireSpan::begin(key, template, wait))
    }

    /// The key was granted to a call that began at `started`.
    #[inline]
    pub(crate) fn granted(&self, key: &Key, hold: &HoldSpan, started: Instant) {
        if is_heard() {
            let waited = started.elapsed();
            hold.waited(waited);
            self.0.end("granted", || granted(key, waited));
        }
    }

    /// The call, which began at `started`, ends without the key.
    #[cold]
    pub(crate) fn refused(&self, error: &LockError, template: &'static str, started: Instant) {
        match error {
            LockError::Busy { .. } => self.0.end("busy", || busy(error, template, started.elapsed())),
            LockError::AlreadyDone { .. } => self.0.end("done", || {}),
            LockError::Store { source, .. } if !is_wrong_set_up(source.kind()) => {
                self.0.end("failed", || not_acquired(error, template, started.elapsed()));
            }
            _ => self.0.end("failed", || used_wrongly(error)),
        }
    }
}

/// Whether only a change of the program or of the server's set-up helps.
fn is_wrong_set_up(kind: StoreErrorKind) -> bool {
    matches!(kind, StoreErrorKind::Refused | StoreErrorKind::Unfit | StoreErrorKind::WrongType)
}

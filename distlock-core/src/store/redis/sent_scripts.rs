//! Tracks which scripts have been sent on a connection, so that a burst of calls sends each source once.
//!
//! The first call of a script on each connection uses `EVAL`. Later calls use `EVALSHA` without waiting for that
//! reply, so a burst sends the source once and keeps its order. After `SCRIPT FLUSH`, the first call that gets
//! `NOSCRIPT` sends the source again.

use std::sync::atomic::Ordering;

use super::script::Script;
use crate::util::sync::AtomicU32;

/// How often the source of each script has been sent on a connection. The count restarts after an `EVAL` has failed.
#[derive(Default)]
pub(super) struct SentScripts([AtomicU32; Script::COUNT]);

impl SentScripts {
    /// Returns 0 if the server may not have the script. A change shows that another call has sent the source.
    pub(super) fn count(&self, script: Script) -> u32 {
        self.0[script as usize].load(Ordering::Acquire)
    }

    /// Records that an `EVAL` is queued on the connection, so that a later `EVALSHA` will find the script.
    pub(super) fn on_sent(&self, script: Script) {
        self.0[script as usize].fetch_add(1, Ordering::Release);
    }

    /// Records that an `EVAL` got an error reply. The server may have rejected it without caching the script.
    pub(super) fn on_rejected(&self, script: Script) {
        self.0[script as usize].store(0, Ordering::Release);
    }
}

//! Schedules the tests of RESP3 after a fallback to RESP2 that an outage may have caused.
//!
//! A TCP proxy closes new connections while its server is down, and so does a proxy that does not know `HELLO`. If the
//! server returns in the middle of the handshakes, the connection gets RESP2. Its waiters would then poll for as long as
//! it lasts, and starve on a busy key.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    runtime::PerRuntime,
    util::{
        backoff::Backoff,
        sync::{AtomicBool, Mutex},
        sys,
    },
};

/// The delays before the tests. The jitter spreads the instances that have all reconnected after the same outage.
const DELAYS: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30)).with_jitter(0.5);

/// After this time, a connection has its last test. A proxy that lacks RESP3 may log each test as an error.
const TEST_PERIOD: Duration = Duration::from_secs(60);

/// The schedule of a store's tests.
#[derive(Default)]
pub(super) struct Upgrades {
    /// Outlives the connections, so that frequent reconnects to a proxy without RESP3 cause few tests.
    delays: Arc<PerRuntime<Arc<Mutex<Backoff>>>>,
    /// A flag, because a shutdown in a forked child must not wake the parent's tasks. It guards no other memory.
    is_shut_down: Arc<AtomicBool>,
}

impl Upgrades {
    /// Spawns a task on the current runtime that repeats `test` until it breaks, or the period has elapsed.
    pub(super) fn start<F>(&self, test: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = ControlFlow<()>> + Send,
    {
        let Ok(delays) = self.delays.get_or_create(|| Ok(Arc::new(Mutex::new(DELAYS)))) else { return };
        let (is_shut_down, ends_at) = (Arc::clone(&self.is_shut_down), Instant::now() + TEST_PERIOD);
        sys::spawn_here(async move {
            while Instant::now() < ends_at {
                let delay = delays.lock().next_delay();
                sleep(delay).await;
                if !is_shut_down.load(Relaxed) && test().await.is_break() {
                    return;
                }
            }
        });
    }

    /// Resets the current runtime's backoff, because RESP3 has worked.
    pub(super) fn reset(&self) {
        if let Some(delays) = self.delays.current() {
            *delays.lock() = DELAYS;
        }
    }

    pub(super) fn set_shut_down(&self, is_shut_down: bool) {
        self.is_shut_down.store(is_shut_down, Relaxed);
    }
}

//! A resource that several tasks lock and use, and that notices two holders and fencing tokens that fall.

use std::{
    sync::{Arc, LazyLock, Mutex},
    time::{Duration, Instant},
};

use distlock::{FencingToken, LockManager};
use test_support::judge::{Held, judge};
use tokio::time::sleep;

use super::MINUTE;

/// The time in us.
fn now() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros().try_into().unwrap()
}

/// What the holders of one key see.
#[derive(Default)]
pub(super) struct Resource(Mutex<Vec<Held>>);

impl Resource {
    /// Locks the key again and again until `until`, and judges all that was seen.
    pub(super) async fn use_it(
        self: Arc<Self>,
        locks: LockManager,
        name: String,
        fenced: bool,
        until: Instant,
    ) {
        while Instant::now() < until {
            let request = locks.lock(&name).wait(MINUTE);
            let request = if fenced { request.fenced() } else { request };
            let guard = request.acquire().await.unwrap();
            let (from, token) = (now(), guard.fencing_token().map_or(0, FencingToken::value));
            sleep(Duration::from_millis(2)).await;
            assert!(guard.is_held());
            let held = Held { key: 0, token, asked: from, leased: from, from, to: now() };
            self.0.lock().unwrap().push(held);
            // While a failover is under way it may not be answered. It then goes on in the background.
            let _ = guard.release().await;
        }
        assert_eq!(judge(&self.0.lock().unwrap(), &[]), [], "{name}");
    }

    /// How often the key was held.
    pub(super) fn holds(&self) -> u64 {
        self.0.lock().unwrap().len() as u64
    }
}

use std::sync::{Arc, Mutex, Weak};

use distlock::LockGuard;
use tokio_util::sync::CancellationToken;

/// Create this with `LatestTerm::default()`.
type LatestTerm = Mutex<(CancellationToken, Weak<LockGuard>)>;

/// Call this at the start of the leader's function.
fn store_term(latest: &LatestTerm, lease: &Arc<LockGuard>, stop: &CancellationToken) {
    *latest.lock().unwrap() = (stop.clone(), Arc::downgrade(lease));
}

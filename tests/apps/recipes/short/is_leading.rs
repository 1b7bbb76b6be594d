use std::sync::Weak;

use distlock::LockGuard;
use tokio_util::sync::CancellationToken;

fn is_leading(stop: &CancellationToken, lease: &Weak<LockGuard>) -> bool {
    // Test the token first, or overlapping handlers could keep the guard alive after the term.
    !stop.is_cancelled() && lease.upgrade().is_some_and(|lease| lease.is_held())
}

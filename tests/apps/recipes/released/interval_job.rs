use std::time::Duration;

use distlock::{LockManager, distributed_lock};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn start_reminders(locks: &LockManager) {
    locks.spawn_loop(Duration::from_secs(5), send_reminders);
}

/// Starts every 60 to 65 s across all instances.
#[distributed_lock(key = "reminders", ttl = "1m", at_least = "1m", on_busy = skip, max_hold = "10m")]
async fn send_reminders() -> Result<(), BoxError> {
    send_due_emails().await
}

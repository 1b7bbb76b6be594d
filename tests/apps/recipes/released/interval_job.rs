use std::time::Duration;

use distlock::distributed_lock;

/// Runs about once a minute across all instances. If the server is down, the error is logged and the next tick retries.
#[distributed_lock(key = "reminders", ttl = "50s", at_least = "50s", on_busy = skip, on_error = log, detach, max_hold = "10m")]
async fn send_reminders() {
    send_due_emails().await;
}

async fn every_minute() {
    let mut minute = tokio::time::interval(Duration::from_secs(60));
    loop {
        minute.tick().await;
        send_reminders().await;
    }
}

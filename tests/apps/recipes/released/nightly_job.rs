use std::time::Duration;

use croner::Cron;
use distlock::{LockManager, distributed_lock};
use jiff::Timestamp;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn start_nightly_job(locks: &LockManager) {
    locks.spawn_loop(Duration::from_secs(30), || async { clean_up(latest("0 3 * * *")?).await });
}

/// Returns the latest scheduled time, in Unix seconds.
fn latest(schedule: &str) -> Result<i64, BoxError> {
    let now = Timestamp::now().in_tz("Europe/London")?;
    Ok(schedule.parse::<Cron>()?.find_previous_occurrence(&now, true)?.timestamp().as_second())
}

// The first attribute records each scheduled run. The second keeps the next run from overlapping a late one.
#[distributed_lock(key = "nightly:{due}", once = "63d", on_busy = skip, detach = false)]
#[distributed_lock(key = "nightly", on_busy = skip, max_hold = "1h")]
async fn clean_up(due: i64) -> Result<(), BoxError> {
    while delete_old_rows(due).await? {
        distlock::fail_if_draining()?;
    }
    Ok(())
}

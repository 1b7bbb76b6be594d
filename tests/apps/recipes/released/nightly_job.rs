use std::time::Duration;

use croner::Cron;
use distlock::distributed_lock;
use jiff::{Timestamp, ZonedDateTime, tz::TimeZone};
use tokio_util::sync::CancellationToken;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

// For a job that takes well under an hour. For a longer job, multiply `max_hold` and both waits by the same factor.
#[distributed_lock(key = "nightly:{due.timestamp().as_second()}", once = "2d", wait = "4h", on_done = skip, detach)]
#[distributed_lock(key = "nightly", wait = "2h", max_hold = "1h")]
async fn clean_up(due: ZonedDateTime, stop: CancellationToken) -> Result<(), BoxError> {
    while delete_old_rows(&due).await? {
        if stop.is_cancelled() {
            // An `Ok` would record the run as completed.
            return Err("stopped for a shutdown".into());
        }
    }
    Ok(())
}

async fn run_schedule() -> Result<(), BoxError> {
    let schedule: Cron = "0 3 * * *".parse()?;
    // A shutdown drops this loop, which cancels the token.
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let mut retry_delay = FIRST_RETRY_DELAY;
    loop {
        // Start with the latest scheduled time, in case that run was missed or interrupted.
        let due = schedule.find_previous_occurrence(&now(), true)?;
        if let Err(error) = clean_up(due.clone(), stop.clone()).await {
            tracing::error!(%error, %due, ?retry_delay, "the nightly job failed; retrying");
            tokio::time::sleep(retry_delay).await;
            retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
            continue;
        }
        retry_delay = FIRST_RETRY_DELAY;
        let next = schedule.find_next_occurrence(&due, false)?;
        sleep_until(next).await;
    }
}

/// Checks the wall clock every minute, because tokio's timers can stop while the machine is suspended.
async fn sleep_until(time: ZonedDateTime) {
    while now() < time {
        let remaining = Duration::try_from(now().duration_until(&time)).unwrap_or_default();
        tokio::time::sleep(remaining.min(Duration::from_secs(60))).await;
    }
}

fn now() -> ZonedDateTime {
    Timestamp::now().to_zoned_datetime(TimeZone::UTC)
}

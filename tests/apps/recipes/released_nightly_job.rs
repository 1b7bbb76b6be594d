//! The previous release's recipe for a nightly job keeps working, and moving from it to `spawn_cron` repeats no run.

use std::{
    cell::{Cell, RefCell},
    future::ready,
};

use distlock::{store::MemoryStore, with_manager};
use tokio::time::{advance, sleep};

use super::fake_jiff as jiff;

include!("released/nightly_job.rs");

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

thread_local! {
    /// The scheduled time of each run.
    static RUNS: RefCell<Vec<i64>> = const { RefCell::new(Vec::new()) };
    static SCHEDULE: Cell<Option<&'static str>> = const { Cell::new(None) };
    static FAILS: Cell<bool> = const { Cell::new(false) };
}

/// Replaces the recipe's cron string with `SCHEDULE`, as a reader does who changes nothing else.
mod croner {
    use std::{ops::Deref, str::FromStr};

    pub(super) struct Cron(::croner::Cron);

    impl FromStr for Cron {
        type Err = <::croner::Cron as FromStr>::Err;

        fn from_str(schedule: &str) -> Result<Self, Self::Err> {
            super::SCHEDULE.get().unwrap_or(schedule).parse().map(Self)
        }
    }

    impl Deref for Cron {
        type Target = ::croner::Cron;

        fn deref(&self) -> &Self::Target {
            &self.0
        }
    }
}

fn delete_old_rows(due: i64) -> impl Future<Output = Result<bool, BoxError>> {
    RUNS.with_borrow_mut(|runs| runs.push(due));
    ready(if FAILS.get() { Err("a bad row".into()) } else { Ok(false) })
}

fn take_runs() -> Vec<String> {
    let in_utc = |due| ::jiff::Timestamp::from_second(due).unwrap().strftime("%m-%d %H:%M").to_string();
    RUNS.take().into_iter().map(in_utc).collect()
}

async fn start(store: &MemoryStore) -> LockManager {
    let locks = LockManager::builder().store(store.clone()).build().unwrap();
    with_manager(locks.clone(), async { start_nightly_job(&locks) }).await;
    locks
}

/// Returns the runs after the first, which only catches up. The clock advances in steps, each of which lets the loop make one call.
async fn runs_of(schedule: &'static str, from: &str, days: u32, step: Duration) -> Vec<String> {
    SCHEDULE.set(Some(schedule));
    jiff::set(from);
    let locks = start(&MemoryStore::new()).await;
    for _ in 0..(days * 24 * HOUR).as_secs() / step.as_secs() {
        sleep(Duration::from_millis(1)).await;
        advance(step).await;
    }
    locks.shutdown().await;
    take_runs().split_off(1)
}

#[tokio::test(start_paused = true)]
async fn a_weekly_schedule_runs_once_a_week_in_local_time() {
    let runs = runs_of("0 8 * * MON", "2026-03-15T12:00Z", 22, 6 * HOUR).await;
    assert_eq!(runs, ["03-16 08:00", "03-23 08:00", "03-30 07:00"]);
}

#[tokio::test(start_paused = true)]
async fn a_monthly_schedule_runs_once_a_month() {
    let runs = runs_of("0 3 1 * *", "2026-08-31T12:00Z", 100, 6 * HOUR).await;
    assert_eq!(runs, ["09-01 02:00", "10-01 02:00", "11-01 03:00", "12-01 03:00"]);
    // The longest gap has two months, and a change of the clocks.
    let runs = runs_of("0 3 31 * *", "2026-08-30T12:00Z", 130, 6 * HOUR).await;
    assert_eq!(runs, ["08-31 02:00", "10-31 03:00", "12-31 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn a_time_that_the_clocks_skip_or_repeat_runs_once() {
    let runs = runs_of("30 1 * * *", "2026-03-27T12:00Z", 3, 10 * MINUTE).await;
    assert_eq!(runs, ["03-28 01:30", "03-29 01:00", "03-30 00:30"]);
    let runs = runs_of("30 1 * * *", "2026-10-23T12:00Z", 3, 10 * MINUTE).await;
    assert_eq!(runs, ["10-24 00:30", "10-25 00:30", "10-26 01:30"]);
}

/// Starts an instance on which `spawn_cron` has replaced the recipe.
fn start_new(store: &MemoryStore) -> LockManager {
    let locks = LockManager::builder().store(store.clone()).build().unwrap();
    locks.set_cron_clock(jiff::micros);
    let job = async |due: ::jiff::ZonedDateTime| {
        sleep(MINUTE).await;
        delete_old_rows(due.timestamp().as_second()).await.map(drop)
    };
    locks.lock("nightly").max_hold(HOUR).spawn_cron("0 3 * * *", "Europe/London", job).unwrap();
    locks
}

#[tokio::test(start_paused = true)]
async fn a_rolling_deployment_to_spawn_cron_and_a_rollback_repeat_no_run() {
    let store = MemoryStore::new();
    let old = start(&store).await;
    sleep(HOUR).await;
    // Both versions are up at 03:00, when `spawn_cron` is the first to start.
    let new = start_new(&store);
    sleep(6 * HOUR).await;
    assert_eq!(take_runs(), ["01-01 03:00", "01-02 03:00"]);

    // The recipe serves the next night alone, and `spawn_cron` then finds that time missed.
    new.drain(MINUTE).await;
    sleep(24 * HOUR).await;
    old.drain(MINUTE).await;
    let new = start_new(&store);
    sleep(24 * HOUR).await;
    new.drain(MINUTE).await;
    start(&store).await;
    sleep(HOUR).await;
    assert_eq!(take_runs(), ["01-03 03:00", "01-04 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_due_during_a_suspend_starts_after_the_machine_resumes() {
    start(&MemoryStore::new()).await;
    sleep(HOUR).await;
    assert_eq!(take_runs(), ["01-01 03:00"]);
    jiff::suspend(8 * HOUR);
    sleep(MINUTE).await;
    assert_eq!(take_runs(), ["01-02 03:00"]);

    // It is now 06:01, and the next run is neither early nor late.
    sleep(20 * HOUR + 58 * MINUTE).await;
    assert_eq!(take_runs(), [""; 0]);
    sleep(2 * MINUTE).await;
    assert_eq!(take_runs(), ["01-03 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn three_instances_try_a_failing_job_fewer_than_1000_times_a_day() {
    FAILS.set(true);
    let store = MemoryStore::new();
    for _ in 0..3 {
        start(&store).await;
    }
    sleep(24 * HOUR).await;
    let attempts = RUNS.take().len();
    assert!((850..1000).contains(&attempts), "{attempts}");
}

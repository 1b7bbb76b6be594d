//! The system's time zone database is updated under a running instance, or lacks a zone.

use std::{env, fs, future::ready, path::Path, process::Command};

use distlock::{LockError, LockManager};
use test_support::TempDir;
use tokio::time::sleep;

use crate::service::{DAY, HOUR, MINUTE, NIGHTLY, Outcome, SECOND, Service};

/// The only zone in these tests' databases.
pub(crate) const VANCOUVER: &str = "America/Vancouver";

/// Marks the child process of a test.
const CHILD: &str = "DISTLOCK_TEST_TZDATA";

/// Installs a zone file with a fixed offset in the `database` directory.
pub(crate) fn install(database: &Path, offset_minutes: i32) {
    // Version 1 of RFC 8536, with no transitions, one offset, and an abbreviation of four bytes.
    let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    let file = [&b"TZif"[..], &[0; 16], &counts, &(offset_minutes * 60).to_be_bytes(), b"\0\0PST\0"].concat();
    let (temporary, zone) = (database.join("new"), database.join(VANCOUVER));
    fs::create_dir_all(zone.parent().unwrap()).unwrap();
    fs::write(&temporary, file).unwrap();
    fs::rename(temporary, zone).unwrap();
}

/// Sets Vancouver's offset in this process's database, without the five minutes for which jiff caches a zone.
fn set_offset(hours: i32) {
    install(env::var("TZDIR").unwrap().as_ref(), hours * 60);
    jiff::tz::db().reset();
}

/// Runs the current test again in a child process with its own database. Returns `true` in the parent, if that has passed.
fn has_passed_in_a_child() -> bool {
    if env::var_os(CHILD).is_some() {
        return false;
    }
    let (database, test) = (TempDir::new(), std::thread::current());
    install(database.path(), -8 * 60);
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", test.name().unwrap()]).env(CHILD, "1").env("TZDIR", database.path());
    let output = child.output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
    true
}

#[tokio::test(start_paused = true)]
async fn an_update_under_a_running_instance_moves_the_run_and_repeats_none() {
    if has_passed_in_a_child() {
        return;
    }
    for (offset, runs) in [(-7, ["01-10 10:00", "01-11 10:00"]), (-9, ["01-10 12:00", "01-11 12:00"])] {
        set_offset(-8);
        let service = Service::at("2027-01-09T10:00Z");
        let running = service.start(NIGHTLY, VANCOUVER);
        service.run_until("2027-01-09T11:10Z").await;
        assert_eq!(service.take_runs(), ["01-09 11:00"]);
        set_offset(offset);
        let restarted = service.start(NIGHTLY, VANCOUVER);
        sleep(DAY + 2 * HOUR).await;
        restarted.drain().await;
        sleep(DAY).await;
        assert_eq!(service.take_runs(), runs);
        running.drain().await;
    }
}

/// The first instance knows the run as 11:00 UTC, and the second one finishes it as 10:00 UTC.
#[tokio::test(start_paused = true)]
async fn an_update_between_a_failed_run_and_its_retry_repeats_nothing() {
    if has_passed_in_a_child() {
        return;
    }
    let service = Service::at("2027-01-09T10:59Z");
    let _running = service.start(NIGHTLY, VANCOUVER);
    service.plan([Outcome::Fails]);
    sleep(MINUTE + SECOND).await;
    set_offset(-7);
    let _restarted = service.start(NIGHTLY, VANCOUVER);
    sleep(HOUR).await;
    assert_eq!(service.take_runs(), ["01-09 11:00", "01-09 10:00"]);
}

#[tokio::test(start_paused = true)]
async fn an_update_during_a_run_repeats_nothing() {
    if has_passed_in_a_child() {
        return;
    }
    for (offset, next) in [(-7, "01-10 10:00"), (-9, "01-10 12:00")] {
        set_offset(-8);
        let service = Service::at("2027-01-09T10:59Z");
        let host = service.start(NIGHTLY, VANCOUVER);
        service.plan([Outcome::SucceedsAfter(10 * MINUTE)]);
        sleep(5 * MINUTE).await;
        set_offset(offset);
        sleep(DAY + 2 * HOUR).await;
        assert_eq!(service.take_runs(), ["01-09 11:00", next]);
        host.drain().await;
    }
}

/// Debian 13 has moved these names to another package.
#[tokio::test]
async fn the_error_for_an_old_name_that_the_system_lacks_names_its_package() {
    if has_passed_in_a_child() {
        return;
    }
    for (zone, is_old_name) in [("US/Eastern", true), ("US/Easter", false)] {
        let request = LockManager::in_memory().lock("nightly").max_hold(HOUR);
        let error = request.spawn_cron(NIGHTLY, zone, |_| ready(Ok::<_, LockError>(()))).unwrap_err();
        assert_eq!(error.to_string().contains("`tzdata-legacy`"), is_old_name, "{error}");
    }
}

//! The table of `distlock jobs`.

use test_support::RedisServer;
use unicode_width::UnicodeWidthStr;

use super::service::{DAY, EVERY_SECOND, Service};
use crate::terminal::Screen;

/// Splits a line into its cells.
fn cells(line: &str) -> Vec<&str> {
    line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()
}

#[tokio::test]
async fn the_table_has_each_time_in_the_jobs_zone_with_its_distance() {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    let (idle, _instance) = Service::with_finished_run(&url, "cleanup").await;
    let late = Service::with_missed_run(&url, "invoices").await;

    let table = idle.succeeds(&["jobs"]).await;
    let lines: Vec<_> = table.lines().map(cells).collect();
    let [header, idle_times, idle_state, late_times, late_state] = &lines[..] else { panic!("{table}") };
    let [finished, next, missed] = [&idle.latest, &(&idle.latest + DAY), &late.latest]
        .map(|time| time.strftime("%b %d %H:%M +0545").to_string());
    assert_eq!(header, &["JOB", "FINISHED", "DUE", "LAST SEEN"]);
    assert_eq!(idle_times[..3], ["cleanup", &finished, &next]);
    assert_eq!(late_times[..3], ["invoices", "-", &missed]);
    assert!(idle_state[0] == "idle" && idle_state[1].starts_with("3h "), "{table}");
    assert!(idle_state[1].ends_with("m ago") && idle_state[2].starts_with("in 20h "), "{table}");
    assert!(late_state[0] == "LATE" && late_state[1].starts_with("3h "), "{table}");
}

#[tokio::test]
async fn the_widest_times_and_a_long_key_fit_into_80_columns() {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    let stopped = Service::with_missed_run(&url, "stopped").await;
    stopped.age_progress(&server, 100).await;
    let long = Service::new(&url, &format!("\u{1b}[2J{}", "\u{4e2d}".repeat(50)));
    let mut instance = long.start_with(EVERY_SECOND);
    instance.finish_run().await;
    instance.next_run().await;
    instance.next_run().await;

    let table = long.succeeds(&["jobs"]).await;
    assert!(table.lines().all(|line| line.width() <= 80), "{table}");
    assert_eq!(table.matches('\u{4e2d}').count(), 50, "{table}");
    assert!(table.contains("\\u{1b}[2J") && table.contains("\n  held by web-1 for "), "{table}");
    assert!(table.contains("\nstopped  ") && table.contains("\n  NO INSTANCE  "), "{table}");
}

#[tokio::test]
async fn a_terminal_gets_a_hint_if_there_are_no_jobs() {
    let server = RedisServer::start();
    let mut screen = Screen::distlock(&["jobs", "night"], &server.url_with_long_timeouts(), 24, 200);
    assert_eq!(screen.exited().await, 0);
    assert!(
        screen.text().contains("no scheduled jobs with the prefix `night`; if your service has a namespace")
    );
}

#[tokio::test]
async fn a_narrow_terminal_gets_one_value_on_each_line() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    let mut screen = Screen::distlock(&["jobs"], &service.url, 24, 40);
    assert_eq!(screen.exited().await, 0);
    let due = service.latest.strftime("%b %d %H:%M +0545");
    let start = format!("JOB: nightly\nSTATE: LATE\nFINISHED: -\nDUE: {due} 3h ");
    assert!(screen.text().starts_with(&start), "{}", screen.text());
}

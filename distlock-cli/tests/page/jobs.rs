//! The view of the scheduled jobs, and their records in the view of the records.

use serde_json::json;

use crate::{
    browser::Browser,
    load::{Load, Run},
    shows::row,
};

const KEYS: &str = "[...document.querySelectorAll('.key')].map((key) => key.textContent).join()";

/// Returns a JavaScript expression for the texts of a row's elements that match a CSS selector.
fn texts(key: &str, selector: &str) -> String {
    format!("[...{}.querySelectorAll('{selector}')].map((part) => part.textContent)", row(key))
}

async fn open(load: &Load, subject: &str) -> Browser {
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.click(&format!("#subject option[value={subject}]")).await;
    browser
}

#[tokio::test]
async fn each_job_has_its_state_and_times_and_those_in_trouble_stand_out() {
    let load = Load::start().await;
    load.schedule_one_of_each().await;
    let browser = open(&load, "jobs").await;
    browser.wait_for(&format!("{KEYS} === 'exports,reminders,cleanup,invoices'")).await;
    for (key, state, stands_out) in [
        ("cleanup", "idle", false),
        ("invoices", "running", false),
        ("exports", "late", true),
        ("reminders", "no instance", true),
    ] {
        browser.wait_for(&format!("{}[0] === '{state}'", texts(key, ".state"))).await;
        let is_marked = format!("getComputedStyle({}).boxShadow !== 'none'", row(key));
        assert_eq!(browser.eval(&is_marked).await, stands_out, "{key}");
    }
    let latest = load.latest_time().strftime("%b %d %H:%M JST").to_string();
    assert_eq!(browser.eval(&texts("cleanup", ".moment")).await[0], latest);
    let distances = browser.eval(&texts("cleanup", ".distance")).await;
    let [finished, due, last_seen] = [0, 1, 2].map(|at| distances[at].as_str().unwrap());
    assert!(
        finished.starts_with("3h ") && due.starts_with("in 20h ") && last_seen.ends_with("s ago"),
        "{distances}"
    );
    assert_eq!(browser.eval(&texts("invoices", ".holder")).await, json!(["web-1:311"]));
    let totals = "[...document.querySelectorAll('.for-jobs dd')].map((total) => total.textContent).join()";
    browser.wait_for(&format!("{totals} === '4,1,1'")).await;
    assert_eq!(browser.eval("document.querySelectorAll('main button').length").await, 0);

    browser.type_into("#filter", "WEB-1").await;
    browser.wait_for(&format!("{KEYS} === 'invoices'")).await;
    browser.type_into("#filter", "-nobody").await;
    browser.wait_to_see("no key or holder matches the filter").await;
    browser.close().await;
}

#[tokio::test]
async fn the_keyboard_opens_the_jobs_and_an_outage_marks_them_as_out_of_date() {
    let mut load = Load::start().await;
    load.schedule("<b>a </b>\u{200b}", Run::Succeeds).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    // The End key selects the last entry of the menu.
    browser.type_into("#subject", "\u{e010}").await;
    browser.wait_to_see(r"<b>a </b>\u{200b}").await;
    load.server.stop();
    browser.wait_to_see("This list is out of date").await;
    browser.wait_to_see("idle").await;
    // The server has lost its data, and the instance only stores its progress again after minutes.
    load.server.start_again();
    browser.wait_to_see("no scheduled jobs").await;
    assert_eq!(browser.eval("document.getElementById('warning').textContent").await, "");
    browser.close().await;
}

#[tokio::test]
async fn a_job_that_cannot_be_read_is_named_above_the_others() {
    let load = Load::start().await;
    load.schedule("cleanup", Run::Succeeds).await;
    load.schedule("broken", Run::Succeeds).await;
    load.server.command::<()>(&["HSET", "lock:broken", "a", "b"]).await;
    let browser = open(&load, "jobs").await;
    browser.wait_to_see("a job may be missing").await;
    assert_eq!(browser.eval(KEYS).await, "cleanup");
    browser.close().await;
}

#[tokio::test]
async fn the_records_have_the_runs_and_no_progress_to_remove() {
    let load = Load::start().await;
    load.schedule("invoices", Run::Hangs).await;
    load.schedule("exports", Run::Fails).await;
    load.schedule("nightly", Run::Succeeds).await;
    load.complete("user:schedule", "web-2:298").await;
    let run = format!("nightly:{}", load.latest_time().timestamp().as_second());
    let browser = open(&load, "records").await;
    browser.wait_for(&format!("{KEYS} === 'user:schedule,{run}'")).await;
    assert_eq!(browser.eval("document.getElementById('records').textContent").await, "2");

    for (key, effect, outcome) in [
        ("user:schedule", "will repeat the work", "user:schedule can run again".to_owned()),
        (&run, "This repeats nothing", format!("removed the record of {run}; this repeats nothing")),
    ] {
        browser.click(&format!("[data-key='{key}'] .break")).await;
        browser.wait_to_see(effect).await;
        browser.click("#confirm-yes").await;
        browser.wait_to_see(&outcome).await;
    }
    browser.wait_to_see("no completion records").await;

    // The jobs still have the last success, and the runs that are owed.
    browser.click("#subject option[value=jobs]").await;
    browser.wait_for("document.querySelectorAll('.job').length === 3").await;
    let latest = load.latest_time().strftime("%b %d %H:%M JST").to_string();
    assert_eq!(browser.eval(&texts("nightly", ".moment")).await[0], latest);
    assert_eq!(browser.eval(&texts("invoices", ".moment")).await[1], latest);
    browser.close().await;
}

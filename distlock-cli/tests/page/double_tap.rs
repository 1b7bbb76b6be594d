//! On a phone, the second tap of a double tap lands on whatever the dialog has covered or uncovered.

use serde_json::json;

use crate::{browser::Browser, load::Load};

const IS_OPEN: &str = "document.getElementById('confirm').open";
/// Each list, a key in its middle, and the message after that key's dialog is confirmed.
const LISTS: [(&str, &str, &str); 2] =
    [("locks", "order:150", "broke the lock on order:150"), ("records", "job:20", "job:20 can run again")];

/// Opens the page on a phone, with several screens of locks and of records.
async fn start() -> (Load, Browser) {
    // The rows stay in place without a further scan.
    let load = Load::start_with(&["--every", "1h", "--allow-break"]).await;
    load.hold_many().await;
    load.complete_all((0..40).map(|number| format!("job:{number}")), "web-1:311").await;
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&load.address).await;
    browser.eval("(window.taps = []) && addEventListener('touchend', ({ target }) => taps.push(target.textContent))").await;
    (load, browser)
}

/// Scrolls a key's button to where the dialog's red button appears, and returns a point that is on both.
async fn line_up(browser: &Browser, subject: &str, key: &str) -> [f64; 2] {
    let button = format!("[data-key='{key}'] .break");
    let edges =
        |selector: &str| format!("document.querySelector({}).getBoundingClientRect()", json!(selector));
    browser.click(&format!("#subject option[value={subject}]")).await;
    browser.wait_for(&format!("document.querySelector({}) !== null", json!(button))).await;
    browser.scroll_to(&format!("[data-key='{key}']")).await;
    browser.click(&button).await;
    let red = browser.eval(&edges("#confirm-yes")).await;
    browser.click("#confirm button[value=no]").await;
    let [x, y] =
        [("right", -8.0), ("top", 20.0)].map(|(edge, inset)| red[edge].as_f64().expect("an edge") + inset);
    // The rows that a scroll uncovers can move the others.
    browser
        .wait_for(&format!(
            "(() => {{ const distance = {}.top + 20 - {y}; scrollBy(0, distance); return Math.abs(distance) < 2; }})()",
            edges(&button)
        ))
        .await;
    [x, y]
}

/// Asserts which buttons the latest taps have landed on, so that a new layout cannot make these tests pass.
async fn assert_tapped(browser: &Browser, buttons: &[&str]) {
    assert_eq!(browser.eval("taps.splice(0)").await, json!(buttons));
}

fn labels(subject: &str) -> (&'static str, &'static str) {
    if subject == "locks" { ("Break", "Break lock") } else { ("Remove", "Remove record") }
}

#[tokio::test]
async fn a_double_tap_on_a_row_confirms_nothing() {
    let (load, browser) = start().await;
    for (subject, key, outcome) in LISTS {
        let (point, (in_row, red)) = (line_up(&browser, subject, key).await, labels(subject));
        let keys = load.server.keys().await;
        browser.tap(point, 2).await;
        assert_tapped(&browser, &[in_row, red]).await;
        assert_eq!(browser.eval(IS_OPEN).await, true, "{subject}");
        assert_eq!(load.server.keys().await, keys);

        browser.tap(point, 1).await;
        assert_tapped(&browser, &[red]).await;
        browser.wait_to_see(outcome).await;
    }
    browser.close().await;
}

#[tokio::test]
async fn a_double_tap_on_the_red_button_opens_no_second_dialog() {
    let (_load, browser) = start().await;
    for (subject, key, outcome) in LISTS {
        let (point, (in_row, red)) = (line_up(&browser, subject, key).await, labels(subject));
        browser.tap(point, 1).await;
        browser.wait_for(IS_OPEN).await;
        browser.tap(point, 2).await;
        assert_tapped(&browser, &[in_row, red, in_row]).await;
        assert_eq!(browser.eval(IS_OPEN).await, false, "{subject}");
        browser.wait_to_see(outcome).await;
    }
    browser.close().await;
}

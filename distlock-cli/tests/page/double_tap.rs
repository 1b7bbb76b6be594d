//! On a phone, the second tap of a double tap lands on whatever the first has covered or uncovered.

use std::time::Duration;

use serde_json::json;

use crate::{browser::Browser, gateway::Gateway, load::Load};

const IS_OPEN: &str = "document.getElementById('confirm').open";
const CANCEL: &str = "#confirm button[value=no]";
/// Each list, a key in its middle, and the message after that key's dialog is confirmed.
const LISTS: [(&str, &str, &str); 2] =
    [("locks", "order:150", "broke the lock on order:150"), ("records", "job:20", "job:20 can run again")];

/// Opens the page on a phone, with several screens of locks and of records.
async fn start() -> (Load, Gateway, Browser) {
    // The rows stay in place until a request gets through the gateway.
    let load = Load::start_with(&["--every", "1h", "--allow-break"]).await;
    load.hold_many().await;
    load.complete_all((0..40).map(|number| format!("job:{number}")), "web-1:311").await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&gateway.address).await;
    browser.eval("(window.taps = []) && addEventListener('touchend', ({ target }) => taps.push(target.textContent))").await;
    (load, gateway, browser)
}

fn edges(selector: &str) -> String {
    format!("document.querySelector({}).getBoundingClientRect()", json!(selector))
}

/// Returns a point near the right edge of a button.
async fn point_on(browser: &Browser, button: &str) -> [f64; 2] {
    let edges = browser.eval(&edges(button)).await;
    [("right", -8.0), ("top", 20.0)].map(|(edge, inset)| edges[edge].as_f64().expect("an edge") + inset)
}

/// Opens the dialog of a key, and returns the selector of the key's button.
async fn open_dialog(browser: &Browser, subject: &str, key: &str) -> String {
    let button = format!("[data-key='{key}'] .break");
    browser.click(&format!("#subject option[value={subject}]")).await;
    browser.wait_for(&format!("document.querySelector({}) !== null", json!(button))).await;
    browser.scroll_to(&format!("[data-key='{key}']")).await;
    browser.click(&button).await;
    button
}

/// Scrolls a row's button to the height of a point.
async fn scroll_under(browser: &Browser, button: &str, [_, y]: [f64; 2]) {
    // The rows that a scroll uncovers can move the others.
    browser
        .wait_for(&format!(
            "(() => {{ const distance = {}.top + 20 - {y}; scrollBy(0, distance); return Math.abs(distance) < 2; }})()",
            edges(button)
        ))
        .await;
}

/// Scrolls a key's button to where the dialog's red button appears, and returns a point that is on both.
async fn line_up(browser: &Browser, subject: &str, key: &str) -> [f64; 2] {
    let button = open_dialog(browser, subject, key).await;
    let red = point_on(browser, "#confirm-yes").await;
    browser.click(CANCEL).await;
    scroll_under(browser, &button, red).await;
    red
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
    let (load, _gateway, browser) = start().await;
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
    let (_load, gateway, browser) = start().await;
    for (subject, key, outcome) in LISTS {
        let (point, (in_row, red)) = (line_up(&browser, subject, key).await, labels(subject));
        browser.tap(point, 1).await;
        browser.wait_for(IS_OPEN).await;
        let delay = gateway.faults.posts.write().await;
        browser.tap(point, 2).await;
        assert_tapped(&browser, &[in_row, red, in_row]).await;
        assert_eq!(browser.eval(IS_OPEN).await, false, "{subject}");
        drop(delay);
        browser.wait_to_see(outcome).await;
    }
    browser.close().await;
}

#[tokio::test]
async fn a_second_click_that_is_released_late_confirms_nothing() {
    let (_load, _gateway, browser) = start().await;
    let point = line_up(&browser, "locks", "order:150").await;
    browser.click_and_hold(point).await;
    assert_eq!(browser.eval(IS_OPEN).await, true);
    assert_eq!(browser.eval("document.querySelector('#confirm-yes:hover') !== null").await, true);
    browser.close().await;
}

#[tokio::test]
async fn impatient_taps_on_cancel_work_500_ms_after_the_dialog_has_opened() {
    /// Counts the taps on Cancel from 500 ms after the dialog has opened, which a busy host can delay.
    const COUNT_LATE_TAPS: &str = "(() => { \
        let openedAt; \
        window.lateTaps = 0; \
        new MutationObserver(() => openedAt ??= performance.now()) \
            .observe(document.getElementById('confirm'), { attributeFilter: ['open'] }); \
        addEventListener('touchend', ({ target, timeStamp }) => \
            lateTaps += target.textContent === 'Cancel' && timeStamp > openedAt + 500); })()";
    let (_load, _gateway, browser) = start().await;
    let button = open_dialog(&browser, "records", "job:20").await;
    let mut points = vec![point_on(&browser, CANCEL).await; 8];
    browser.click(CANCEL).await;
    points.insert(0, point_on(&browser, &button).await);
    browser.eval(COUNT_LATE_TAPS).await;
    browser.tap_each(&points, Duration::from_millis(380)).await;
    assert_eq!(browser.eval("taps.slice(0, 2)").await, json!(["Remove", "Cancel"]));
    let late_taps = browser.eval("lateTaps").await;
    assert!(late_taps.as_u64() <= Some(1), "it took {late_taps} taps");
    assert_eq!(browser.eval(IS_OPEN).await, false);
    browser.close().await;
}

#[tokio::test]
async fn a_double_tap_on_dismiss_opens_no_dialog() {
    let (load, _gateway, browser) = start().await;
    let button = open_dialog(&browser, "locks", "order:150").await;
    load.server.command::<()>(&["SET", "lock:order:150", "the next holder"]).await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("failed to break").await;
    let point = point_on(&browser, "#dismiss").await;
    scroll_under(&browser, &button, point).await;
    browser.tap(point, 2).await;
    assert_tapped(&browser, &["Dismiss", "Break"]).await;
    assert_eq!(browser.eval(IS_OPEN).await, false);
    browser.close().await;
}

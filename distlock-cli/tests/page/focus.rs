//! The keyboard focus, while rows move.

use serde_json::json;

use crate::{
    browser::{Browser, IS_VISIBLE},
    load::Load,
};

/// Waits until the Break button of a key has the focus and can be seen.
async fn wait_for_focus(browser: &Browser, key: &str) {
    let button = format!("document.querySelector({})", json!(format!("[data-key='{key}'] .break")));
    browser.wait_for(&format!("document.activeElement === {button} && {IS_VISIBLE}({button})")).await;
}

#[tokio::test]
async fn a_break_button_keeps_the_focus_and_stays_visible_when_its_row_moves() {
    let mut load = Load::start().await;
    load.hold_many().await;
    load.hold("order:150a", "web-1:311").await;
    let browser = Browser::start().await;
    browser.emulate(1240, 500, false, false).await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 101").await;
    browser.scroll_to("[data-key='order:150a']").await;
    browser.eval("document.querySelector(\"[data-key='order:150a'] .break\").focus()").await;
    wait_for_focus(&browser, "order:150a").await;

    // A waiter moves the row to the top, and it moves back when the waiter leaves.
    let waiter = tokio::spawn(load.manager("web-2:298").await.lock("order:150a").wait_forever().acquire());
    browser.wait_for("document.querySelector('.key').textContent === 'order:150a'").await;
    wait_for_focus(&browser, "order:150a").await;
    waiter.abort();
    browser.wait_for("document.querySelector('.key').textContent === 'order:100'").await;
    wait_for_focus(&browser, "order:150a").await;
    browser.close().await;
}

#[tokio::test]
async fn tabbing_backwards_never_hides_the_focus_under_the_header() {
    /// Shift and Tab, as `WebDriver` encodes them.
    const BACKWARDS: &str = "\u{e008}\u{e004}";
    let load = Load::start().await;
    load.hold_many().await;
    let browser = Browser::start().await;
    browser.emulate(1240, 500, false, false).await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 100").await;
    browser.scroll_to("[data-key='order:150']").await;
    for number in (140..150).rev() {
        browser.type_into(&format!("[data-key='order:{}'] .break", number + 1), BACKWARDS).await;
        wait_for_focus(&browser, &format!("order:{number}")).await;
    }
    browser.close().await;
}

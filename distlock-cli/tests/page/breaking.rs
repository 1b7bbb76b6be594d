//! The Break button: which lease it ends, and how the page reports the outcome.

use std::time::Duration;

use rustix::process::Signal;

use crate::{browser::Browser, load::Load};

#[tokio::test]
async fn a_lock_is_broken_after_a_confirmation_only() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock .break').length === 1").await;
    assert_eq!(browser.eval("location.href.includes('token')").await, false, "the token leaves the address");
    browser.click(".lock .break").await;
    browser.wait_for("document.getElementById('confirm').open").await;
    assert_eq!(browser.eval("document.getElementById('confirm-holder').textContent").await, "worker-2:91");
    browser.click("#confirm button[value=no]").await;
    browser.wait_for("!document.getElementById('confirm').open").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(load.server.has("lock:report:monthly").await);
    browser.click(".lock .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 0").await;
    // The notice has outlasted a new view.
    browser.wait_to_see("broke the lock on report:monthly held by worker-2:91").await;
    assert!(!load.server.has("lock:report:monthly").await);
    browser.close().await;
}

#[tokio::test]
async fn a_semaphore_is_one_row_and_one_of_its_permits_can_be_broken() {
    let mut load = Load::start().await;
    load.share("provider", 2, &["web-1:311", "web-2:298", "web-3:305"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    let holder = "document.querySelector('.lock .holder')";
    browser.wait_for(&format!("{holder}?.textContent === '2 of 2 held, 1 waiting'")).await;
    assert_eq!(browser.eval("document.querySelectorAll('.lock').length").await, 1);
    browser.click(".lock .break").await;
    browser.click("#confirm-permit option:last-child").await;
    assert_eq!(browser.eval("document.getElementById('confirm-holder').textContent").await, "web-2:298");
    browser.click("#confirm-yes").await;
    browser.wait_for(&format!("{holder}.title === 'web-1:311\\nweb-3:305'")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_dialog_preselects_a_permit_only_if_the_filter_leaves_one_holder() {
    let mut load = Load::start().await;
    load.share("provider", 3, &["web-1:311", "web-2:298", "web-3:305"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    let holders = "document.querySelector('.lock .holder')?.title";
    browser.wait_for(&format!("{holders} === 'web-1:311\\nweb-2:298\\nweb-3:305'")).await;
    browser.type_into("#filter", "web-3").await;
    browser.click(".lock .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("broke the lock").await;
    let left = load.manager("operator").await.inspect_all("provider").await.unwrap();
    let left: Vec<_> = left.iter().filter_map(|holder| holder.label.as_deref()).collect();
    assert_eq!(left, ["web-1:311", "web-2:298"]);

    // A backspace leaves `web-`, which matches both of them.
    browser.type_into("#filter", "\u{e003}").await;
    browser.wait_for(&format!("{holders} === 'web-1:311\\nweb-2:298'")).await;
    browser.click(".lock .break").await;
    assert_eq!(browser.eval("document.getElementById('confirm-yes').disabled").await, true);
    browser.close().await;
}

/// A browser opens at most six connections to one server, for all of its tabs.
#[tokio::test]
async fn a_break_works_with_six_tabs_open() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    for _ in 0..6 {
        browser.new_tab().await;
        browser.open(&load.address).await;
        browser.wait_to_see("report:monthly").await;
    }
    browser.click(".lock .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("broke the lock on report:monthly").await;
    assert!(!load.server.has("lock:report:monthly").await);
    browser.close().await;
}

#[tokio::test]
async fn a_failed_break_is_visible_on_a_phone_that_has_scrolled_down() {
    let load = Load::start().await;
    load.hold_many().await;
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 100").await;
    browser.scroll_to("[data-key='order:150']").await;
    browser.click("[data-key='order:150'] .break").await;
    load.server.command::<()>(&["SET", "lock:order:150", "the next holder"]).await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("failed to break the lock on order:150: that holder no longer holds the key").await;
    let scrolled = browser.eval("scrollY").await;
    assert!(scrolled.as_f64() > Some(844.0), "{scrolled}");
    browser.click("#dismiss").await;
    browser.wait_for("!document.body.innerText.includes('failed to break')").await;
    browser.close().await;
}

#[tokio::test]
async fn a_break_without_a_response_is_reported_as_unconfirmed() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("report:monthly").await;
    browser.click(".lock .break").await;
    load.signal(Signal::STOP);
    browser.click("#confirm-yes").await;
    browser.wait_to_see("break the lock on report:monthly, which may still take effect").await;
    browser.close().await;
}

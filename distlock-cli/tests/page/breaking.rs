//! The Break button: which lease it ends, and how the page reports the outcome.

use std::time::Duration;

use rustix::process::Signal;

use crate::{browser::Browser, gateway::Gateway, load::Load};

/// The labels of a semaphore's holders, with commas between them.
const HOLDERS: &str =
    "[...document.querySelectorAll('.permit')].map((item) => item.textContent.split(' ').pop()).join()";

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
    browser.wait_to_see("2 of 2 held, 1 waiting").await;
    assert_eq!(browser.eval("document.querySelectorAll('.lock').length").await, 1);
    browser.click(".lock .break").await;
    browser.click("#confirm-permit option:last-child").await;
    assert_eq!(browser.eval("document.getElementById('confirm-holder').textContent").await, "web-2:298");
    browser.click("#confirm-yes").await;
    browser.wait_for(&format!("{HOLDERS} === 'web-1:311,web-3:305'")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_dialog_preselects_a_permit_only_if_the_filter_leaves_one_holder() {
    let mut load = Load::start().await;
    load.share("provider", 3, &["web-1:311", "web-2:298", "web-3:305"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for(&format!("{HOLDERS} === 'web-1:311,web-2:298,web-3:305'")).await;
    browser.type_into("#filter", "web-3").await;
    browser.click(".lock .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("broke permit 2 of provider held by web-3:305").await;
    let left = load.manager("operator").await.inspect_all("provider").await.unwrap();
    let left: Vec<_> = left.iter().filter_map(|holder| holder.label.as_deref()).collect();
    assert_eq!(left, ["web-1:311", "web-2:298"]);

    // A backspace leaves `web-`, which matches both of them.
    browser.type_into("#filter", "\u{e003}").await;
    browser.wait_for(&format!("{HOLDERS} === 'web-1:311,web-2:298'")).await;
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

#[tokio::test]
async fn a_request_without_a_login_is_reported_as_failed() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    load.complete("nightly", "web-1:311").await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    for (subject, key, action) in [
        ("locks", "report:monthly", "break the lock on"),
        ("records", "nightly", "remove the completion record of"),
    ] {
        browser.click(&format!("#subject option[value={subject}]")).await;
        browser.wait_to_see(key).await;
        for status in gateway.rejections() {
            gateway.log_out("POST", status);
            browser.click(".break").await;
            browser.click("#confirm-yes").await;
            browser
                .wait_to_see(&format!("failed to {action} {key}: a proxy responded instead of distlock"))
                .await;
            browser.click("#dismiss").await;
        }
    }
    browser.close().await;
}

#[tokio::test]
async fn the_record_of_a_locked_key_can_be_removed() {
    let mut load = Load::start().await;
    load.complete("nightly", "web-1:311").await;
    load.hold("nightly", "worker-2:91").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.click("#subject option[value=records]").await;
    browser.wait_to_see("web-1:311").await;
    browser.click(".record .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("nightly can run again").await;
    browser.wait_to_see("no completion records").await;
    assert!(load.server.has("lock:nightly").await);
    browser.close().await;
}

#[tokio::test]
async fn a_record_that_was_replaced_is_not_reported_as_gone() {
    let load = Load::start().await;
    load.complete("nightly", "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.click("#subject option[value=records]").await;
    browser.wait_to_see("web-1:311").await;
    browser.click(".record .break").await;
    assert!(load.manager("operator").await.forget("nightly").await.unwrap());
    load.complete("nightly", "web-2:298").await;
    browser.click("#confirm-yes").await;
    browser
        .wait_to_see("failed to remove the completion record of nightly: a newer record has replaced it")
        .await;
    browser.wait_to_see("web-2:298").await;
    browser.close().await;
}

#[tokio::test]
async fn a_successful_break_does_not_hide_the_failure_of_another() {
    let mut load = Load::start().await;
    load.server.command::<()>(&["SET", "lock:first", "x"]).await;
    load.hold("second", "worker-2:91").await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 2").await;
    let delay = gateway.faults.posts.write().await;
    for key in ["first", "second"] {
        browser.click(&format!("[data-key={key}] .break")).await;
        browser.click("#confirm-yes").await;
        browser.wait_to_see(&format!("trying to break the lock on {key}")).await;
    }
    load.server.command::<()>(&["SET", "lock:first", "the next holder"]).await;
    drop(delay);
    browser.wait_to_see("broke the lock on second").await;
    browser.wait_to_see("failed to break the lock on first").await;
    // The success disappears by itself, and the failure stays.
    browser.wait_for("!document.body.innerText.includes('broke the lock')").await;
    browser.wait_to_see("failed to break the lock on first").await;
    browser.close().await;
}

#[tokio::test]
async fn the_dialog_names_the_chosen_permit_with_its_age_and_lease() {
    const LABELS: [&str; 2] = ["web-1:311", "backup-worker-7d9f8c6b5-x2k4q:1"];
    let mut load = Load::start().await;
    load.share("provider", 2, &LABELS).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    for (width, height, is_phone) in [(1240, 600, false), (320, 640, true)] {
        browser.emulate(width, height, is_phone, false).await;
        browser.wait_to_see("2 held").await;
        browser.click(".lock .break").await;
        for (permit, label) in LABELS.iter().enumerate() {
            browser.click(&format!("#confirm-permit option:nth-child({})", permit + 2)).await;
            let sentence = format!(
                r"/^provider is held by {label}, which has had permit {permit} for \d.*s \(lease \d.*s\)\.$/"
            );
            browser
                .wait_for(&format!("{sentence}.test(document.querySelector('#confirm p').innerText)"))
                .await;
        }
        let fits = "[...document.querySelectorAll('#confirm, #confirm p')].every((it) => it.scrollWidth <= it.clientWidth)";
        assert_eq!(browser.eval(fits).await, true, "{width} px");
        browser.click("#confirm button[value=no]").await;
    }
    browser.close().await;
}

#[tokio::test]
async fn each_break_or_removal_starts_a_scan() {
    let mut load = Load::start_with(&["--every", "1h", "--allow-break"]).await;
    load.server.command::<()>(&["SET", "lock:report", "x"]).await;
    load.complete("nightly", "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("another library").await;
    let confirm = async || {
        browser.click(".break").await;
        browser.click("#confirm-yes").await;
    };

    // This break fails, because the row is out of date.
    load.server.command::<()>(&["DEL", "lock:report"]).await;
    load.hold("report", "worker-2:91").await;
    confirm().await;
    browser.wait_to_see("worker-2:91").await;
    confirm().await;
    browser.wait_to_see("no locks are held").await;

    browser.click("#subject option[value=records]").await;
    browser.wait_to_see("nightly").await;
    confirm().await;
    browser.wait_to_see("no completion records").await;
    browser.close().await;
}

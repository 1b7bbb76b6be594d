//! The page warns while it gets no views, and recovers afterwards.

use std::{sync::atomic::Ordering, time::Duration};

use rustix::process::Signal;
use test_support::{RedisServer, eventually};
use tokio::time::sleep;

use crate::{SOON, browser::Browser, gateway::Gateway, load::Load};

const NO_WARNING: &str = "!document.body.innerText.includes('retrying')";

#[tokio::test]
async fn the_page_warns_while_distlock_is_stopped_and_shows_no_healthy_lease_as_expired() {
    let load = Load::start().await;
    // A lease so short that a countdown would reach 0 before the warning appears.
    let renewals = async {
        loop {
            load.server.command::<()>(&["SET", "lock:report", "x", "PX", "2000"]).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    let browser = Browser::start().await;
    let operator = async {
        browser.open(&load.address).await;
        browser.wait_to_see("report").await;
        load.signal(Signal::STOP);
        browser.wait_to_see("no response from distlock; retrying. This list is out of date").await;
        assert_ne!(browser.eval("document.querySelector('.left')?.textContent").await, "0ms");
        load.signal(Signal::CONT);
        browser.wait_for(NO_WARNING).await;
    };
    tokio::select! {
        () = renewals => {}
        () = operator => {}
    }
    browser.close().await;
}

#[tokio::test]
async fn a_scrolled_phone_warns_of_a_silent_connection_and_recovers() {
    let load = Load::start().await;
    load.hold_many().await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&gateway.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 100").await;
    browser.scroll_to("[data-key='order:150']").await;
    gateway.upstream.let_replies_flow(false);
    load.server.command::<()>(&["DEL", "lock:order:150"]).await;
    browser.wait_to_see("This list is out of date").await;
    // The pending request never gets a response, so the page has to send another one.
    gateway.upstream.strand();
    gateway.upstream.let_replies_flow(true);
    browser.wait_for(&format!("document.querySelectorAll('.lock').length === 99 && {NO_WARNING}")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_page_recovers_after_a_proxy_has_responded_with_502() {
    let mut load = Load::start().await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    browser.wait_to_see("no locks are held").await;
    gateway.faults.fail_next.store(true, Ordering::SeqCst);
    gateway.upstream.cut();
    eventually(SOON, async || !gateway.faults.fail_next.load(Ordering::SeqCst)).await;
    load.hold("report:monthly", "worker-2:91").await;
    browser.wait_to_see("report:monthly").await;
    browser.wait_for(NO_WARNING).await;
    browser.close().await;
}

#[tokio::test]
async fn an_expired_login_at_a_proxy_is_reported_as_such() {
    let load = Load::start().await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    browser.wait_to_see("no locks are held").await;
    let login_page = "200 OK\r\nContent-Type: text/html".to_owned();
    for status in gateway.rejections().into_iter().chain([login_page]) {
        gateway.log_out("GET", status);
        browser.wait_to_see("reload the page, and log in again. This list is out of date").await;
        gateway.log_in();
        browser.wait_for("!document.body.innerText.includes('out of date')").await;
    }
    browser.close().await;
}

#[tokio::test]
async fn an_old_view_shows_its_age() {
    let load = Load::start_with(&["--every", "1h"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("no locks are held").await;
    browser.wait_for(&format!("/updated .*s ago/.test(document.body.innerText) && {NO_WARNING}")).await;
    browser.close().await;
}

#[tokio::test]
async fn a_failed_scan_is_retried_before_a_long_interval_has_passed() {
    let mut load = Load::start_at(RedisServer::url, &["--every", "1h"]).await;
    let browser = Browser::start().await;
    load.server.stop();
    browser.open(&load.address).await;
    browser.wait_to_see("lock store error").await;
    load.server.restart();
    browser.wait_to_see("no locks are held").await;
    browser.close().await;
}

#[tokio::test]
async fn a_list_whose_filter_is_cleared_during_an_outage_is_marked_as_partial() {
    const ROWS: &str = "document.querySelectorAll('.lock').length";
    let load = Load::start_at(RedisServer::url, &["--every", "200ms"]).await;
    load.hold_many().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.type_into("#filter", "7").await;
    // The page filters by itself at first, and still has all rows then.
    browser.wait_for(&format!("view?.filter === '7' && {ROWS} === 19")).await;
    load.server.pause();
    browser.wait_to_see("This list is out of date").await;
    // This is a backspace.
    browser.type_into("#filter", "\u{e003}").await;
    browser.wait_to_see(r#"showing only the matches for "7""#).await;
    load.server.resume();
    browser.wait_for(&format!("{ROWS} === 100 && !document.body.innerText.includes('showing only')")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_dimmed_list_keeps_its_scroll_position_open_semaphore_and_focus_while_redis_is_paused() {
    const STATE: &str = "[scrollY, document.querySelectorAll('.lock').length, \
        document.querySelector('details')?.open, document.activeElement.tagName]";
    const IS_DIMMED: &str = "getComputedStyle(document.querySelector('main')).opacity < 1";
    // With the default timeouts, a scan soon fails.
    let mut load = Load::start_at(RedisServer::url, &["--every", "200ms"]).await;
    load.hold_many().await;
    load.share("order:150a", 2, &["web-1:311", "web-2:298"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 101").await;
    browser.scroll_to("[data-key='order:150a']").await;
    browser.click("summary").await;
    browser.wait_to_see("permit 1: web-2:298").await;
    let before = browser.eval(STATE).await;
    assert!(before[0].as_f64() > Some(0.0) && before[3] == "SUMMARY", "{before}");

    load.server.pause();
    browser.wait_to_see("lock store error").await;
    assert_eq!(browser.eval(STATE).await, before);
    assert_eq!(browser.eval(IS_DIMMED).await, true);
    browser.wait_to_see("This list is out of date").await;
    load.server.resume();
    browser.wait_for(&format!("!({IS_DIMMED}) && !document.body.innerText.includes('out of date')")).await;
    assert_eq!(browser.eval(STATE).await, before);
    browser.close().await;
}

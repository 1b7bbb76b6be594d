//! The token, and the ways to open the page.

use crate::{browser::Browser, gateway::Gateway, load::Load};

#[tokio::test]
async fn the_page_shows_nothing_without_the_token() {
    let mut load = Load::start_with(&[]).await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    browser.open(load.bare_address()).await;
    browser.wait_to_see("missing or invalid token; open the URL").await;
    let page = browser.eval("document.documentElement.outerHTML").await.to_string();
    assert!(
        !["report:monthly", "worker-2", "127.0.0.1"].iter().any(|secret| page.contains(secret)),
        "{page}"
    );

    browser.open(&load.address).await;
    browser.wait_to_see("report:monthly").await;
    let text = browser.eval("document.body.innerText").await.to_string();
    assert!(!text.contains("Break"), "there is no `--allow-break`: {text}");
    browser.close().await;
}

#[tokio::test]
async fn the_printed_url_works_in_a_tab_that_shows_the_page() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    // The tab has the token of an earlier `distlock ui` on the same port.
    browser.open(&format!("{}#token={}", load.bare_address(), "0".repeat(32))).await;
    browser.open(&load.address).await;
    break_the_lock(&browser).await;
    assert_eq!(browser.eval("location.href").await, load.bare_address());
    browser.close().await;
}

#[tokio::test]
async fn the_printed_url_works_under_the_path_of_a_proxy_also_after_a_reload() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let gateway = Gateway::to(&load).await;
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    browser.wait_to_see("report:monthly").await;
    browser.reload().await;
    break_the_lock(&browser).await;
    browser.close().await;
}

#[tokio::test]
async fn a_proxy_with_its_own_login_can_show_the_page_without_the_token() {
    let mut load = Load::start_with(&["--read-without-token"]).await;
    load.hold("report:monthly", "worker-2:91").await;
    let gateway = Gateway::to(&load).await;
    assert!(gateway.address.ends_with("/locks/"), "{}", gateway.address);
    let browser = Browser::start().await;
    browser.open(&gateway.address).await;
    browser.wait_to_see("report:monthly").await;
    browser.close().await;
}

async fn break_the_lock(browser: &Browser) {
    browser.wait_to_see("report:monthly").await;
    browser.click(".lock .break").await;
    browser.click("#confirm-yes").await;
    browser.wait_to_see("broke the lock on report:monthly").await;
}

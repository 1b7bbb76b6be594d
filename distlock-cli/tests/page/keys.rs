//! An operator can tell the keys on the page apart.

use std::collections::HashSet;

use serde_json::json;

use crate::{browser::Browser, load::Load};

/// A JavaScript function that returns the characters that an element draws, by line and from left to right.
const DRAWN: &str = "((element) => { \
    const [text, range, edge] = [element.firstChild, new Range(), element.getBoundingClientRect()]; \
    return [...text.data].map((char, at) => { \
            range.setStart(text, at); range.setEnd(text, at + 1); \
            return [char, range.getBoundingClientRect()]; }) \
        .filter(([, box]) => box.width > 0 && box.bottom <= edge.bottom + 2 && box.right <= edge.right + 2) \
        .sort(([, a], [, b]) => Math.abs(a.top - b.top) > 8 ? a.top - b.top : a.left - b.left) \
        .map(([char]) => char).join('').replaceAll('\\u00a0', ' ').trim(); })";

/// Holds the keys, and asserts that no two look the same in the list or in the dialog.
async fn assert_all_differ(keys: &[&str], width: u32) {
    let mut load = Load::start().await;
    for key in keys {
        load.hold(key, "web-1:311").await;
    }
    let browser = Browser::start().await;
    browser.emulate(width, 900, width < 500, false).await;
    browser.open(&load.address).await;
    browser.wait_for(&format!("document.querySelectorAll('.lock').length === {}", keys.len())).await;
    let (mut in_list, mut in_dialog) = (HashSet::new(), HashSet::new());
    for number in 1..=keys.len() {
        let row = format!(".lock:nth-child({number})");
        browser.scroll_to(&row).await;
        in_list.insert(browser.eval(&format!("{DRAWN}(document.querySelector('{row} .key'))")).await);
        browser.click(&format!("{row} .break")).await;
        in_dialog.insert(browser.eval(&format!("{DRAWN}(document.getElementById('confirm-key'))")).await);
        browser.click("#confirm button[value=no]").await;
    }
    assert_eq!([in_list.len(), in_dialog.len()], [keys.len(); 2], "{in_list:?}, {in_dialog:?}");
    browser.close().await;
}

#[tokio::test]
async fn keys_that_differ_in_their_spaces_look_different() {
    assert_all_differ(&["invoice 7", " invoice 7", "invoice 7 ", "invoice  7", "invoice\u{a0}7"], 1240).await;
}

#[tokio::test]
async fn keys_that_differ_in_their_order_or_in_an_escape_look_different() {
    assert_all_differ(&["שלום:1", "1:שלום", "job\u{200b}", r"job\u{200b}"], 1240).await;
}

#[tokio::test]
async fn a_phone_shows_the_end_of_a_long_key() {
    let start = "tenant:7:".repeat(13);
    assert_all_differ(&[&format!("{start}001"), &format!("{start}002")], 320).await;
}

#[tokio::test]
async fn each_button_has_its_key_in_its_accessible_name() {
    let mut load = Load::start().await;
    load.hold("report ", "worker-2:91").await;
    load.complete("nightly", "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("report").await;
    assert_eq!(browser.accessible_name(".lock .break").await, json!(r"Break report\u{20}"));
    browser.click("#subject option[value=records]").await;
    browser.wait_to_see("nightly").await;
    assert_eq!(browser.accessible_name(".record .break").await, "Remove nightly");
    browser.click(".record .break").await;
    assert_eq!(browser.accessible_name("#confirm-yes").await, "Remove record nightly");
    browser.close().await;
}

//! The page's layout and contrast on phones and desktops, in light and dark mode.

use crate::{
    browser::Browser,
    load::{Load, Run},
};

/// True if the page fits the window, and every control is on screen and large enough.
const FITS: &str = "document.documentElement.scrollWidth <= innerWidth \
    && [...document.querySelectorAll('main button, #filter, #subject')].every((element) => { \
        const box = element.getBoundingClientRect(); \
        return box.left >= 0 && box.right <= innerWidth + 0.5 && box.height >= 24; })";

/// The lowest WCAG contrast ratio between any text and its background.
const CONTRAST: &str = "(() => { \
    const light = (colour) => { \
        const [r, g, b] = colour.match(/[\\d.]+/g).map((n) => n / 255) \
            .map((n) => n <= 0.03928 ? n / 12.92 : ((n + 0.055) / 1.055) ** 2.4); \
        return 0.2126 * r + 0.7152 * g + 0.0722 * b; }; \
    const behind = (element) => { \
        for (; element; element = element.parentElement) { \
            const colour = getComputedStyle(element).backgroundColor; \
            if (!colour.endsWith(', 0)') && colour !== 'transparent') return colour; } \
        return 'rgb(255, 255, 255)'; }; \
    return Math.min(...[...document.querySelectorAll('main *, header *, #status')] \
        .filter((element) => element.innerText) \
        .map((element) => { \
            const [a, b] = [getComputedStyle(element).color, behind(element)].map(light).sort((a, b) => b - a); \
            return (a + 0.05) / (b + 0.05); })); })()";

#[tokio::test]
async fn the_page_fits_phones_and_desks_and_can_be_read_in_light_and_dark() {
    let mut load = Load::shop().await;
    load.hold(&"a-key-without-a-place-to-break-".repeat(4), "web-1:311").await;
    load.complete("nightly:2026-12-26", "web-1:311").await;
    let browser = Browser::start().await;
    for (width, height, is_phone) in
        [(320, 640, true), (390, 844, true), (768, 1024, false), (1440, 900, false)]
    {
        for is_dark in [false, true] {
            browser.emulate(width, height, is_phone, is_dark).await;
            browser.open(&load.address).await;
            browser.wait_for("document.querySelectorAll('.lock').length === 5").await;
            browser.wait_for("document.querySelectorAll('.lock .break').length === 5").await;
            let case = format!("{width} x {height}, dark: {is_dark}");
            assert_eq!(browser.eval("innerWidth").await, width, "{case}");
            assert_eq!(browser.eval(FITS).await, true, "{case}");
            let contrast = browser.eval(CONTRAST).await.as_f64().expect("a number");
            assert!(contrast >= 4.5, "{case}: {contrast}");
            let paper = browser.eval("getComputedStyle(document.body).backgroundColor").await;
            assert_eq!(paper != "rgb(255, 255, 255)", is_dark, "{case}: {paper}");
            browser.click("#subject option[value=records]").await;
            browser.wait_for("document.querySelectorAll('.record .break').length === 1").await;
            assert_eq!(browser.eval(FITS).await, true, "records, {case}");
            let contrast = browser.eval(CONTRAST).await.as_f64().expect("a number");
            assert!(contrast >= 4.5, "records, {case}: {contrast}");
            browser.click("#subject option[value=locks]").await;
        }
    }
    browser.close().await;
}

#[tokio::test]
async fn the_jobs_fit_phones_and_desks_and_can_be_read_in_light_and_dark() {
    // A row clips its content, so a cell can be cut off inside the window.
    const IS_WHOLE: &str = "[...document.querySelectorAll('.job div')].every((part) => \
        part.getBoundingClientRect().right <= part.closest('.job').getBoundingClientRect().right + 0.5)";
    let load = Load::start().await;
    load.schedule_one_of_each().await;
    load.schedule(&"a_key_without_a_place_to_break_".repeat(4), Run::Hangs).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.click("#subject option[value=jobs]").await;
    browser.wait_for("document.querySelectorAll('.job').length === 5").await;
    for (width, is_phone) in [(320, true), (390, true), (740, false), (900, false), (1440, false)] {
        for is_dark in [false, true] {
            browser.emulate(width, 1400, is_phone, is_dark).await;
            browser.wait_for(&format!("innerWidth === {width}")).await;
            let case = format!("{width} px, dark: {is_dark}");
            assert_eq!(browser.eval(&format!("{FITS} && {IS_WHOLE}")).await, true, "{case}");
            let contrast = browser.eval(CONTRAST).await.as_f64().expect("a number");
            assert!(contrast >= 4.5, "{case}: {contrast}");
        }
    }
    browser.close().await;
}

#[tokio::test]
async fn no_window_width_cuts_off_a_button() {
    // A row clips its content, so a button can be cut off inside the window.
    const IS_WHOLE: &str = "document.querySelector('.break').getBoundingClientRect().right \
        <= document.querySelector('.lock').getBoundingClientRect().right";
    let load = Load::start().await;
    // Enough rows for a scrollbar.
    load.hold_many().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("order:100").await;
    for width in (724..=916).step_by(8) {
        browser.emulate(width, 600, false, false).await;
        browser.wait_for(&format!("innerWidth === {width}")).await;
        assert_eq!(browser.eval(IS_WHOLE).await, true, "{width} px");
    }
    browser.close().await;
}

#[tokio::test]
async fn the_rows_do_not_move_when_the_header_shows_the_age_of_the_view_or_larger_totals() {
    /// Returns how far the list moves when the header gets longer texts.
    const SHIFT: &str = "(() => { \
        const top = (texts) => { \
            ['scanned', 'holders', 'waiters', 'rate', 'longest'] \
                .forEach((id, at) => document.getElementById(id).textContent = texts[at]); \
            return document.querySelector('main').offsetTop; }; \
        return top(['updated 59m 59s ago', '10000', '10000', '1000.0', '59m 59s']) - top(['', '1', '0', '0.0', '-']); })()";
    let load = Load::start_with(&["--every", "5s", "--allow-break"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("updated ").await;
    for width in (320..=1440).step_by(60) {
        browser.emulate(width, 600, false, false).await;
        browser.wait_for(&format!("innerWidth === {width}")).await;
        assert_eq!(browser.eval(SHIFT).await, 0, "{width} px");
    }
    browser.close().await;
}

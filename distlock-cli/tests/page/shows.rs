//! The page's content and behaviour.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::{SOON, browser::Browser, load::Load};

/// Returns a JavaScript expression that selects the row of a key.
pub(crate) fn row(key: &str) -> String {
    format!("document.querySelector('[data-key={}]')", serde_json::to_string(key).unwrap())
}

#[tokio::test]
async fn the_page_shows_the_locks_of_a_server_under_load() {
    let load = Load::shop().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 4").await;
    let monthly = row("report:monthly");
    browser.wait_for(&format!("{monthly}.innerText.includes('worker-2:91')")).await;
    // This key has two waiters.
    let contended = row("order:1042");
    browser.wait_for(&format!("{contended}.querySelector('.queue').textContent.startsWith('2 (')")).await;
    browser.wait_for("Number(document.getElementById('rate').textContent) > 0.5").await;
    browser.wait_for("document.getElementById('longest').textContent !== '-'").await;
    browser.close().await;
}

#[tokio::test]
async fn a_lease_counts_down_until_it_is_renewed() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    let width = "parseFloat(document.querySelector('.bar i').style.width)";
    let before = browser.eval(width).await.as_f64().expect("a width");
    browser.wait_for(&format!("{width} < {}", before - 3.0)).await;
    browser.close().await;
}

#[tokio::test]
async fn the_filter_hides_other_keys_and_holders() {
    let load = Load::shop().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 4").await;
    browser.type_into("#filter", "MONTHLY").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    assert_eq!(browser.eval("document.querySelector('.key').textContent").await, "report:monthly");
    browser.eval("document.getElementById('filter').value = ''").await;
    browser.type_into("#filter", "worker-2").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    browser.type_into("#filter", "-nobody").await;
    let status = "document.getElementById('status').textContent";
    browser.wait_for(&format!("{status} === 'no key or holder matches the filter'")).await;
    browser.close().await;
}

#[tokio::test]
async fn records_are_shown_on_request_without_a_lease_and_can_be_removed() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    load.complete("nightly", "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    let keys = "[...document.querySelectorAll('.key')].map((key) => key.textContent).join()";
    browser.wait_for(&format!("{keys} === 'report:monthly'")).await;
    browser.click("#subject option[value=records]").await;
    browser.wait_for(&format!("{keys} === 'nightly'")).await;
    browser.wait_for("document.querySelector('.record .started').textContent.endsWith(' ago')").await;
    assert_eq!(browser.eval("document.querySelectorAll('.lock, .bar').length").await, 0);
    let text = browser.eval("document.body.innerText").await.to_string();
    assert!(text.contains("Completed by") && !text.contains("Lease left"), "{text}");
    browser.click(".record .break").await;
    browser.wait_to_see("will repeat the work").await;
    browser.click("#confirm-yes").await;
    browser.wait_for(&format!("{keys} === ''")).await;
    browser.click("#subject option[value=locks]").await;
    browser.wait_for(&format!("{keys} === 'report:monthly'")).await;
    browser.close().await;
}

#[tokio::test]
async fn a_key_is_text_and_never_markup() {
    let mut load = Load::start().await;
    let evil = "<img src=x onerror=\"document.title='evil'\"><script>document.title='evil'</script>";
    load.hold(evil, "<b>pod</b>").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    assert_eq!(browser.eval("document.querySelector('.key').textContent").await, evil);
    assert_eq!(browser.eval("document.querySelectorAll('.lock img, .lock script, .lock b').length").await, 0);
    assert_eq!(browser.eval("document.title.startsWith('distlock 127.0.0.1:')").await, true);
    browser.close().await;
}

#[tokio::test]
async fn invisible_and_reordering_characters_are_escaped_as_in_ls() {
    let mut load = Load::start().await;
    for key in ["job", "job\r", "job\u{200b}", "job\u{202e}21"] {
        load.hold(key, "web-1:311").await;
    }
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 4").await;
    let keys = browser.eval("[...document.querySelectorAll('.key')].map((key) => key.textContent)").await;
    assert_eq!(keys, json!(["job", "job\\u{d}", "job\\u{200b}", "job\\u{202e}21"]));

    // The filter, the dialog and the outcome use the same spelling, and the break still gets the real key.
    browser.type_into("#filter", "job\\u{d}").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    browser.click(".lock .break").await;
    assert_eq!(browser.eval("document.getElementById('confirm-key').textContent").await, "job\\u{d}");
    browser.click("#confirm-yes").await;
    browser.wait_to_see("broke the lock on job\\u{d} held by").await;
    assert_eq!((load.server.has("lock:job").await, load.server.has("lock:job\r").await), (true, false));
    browser.close().await;
}

#[tokio::test]
async fn a_mistyped_prefix_is_shown() {
    let mut load = Load::start_with(&["ordr:"]).await;
    load.hold("order:42", "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("ordr:* at 127.0.0.1").await;
    browser.wait_to_see("no locks are held with the prefix \"ordr:\"").await;
    browser.click("#subject option[value=records]").await;
    browser.wait_to_see("no completion records with the prefix \"ordr:\"").await;
    browser.close().await;
}

#[tokio::test]
async fn the_filter_searches_all_holders_also_those_that_the_page_does_not_show() {
    let load = Load::start().await;
    let set = "for i = 1000, 2999 do redis.call('SET', 'lock:order:' .. i, 'x') end";
    load.server.command::<()>(&["EVAL", set, "0"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1000").await;
    let status = "document.getElementById('status').textContent";
    browser.wait_for(&format!("{status}.startsWith('showing the 1000 locks')")).await;
    browser.type_into("#filter", "ORDER:2999").await;
    browser.wait_for("document.querySelector('.key')?.textContent === 'order:2999'").await;
    browser.wait_for(&format!("{status} === ''")).await;
    browser.type_into("#filter", "0").await;
    browser.wait_for(&format!("{status} === 'no key or holder matches the filter'")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_filter_of_the_records_only_matches_what_a_row_shows() {
    let load = Load::start().await;
    // The oldest record is not among the 1,000 that the page gets.
    load.complete("order:7:complete", "web-1:311").await;
    load.complete_all((0..1_100).map(|number| format!("job:{number}")), "web-1:311").await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.click("#subject option[value=records]").await;
    browser.type_into("#filter", "complete").await;
    browser.wait_to_see("order:7:complete").await;
    browser.wait_for("document.getElementById('status').textContent === ''").await;
    browser.close().await;
}

#[tokio::test]
async fn the_filter_finds_a_key_that_is_pasted_with_spaces() {
    let load = Load::start().await;
    load.hold_many().await;
    load.server.command::<()>(&["SET", "lock:order:15", "x"]).await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.type_into("#filter", " order:15").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 11").await;
    browser.type_into("#filter", " ").await;
    browser.wait_for("document.querySelectorAll('.lock').length === 1").await;
    browser.close().await;
}

#[tokio::test]
async fn everything_comes_from_distlock() {
    let load = Load::shop().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 4").await;
    let elsewhere = "performance.getEntriesByType('resource').map((entry) => entry.name)\
                     .filter((name) => !name.startsWith(location.origin) && !name.startsWith('data:'))";
    assert_eq!(browser.eval(elsewhere).await, json!([]));
    browser.close().await;
}

#[tokio::test]
async fn the_page_says_when_the_server_has_gone_and_goes_on() {
    let mut load = Load::shop().await;
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for("document.querySelectorAll('.lock').length === 4").await;
    load.server.stop();
    browser.wait_to_see("lock store error").await;
    // A page that is opened now has no earlier list, and does not claim that no locks are held.
    browser.reload().await;
    browser.wait_to_see("lock store error").await;
    browser.wait_to_see("127.0.0.1").await;
    assert_eq!(browser.eval("document.getElementById('holders').textContent").await, "-");
    load.server.restart();
    browser.wait_for("!document.body.innerText.includes('lock store error')").await;
    browser.close().await;
}

#[tokio::test]
async fn ages_do_not_depend_on_the_clock_of_the_browser() {
    let mut load = Load::start().await;
    load.hold("report:monthly", "worker-2:91").await;
    load.complete("nightly", "web-1:311").await;
    let browser = Browser::start().await;
    browser.run_before_each_page("{ const now = Date.now; Date.now = () => now() - 600_000; }").await;
    browser.open(&load.address).await;
    browser.wait_for(r"/^[\d.]+s$/.test(document.querySelector('.age')?.textContent)").await;
    browser.click("#subject option[value=records]").await;
    browser.wait_for(r"/^[\d.]+s ago$/.test(document.querySelector('.started')?.textContent)").await;
    browser.close().await;
}

#[tokio::test]
async fn a_phone_lists_the_holders_of_a_semaphore_without_a_break_button() {
    let mut load = Load::start_with(&["--every", "200ms"]).await;
    load.share("provider", 2, &["web-1:311", "web-2:298"]).await;
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&load.address).await;
    browser.wait_to_see("2 held").await;
    browser.click(".lock summary").await;
    browser.wait_to_see("permit 0: web-1:311").await;
    browser.wait_to_see("permit 1: web-2:298").await;
    browser.close().await;
}

#[tokio::test]
async fn each_holder_of_a_semaphore_has_its_own_age_and_lease() {
    let load = Load::start().await;
    let acquire = async |owner, minutes: u64| {
        let request = load.manager(owner).await.lock("provider").permits(2);
        request.ttl(Duration::from_secs(60 * minutes + 59)).acquire().await.unwrap()
    };
    let browser = Browser::start().await;
    browser.emulate(390, 844, true, false).await;
    browser.open(&load.address).await;
    let _old = acquire("web-1:311", 20).await;
    browser.wait_for(r"/^[2-9]\.\ds$|^\d\ds$/.test(document.querySelector('.age')?.textContent)").await;
    let _new = acquire("web-2:298", 40).await;
    browser.wait_to_see("2 held").await;
    browser.click(".lock summary").await;
    // The first holder is the older one, and has the shorter lease.
    let differ = |holders| {
        format!(
            "(([first, second]) => Number(first?.[1]) > Number(second?.[1]) && Number(first[2]) < Number(second[2]))(\
             [...document.querySelectorAll('{holders}')].map((holder) => /held ([\\d.]+)s.*lease (\\d+)m/.exec(holder.textContent)))"
        )
    };
    browser.wait_to_see("lease 40m").await;
    browser.wait_for(&differ(".lock li")).await;
    browser.click(".lock .break").await;
    browser.wait_for(&differ("#confirm-permit option:enabled")).await;
    browser.close().await;
}

#[tokio::test]
async fn the_dialog_and_the_row_say_that_they_list_only_some_holders() {
    const NOTE: &str = "Only 64 of 70 holders are listed, oldest first.";
    let load = Load::start().await;
    let (locks, mut guards) = (load.manager("web-1:311").await, Vec::new());
    for _ in 0..70 {
        guards.push(locks.lock("provider").permits(70).acquire().await.unwrap());
    }
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("70 held").await;
    browser.click(".lock .break").await;
    browser.wait_to_see(NOTE).await;
    browser.click("#confirm button[value=no]").await;
    browser.click(".lock summary").await;
    browser.wait_to_see(NOTE).await;
    browser.close().await;
}

#[tokio::test]
async fn a_small_semaphore_lists_its_oldest_holder_first() {
    let load = Load::start().await;
    let acquire = async |owner| {
        // Ages are in whole milliseconds.
        sleep(Duration::from_millis(2)).await;
        load.manager(owner).await.lock("provider").permits(2).acquire().await.unwrap()
    };
    let (first, _stuck) = (acquire("first").await, acquire("stuck").await);
    first.release().await.unwrap();
    let _newest = acquire("newest").await;

    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("2 held").await;
    let listed = "[...document.querySelectorAll('.permit')].map((item) => item.textContent)";
    assert_eq!(browser.eval(listed).await, json!(["permit 1: stuck", "permit 0: newest"]));
    browser.close().await;
}

#[tokio::test]
async fn a_large_semaphore_lists_its_oldest_holders() {
    let load = Load::start().await;
    let acquire = async |owner, count| {
        // Ages are in whole milliseconds.
        sleep(Duration::from_millis(2)).await;
        let (locks, mut guards) = (load.manager(owner).await, Vec::new());
        for _ in 0..count {
            guards.push(locks.lock("provider").permits(70).wait(SOON).acquire().await.unwrap());
        }
        guards
    };
    let mut guards = acquire("stuck", 70).await;
    for guard in guards.extract_if(.., |guard| guard.permit() != 67) {
        guard.release().await.unwrap();
    }
    guards.extend(acquire("older", 69).await);
    for guard in guards.extract_if(.., |guard| guard.permit() < 6) {
        guard.release().await.unwrap();
    }
    guards.extend(acquire("newest", 6).await);

    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_to_see("70 held").await;
    browser.click(".lock summary").await;
    let listed =
        browser.eval("[...document.querySelectorAll('.permit')].map((item) => item.textContent)").await;
    let listed: Vec<String> = serde_json::from_value(listed).unwrap();
    assert_eq!((listed.len(), listed[0].as_str()), (64, "permit 67: stuck"));
    assert!(listed[1..].iter().all(|holder| holder.ends_with("older")), "{listed:?}");
    browser.close().await;
}

#[tokio::test]
async fn the_age_of_a_new_holder_is_not_shown_as_a_wait() {
    const TOTALS: &str = "['waiters', 'longest'].map((id) => document.getElementById(id).textContent)";
    let load = Load::start().await;
    let first = load.manager("web-1:311").await.lock("report").acquire().await.unwrap();
    let waiter = tokio::spawn(load.manager("web-2:298").await.lock("report").wait_forever().acquire());
    let browser = Browser::start().await;
    browser.open(&load.address).await;
    browser.wait_for(&format!("{TOTALS}[0] === '1' && {TOTALS}[1] !== '-'")).await;
    first.release().await.unwrap();
    let _second = waiter.await.unwrap().unwrap();
    browser.wait_to_see("web-2:298").await;
    browser.wait_for(&format!("{TOTALS}[0] === '0'")).await;
    assert_eq!(browser.eval(TOTALS).await, json!(["0", "-"]));
    browser.close().await;
}

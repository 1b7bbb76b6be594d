//! A headless browser, controlled through `chromedriver` with the `WebDriver` protocol.

use std::{
    path::PathBuf,
    process::Stdio,
    sync::Mutex,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use reqwest::{Client, Method};
use serde_json::{Value, json};
use test_support::{free_port, in_time};
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use crate::SOON;

/// A browser with one window. It is closed when the value is dropped.
pub(crate) struct Browser {
    client: Client,
    /// The URL of the `WebDriver` session.
    session: String,
    _driver: Child,
    profile: PathBuf,
    /// When the latest click or tap ended.
    clicked_at: Mutex<Option<Instant>>,
}

/// The pause between separate clicks. The page takes a faster pair for a double tap.
const CLICK_PAUSE: Duration = Duration::from_millis(550);

const FLAGS: [&str; 10] = [
    // With a pipe instead of a port, the browser exits when the driver is killed, as after a failed test.
    "--remote-debugging-pipe",
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// A JavaScript function that returns whether a user can see the top and the bottom of an element.
pub(crate) const IS_VISIBLE: &str = "((element) => { \
    const box = element.getClientRects()[0]; \
    return Boolean(box) && [box.top + 2, box.bottom - 2] \
        .every((y) => document.elementFromPoint(box.left + box.width / 2, y) === element); })";

impl Browser {
    /// Starts a browser with an empty profile.
    pub(crate) async fn start() -> Self {
        let port = free_port();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("chromedriver starts: ./test.sh ui installs it");
        let (client, address) = (Client::new(), format!("http://127.0.0.1:{port}"));
        let ready = async {
            while client.get(format!("{address}/status")).send().await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        in_time(SOON, ready).await;
        let profile = std::env::temp_dir().join(format!("distlock-browser-{}-{port}", std::process::id()));
        let mut flags: Vec<_> = FLAGS.map(str::to_owned).into();
        flags.push(format!("--user-data-dir={}", profile.display()));
        let options = json!({ "args": flags });
        let wanted = json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": options } } });
        let reply = send(&client, Method::POST, &format!("{address}/session"), Some(&wanted)).await;
        let id = reply["sessionId"].as_str().expect("a session");
        Self {
            client,
            session: format!("{address}/session/{id}"),
            _driver: driver,
            profile,
            clicked_at: Mutex::default(),
        }
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        send(&self.client, Method::POST, &format!("{}/{path}", self.session), Some(&body)).await
    }

    /// Navigates to a URL.
    pub(crate) async fn open(&self, address: &str) {
        self.post("url", json!({ "url": address })).await;
    }

    pub(crate) async fn reload(&self) {
        self.post("refresh", json!({})).await;
    }

    /// Opens a new tab, and switches to it.
    pub(crate) async fn new_tab(&self) {
        let tab = self.post("window/new", json!({ "type": "tab" })).await;
        self.post("window", json!({ "handle": tab["handle"] })).await;
    }

    /// Evaluates a JavaScript expression.
    pub(crate) async fn eval(&self, expression: &str) -> Value {
        self.post("execute/sync", json!({ "script": format!("return ({expression});"), "args": [] })).await
    }

    /// Waits until a JavaScript expression is true.
    pub(crate) async fn wait_for(&self, expression: &str) {
        let end = Instant::now() + SOON;
        while self.eval(expression).await != true {
            let page = self.eval("document.body.innerText").await;
            assert!(Instant::now() < end, "`{expression}` did not become true; the page shows:\n{page}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the page shows a text in a place that is on the screen and not covered.
    pub(crate) async fn wait_to_see(&self, text: &str) {
        let text = json!(text);
        self.wait_for(&format!(
            "[...document.querySelectorAll('body *')]\
             .filter((element) => !element.children.length && element.textContent.includes({text})).some({IS_VISIBLE})"
        ))
        .await;
    }

    /// Scrolls the element that matches a CSS selector to the middle of the screen, and waits until it is drawn.
    pub(crate) async fn scroll_to(&self, selector: &str) {
        let element = format!("document.querySelector({})", json!(selector));
        // Rows are laid out when they come near the screen, which moves the rows after them.
        self.wait_for(&format!(
            "(() => {{ const before = {element}.getBoundingClientRect().top; \
             {element}.scrollIntoView({{ block: 'center' }}); \
             return {element}.firstChild.checkVisibility({{ contentVisibilityAuto: true }}) \
                 && Math.abs({element}.getBoundingClientRect().top - before) < 1; }})()"
        ))
        .await;
    }

    /// Returns the `WebDriver` path of the element that matches a CSS selector.
    async fn find(&self, selector: &str) -> String {
        let found = self.post("element", json!({ "using": "css selector", "value": selector })).await;
        let id = found.as_object().and_then(|found| found.values().next()).and_then(Value::as_str);
        format!("element/{}", id.expect("an element"))
    }

    /// Clicks the element that matches a CSS selector. The element must be visible.
    pub(crate) async fn click(&self, selector: &str) {
        self.as_gesture(async {
            self.post(&format!("{}/click", self.find(selector).await), json!({})).await
        })
        .await;
    }

    /// Taps a point of the screen several times, with 200 ms between the taps.
    pub(crate) async fn tap(&self, point: [f64; 2], times: usize) {
        self.tap_each(&vec![point; times], Duration::from_millis(200)).await;
    }

    /// Taps these points of the screen, one in each `interval`.
    ///
    /// The events carry the times at which a finger would make them, so a busy host cannot stretch the gesture.
    pub(crate) async fn tap_each(&self, points: &[[f64; 2]], interval: Duration) {
        self.devtools("Emulation.setTouchEmulationEnabled", json!({ "enabled": true })).await;
        self.as_gesture(async {
            let mut time = unix_time();
            for [x, y] in points {
                for (kind, points) in [("touchStart", json!([{ "x": x, "y": y }])), ("touchEnd", json!([]))] {
                    let event =
                        json!({ "type": kind, "touchPoints": points, "timestamp": time.as_secs_f64() });
                    self.devtools("Input.dispatchTouchEvent", event).await;
                    time += interval / 2;
                    sleep(time.saturating_sub(unix_time())).await;
                }
            }
            // The click follows its touch, and the next pause must start after it.
            self.eval("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))").await;
        })
        .await;
    }

    /// Clicks a point with the mouse, presses the button again after 200 ms, and holds it down for a second.
    pub(crate) async fn click_and_hold(&self, [x, y]: [f64; 2]) {
        self.as_gesture(async {
            let start = unix_time();
            for (kind, ms) in
                [("mousePressed", 0), ("mouseReleased", 100), ("mousePressed", 200), ("mouseReleased", 1_200)]
            {
                let time = start + Duration::from_millis(ms);
                sleep(time.saturating_sub(unix_time())).await;
                let event = json!({
                    "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1, "timestamp": time.as_secs_f64()
                });
                self.devtools("Input.dispatchMouseEvent", event).await;
            }
        })
        .await;
    }

    /// Runs input that is separate from the previous click.
    async fn as_gesture(&self, input: impl Future) {
        let previous = *self.clicked_at.lock().expect("the time");
        sleep(previous.map_or(Duration::ZERO, |at| CLICK_PAUSE.saturating_sub(at.elapsed()))).await;
        input.await;
        *self.clicked_at.lock().expect("the time") = Some(Instant::now());
    }

    /// Types into the element that matches a CSS selector.
    pub(crate) async fn type_into(&self, selector: &str, text: &str) {
        self.post(&format!("{}/value", self.find(selector).await), json!({ "text": text })).await;
    }

    /// Returns what a screen reader calls the element that matches a CSS selector.
    pub(crate) async fn accessible_name(&self, selector: &str) -> Value {
        let path = format!("{}/{}/computedlabel", self.session, self.find(selector).await);
        send(&self.client, Method::GET, &path, None).await
    }

    /// Runs a script at the start of each page that is opened from now on.
    pub(crate) async fn run_before_each_page(&self, script: &str) {
        self.devtools("Page.addScriptToEvaluateOnNewDocument", json!({ "source": script })).await;
    }

    /// Emulates a device's screen size and colour scheme.
    pub(crate) async fn emulate(&self, width: u32, height: u32, is_phone: bool, is_dark: bool) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 2, "mobile": is_phone });
        self.devtools("Emulation.setDeviceMetricsOverride", size).await;
        let colours = if is_dark { "dark" } else { "light" };
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": colours }] });
        self.devtools("Emulation.setEmulatedMedia", features).await;
    }

    async fn devtools(&self, command: &str, parameters: Value) {
        self.post("goog/cdp/execute", json!({ "cmd": command, "params": parameters })).await;
    }

    /// Takes a screenshot, and returns it as a Base64-encoded PNG.
    pub(crate) async fn picture(&self) -> String {
        let path = format!("{}/screenshot", self.session);
        let reply = send(&self.client, Method::GET, &path, None).await;
        reply.as_str().expect("a picture").to_owned()
    }

    /// Closes the browser.
    pub(crate) async fn close(self) {
        send(&self.client, Method::DELETE, &self.session, None).await;
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.profile);
    }
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock")
}

async fn send(client: &Client, method: Method, address: &str, body: Option<&Value>) -> Value {
    let mut request = client.request(method, address);
    if let Some(body) = body {
        request = request.json(body);
    }
    let response = in_time(SOON, request.send()).await.expect("chromedriver answers");
    let is_success = response.status().is_success();
    let reply: Value = response.json().await.expect("JSON");
    assert!(is_success, "{address}: {reply}");
    reply["value"].clone()
}

//! `respond` on handlers that were not written for distlock, through real HTTP.

mod actix;
mod actix_detached;
mod axum;

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use distlock::LockManager;
use futures_util::future::join_all;
use test_support::{RedisServer, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The work for this ID fails.
const FAILING: u64 = 0;
/// The work for IDs from this one on never finishes.
const FIRST_ENDLESS: u64 = 1000;

/// The state of the handlers. Each locks `todo:{id}`.
struct Todos {
    locks: LockManager,
    started: AtomicUsize,
}

impl Todos {
    async fn on(server: &RedisServer) -> Self {
        // A lost lock is noticed after a third of the TTL.
        let builder = LockManager::builder().url(server.url()).ttl(Duration::from_secs(9));
        let locks = builder.connect_timeout(TIMEOUT).response_timeout(TIMEOUT).connect().await.unwrap();
        Self { locks, started: AtomicUsize::new(0) }
    }

    /// Does a handler's work. Returns the number of calls so far, or `None` if the work fails.
    async fn work(&self, id: u64) -> Option<usize> {
        let calls = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        if id >= FIRST_ENDLESS {
            std::future::pending::<()>().await;
        }
        (id != FAILING).then_some(calls)
    }

    fn started(&self) -> usize {
        self.started.load(Ordering::SeqCst)
    }
}

/// A route's name, and the status and the body of its handler's own response.
type Route = (&'static str, u16, &'static str);

struct Client {
    http: reqwest::Client,
    address: String,
}

impl Client {
    fn new(address: String) -> Self {
        let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).timeout(TIMEOUT);
        Self { http: http.build().unwrap(), address }
    }

    async fn post(&self, route: &str, id: u64) -> reqwest::Response {
        self.http.post(format!("http://{}/{route}/{id}", self.address)).send().await.unwrap()
    }

    async fn expect(&self, route: &str, id: u64, status: u16, body: &str) {
        let response = self.post(route, id).await;
        assert_eq!(response.status(), status, "{route}");
        assert_eq!(response.text().await.unwrap(), body, "{route}");
    }

    async fn expect_problem(&self, route: &str, id: u64, status: u16, kind: &str) {
        let response = self.post(route, id).await;
        assert_eq!(response.status(), status, "{route}");
        assert_eq!(response.headers()["content-type"], "application/problem+json", "{route}");
        let should_retry = matches!(kind, "busy" | "unavailable");
        assert_eq!(response.headers().contains_key("retry-after"), should_retry, "{route}");
        let problem: serde_json::Value = response.json().await.unwrap();
        assert_eq!(problem["type"], format!("urn:distlock:{kind}"), "{route}");
    }
}

/// Calls each route with a free, a busy and a lost lock, and with the store down.
async fn check_every_outcome(mut server: RedisServer, todos: &Todos, client: &Client, routes: &[Route]) {
    let held = todos.locks.lock("todo:2").ttl(TIMEOUT).acquire().await.unwrap();
    for &(route, status, body) in routes {
        client.expect(route, 1, status, body).await;
        client.expect_problem(route, 2, 409, "busy").await;
    }
    assert_eq!(todos.started(), routes.len(), "a handler ran although its key was busy");
    held.release().await.unwrap();

    let requests = || routes.iter().map(|(route, ..)| route).zip(FIRST_ENDLESS..);
    let lost = join_all(requests().map(|(route, id)| client.expect_problem(route, id, 500, "lost")));
    tokio::join!(lost, async {
        eventually(TIMEOUT, || async { todos.started() == 2 * routes.len() }).await;
        server.command::<()>(&["FLUSHALL"]).await;
    });

    server.stop();
    join_all(requests().map(|(route, id)| client.expect_problem(route, id, 503, "unavailable"))).await;
    assert_eq!(todos.started(), 2 * routes.len(), "a handler ran although the store was down");
}

/// Checks routes with `once`. Their handlers respond with `failure` if the work fails, and otherwise with 200.
async fn check_completion(client: &Client, routes: &[(&str, u16)]) {
    for (&(route, failure), id) in routes.iter().zip(1..) {
        for _attempt in 0..2 {
            assert_eq!(client.post(route, FAILING).await.status(), failure, "{route}");
        }
        assert_eq!(client.post(route, id).await.status(), 200, "{route}");
        client.expect_problem(route, id, 409, "already-done").await;
    }
}

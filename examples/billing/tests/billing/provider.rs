//! A payment provider that charges each idempotency key once, and logs every request.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Redirect, Response},
    routing::{get, post},
};
use serde::Deserialize;
use tokio::{net::TcpListener, time::sleep};

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
pub(crate) struct Charge {
    pub(crate) customer: i64,
    pub(crate) cents: i64,
}

pub(crate) struct Request {
    pub(crate) key: String,
    pub(crate) charge: Charge,
    pub(crate) arrived: Instant,
    /// Cleared by the response, or when the service closes the connection.
    is_open: bool,
}

impl Request {
    pub(crate) fn is_renewal(&self) -> bool {
        self.key.starts_with("renewal:")
    }
}

/// A fault for all customers. A request that it rejects takes no money.
#[derive(Clone, Copy)]
pub(crate) enum Outage {
    Status(StatusCode),
    /// Responds with a 500, and saves that response under the idempotency key.
    SavedErrors,
    /// Redirects to a page that responds with a 200.
    Maintenance,
    /// Responds with a 429 after this many accepted requests in one second.
    RateLimit(usize),
}

/// The provider's log, and the faults that a test has staged.
#[derive(Default)]
pub(crate) struct Log {
    /// Includes the repeats that an idempotency key has made harmless.
    pub(crate) requests: Vec<Request>,
    /// Whether the first request with each key was accepted.
    is_accepted: HashMap<String, bool>,
    pub(crate) most_calls: usize,
    pub(crate) most_renewals: usize,
    /// Counts the requests that were rejected at once, which are not in `requests`.
    pub(crate) rejections: usize,

    /// How long a response takes. A change also applies to the open requests.
    pub(crate) latency: Duration,
    pub(crate) declined: HashSet<i64>,
    /// These customers are charged, but the response is a 500.
    pub(crate) failing: HashSet<i64>,
    /// These customers are charged, but the response is held back.
    pub(crate) held: HashSet<i64>,
    /// These customers are not charged, and the response is a 500.
    pub(crate) rejected: HashSet<i64>,
    /// The keys whose saved 500 is replayed.
    pub(crate) saved_errors: HashSet<String>,
    pub(crate) outage: Option<Outage>,
}

impl Log {
    /// Returns the money that was taken, by idempotency key.
    pub(crate) fn charges(&self) -> BTreeMap<String, Charge> {
        let mut charges = BTreeMap::new();
        for request in self.requests.iter().filter(|request| self.is_accepted[&request.key]) {
            let first = charges.entry(request.key.clone()).or_insert(request.charge);
            assert_eq!(*first, request.charge, "{} was sent with two amounts", request.key);
        }
        charges
    }

    /// Returns how many requests had the key of an earlier request.
    pub(crate) fn repeats(&self) -> usize {
        self.requests.len() - self.is_accepted.len()
    }

    pub(crate) fn renewals(&self) -> usize {
        self.is_accepted.keys().filter(|key| key.starts_with("renewal:")).count()
    }

    pub(crate) fn open(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| request.is_open)
    }

    fn reject(&mut self, key: &str, charge: Charge) -> Option<Response> {
        let is_recent = |request: &&Request| request.arrived.elapsed() < Duration::from_secs(1);
        let response = match self.outage {
            Some(Outage::Status(status)) => status.into_response(),
            Some(Outage::SavedErrors) => {
                self.saved_errors.insert(key.to_owned());
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
            Some(Outage::Maintenance) => Redirect::to("/maintenance").into_response(),
            Some(Outage::RateLimit(limit)) if self.requests.iter().filter(is_recent).count() >= limit => {
                StatusCode::TOO_MANY_REQUESTS.into_response()
            }
            _ if self.saved_errors.contains(key) || self.rejected.contains(&charge.customer) => {
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
            _ => return None,
        };
        self.rejections += 1;
        Some(response)
    }
}

#[derive(Clone)]
pub(crate) struct Provider {
    pub(crate) url: String,
    log: Arc<Mutex<Log>>,
}

impl Provider {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let provider =
            Self { url: format!("http://{}", listener.local_addr().unwrap()), log: Arc::default() };
        let router =
            Router::new().route("/", post(charge)).route("/maintenance", get("We will be back soon."));
        let router = router.with_state(provider.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        provider
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        // A failed assertion poisons the mutex, and a second panic in `OpenRequest` would abort the test.
        self.log.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Takes the money at once, so that any later failure leaves a charge that the service has yet to book.
    fn receive(&self, key: &str, charge: Charge) -> OpenRequest<'_> {
        let mut log = self.log();
        let is_accepted = !log.declined.contains(&charge.customer);
        log.is_accepted.entry(key.to_owned()).or_insert(is_accepted);
        log.requests.push(Request { key: key.to_owned(), charge, arrived: Instant::now(), is_open: true });
        log.most_calls = log.most_calls.max(log.open().count());
        log.most_renewals = log.most_renewals.max(log.open().filter(|request| request.is_renewal()).count());
        OpenRequest { provider: self, index: log.requests.len() - 1 }
    }
}

struct OpenRequest<'a> {
    provider: &'a Provider,
    index: usize,
}

impl OpenRequest<'_> {
    /// Returns `None` while the response is not due.
    fn response(&self) -> Option<StatusCode> {
        let log = self.provider.log();
        let Request { key, charge, arrived, .. } = &log.requests[self.index];
        if arrived.elapsed() < log.latency || log.held.contains(&charge.customer) {
            None
        } else if log.failing.contains(&charge.customer) {
            Some(StatusCode::INTERNAL_SERVER_ERROR)
        } else if log.is_accepted[key] {
            Some(StatusCode::OK)
        } else {
            Some(StatusCode::PAYMENT_REQUIRED)
        }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.provider.log().requests[self.index].is_open = false;
    }
}

async fn charge(
    State(provider): State<Provider>,
    headers: HeaderMap,
    Json(charge): Json<Charge>,
) -> Response {
    let key = headers["idempotency-key"].to_str().unwrap();
    if let Some(rejection) = provider.log().reject(key, charge) {
        return rejection;
    }
    let request = provider.receive(key, charge);
    loop {
        if let Some(status) = request.response() {
            return status.into_response();
        }
        sleep(Duration::from_millis(10)).await;
    }
}

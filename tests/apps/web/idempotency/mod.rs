//! `IdempotencyLayer`. The tests in `requests`, `content`, `responses`, `grpc`, `protobuf`, `endings` and `limits`
//! call a router directly, with a paused clock. Those in `over_http` and `processes` use real HTTP and Redis.

use std::{
    convert::Infallible,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::Request,
    http::{HeaderMap, request::Parts},
    response::{IntoResponse, Response},
};
use distlock::{IdempotencyLayer, LockManager};
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use tokio::time::sleep;
use tower::{ServiceExt, service_fn};

mod content;
mod endings;
mod grpc;
mod limits;
mod over_http;
mod processes;
mod protobuf;
mod requests;
mod responses;

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

fn customer_of(parts: &Parts) -> Option<String> {
    Some(parts.headers.get("customer")?.to_str().ok()?.to_owned())
}

fn layer_on(locks: &LockManager) -> IdempotencyLayer {
    IdempotencyLayer::new(locks.clone(), customer_of)
}

fn layer() -> IdempotencyLayer {
    layer_on(&LockManager::in_memory())
}

/// A handler behind the layer, on the paths `/pay` and `/refund`.
#[derive(Clone)]
struct App {
    router: Router,
    runs: Arc<AtomicUsize>,
}

impl App {
    /// `handler` receives the number of its run, starting at 1.
    fn new<F>(layer: IdempotencyLayer, handler: impl Fn(usize, Request) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        let runs = Arc::new(AtomicUsize::new(0));
        let (counter, handler) = (Arc::clone(&runs), Arc::new(handler));
        let service = service_fn(move |request| {
            let response = handler(counter.fetch_add(1, SeqCst) + 1, request);
            async move { Ok::<_, Infallible>(response.await.into_response()) }
        });
        let router = Router::new().route_service("/pay", service.clone()).route_service("/refund", service);
        Self { router: router.route_layer(layer), runs }
    }

    /// Creates an app whose handler takes `time`, and responds with the number of its run.
    fn taking(time: Duration, layer: IdempotencyLayer) -> Self {
        Self::new(layer, move |run, _| async move {
            sleep(time).await;
            run.to_string()
        })
    }

    fn runs(&self) -> usize {
        self.runs.load(SeqCst)
    }

    fn call(&self, request: Request) -> impl Future<Output = Response> + use<> {
        let response = self.router.clone().oneshot(request);
        async { response.await.unwrap() }
    }

    fn send(&self, request: Request) -> impl Future<Output = Reply> + use<> {
        let response = self.call(request);
        async { Reply::of(response.await).await }
    }
}

/// A response that has been read to its end.
#[derive(Debug, PartialEq)]
struct Reply {
    status: u16,
    is_replay: bool,
    headers: HeaderMap,
    trailers: Option<HeaderMap>,
    body: Bytes,
}

impl Reply {
    async fn of(response: Response) -> Self {
        let (mut head, body) = response.into_parts();
        let body = body.collect().await.unwrap();
        let is_replay = head.headers.remove("idempotent-replayed").is_some_and(|value| value == "true");
        let (status, trailers) = (head.status.as_u16(), body.trailers().cloned());
        Self { status, is_replay, headers: head.headers, trailers, body: body.to_bytes() }
    }

    /// Returns the status with the problem type or the body, as in `409 busy` or `200 1 replayed`.
    fn summary(&self) -> String {
        if self.headers.get("content-type").is_some_and(|kind| kind == "application/problem+json") {
            let problem: serde_json::Value = serde_json::from_slice(&self.body).unwrap();
            assert_eq!(problem["status"], self.status);
            let kind = problem["type"].as_str().unwrap();
            return format!("{} {}", self.status, kind.strip_prefix("urn:distlock:").unwrap_or(kind));
        }
        let replayed = if self.is_replay { " replayed" } else { "" };
        format!("{} {}{replayed}", self.status, String::from_utf8_lossy(&self.body))
    }
}

fn request(method: &str, uri: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Request {
    let request = Request::builder().method(method).uri(uri);
    let request =
        headers.iter().fold(request, |request, (name, value)| request.header(*name, value.as_bytes()));
    request.body(body.into()).unwrap()
}

fn pay_with(key: &str, body: impl Into<Body>) -> Request {
    request("POST", "/pay", &[("customer", "7"), ("idempotency-key", key)], body)
}

fn pay(key: &str) -> Request {
    pay_with(key, "995")
}

/// Returns a body of unknown length, which pauses before each chunk. The chunk `!` is an error.
fn chunks(pause: Duration, chunks: &[&str]) -> Body {
    let chunks: Vec<_> = chunks.iter().map(ToString::to_string).collect();
    Body::from_stream(stream::iter(chunks).then(move |chunk| async move {
        sleep(pause).await;
        if chunk == "!" { Err(io::Error::other("broken")) } else { Ok(chunk) }
    }))
}

/// Returns a body that never yields anything. Reading it ends with 408.
fn stalled() -> Body {
    Body::from_stream(stream::pending::<io::Result<Bytes>>())
}

//! Handlers that cannot have `respond`, and one that needs it. Each gets one error.

use axum::{
    extract::WebSocketUpgrade,
    http::StatusCode,
    response::{Response, Sse},
};
use distlock::{distributed_lock, distributed_lock as locked};

#[distributed_lock(key = "k")]
async fn without_respond() -> Result<(), StatusCode> {
    Ok(())
}

#[distributed_lock(key = "k", respond, on_error = log)]
async fn with_on_error() {}

#[distributed_lock(key = "k", respond, on_busy = skip)]
async fn with_skip() {}

#[distributed_lock(key = "k", respond = wanted)]
async fn computed(wanted: bool) {}

#[distributed_lock(key = "outer", respond)]
#[distributed_lock(key = "inner")]
async fn above_another_lock() {}

#[distributed_lock(key = "outer")]
#[distributed_lock(key = "inner", respond)]
async fn below_another_lock() {}

#[distributed_lock(key = "outer", respond)]
#[distributed_lock(key = "inner", respond)]
async fn twice() {}

#[distributed_lock(key = "outer", respond)]
#[locked(key = "inner")]
async fn above_a_renamed_lock() {}

#[distributed_lock(key = "outer", on_error = log)]
#[locked(key = "inner", respond)]
async fn in_a_renamed_lock() {}

#[async_trait::async_trait]
trait Todos {
    #[distributed_lock(key = "k", respond)]
    async fn in_async_trait(&self) -> StatusCode {
        StatusCode::OK
    }
}

#[distributed_lock(key = "k", respond)]
fn returns_a_future() -> impl Future<Output = StatusCode> {
    async move { StatusCode::OK }
}

#[distributed_lock(key = "k", respond)]
async fn returns_a_stream<S>(events: Sse<S>) -> Sse<S> {
    events
}

#[distributed_lock(key = "k", respond)]
async fn accepts_a_socket(upgrade: WebSocketUpgrade) -> Response {
    upgrade.on_upgrade(async |_| {})
}

//! Handlers whose stream or socket would run after the release.

use axum::{
    body::Body,
    extract::{WebSocketUpgrade, ws::WebSocket},
    response::{IntoResponse, Response},
};
use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "k", permits = 2)]
async fn events(source: Body) -> Result<impl IntoResponse, LockError> {
    Ok(Sse::new(source))
}

#[distributed_lock(key = "k", respond)]
async fn body(source: Body) -> Response {
    Response::new(axum::body::Body::from_stream(source.into_data_stream()))
}

#[distributed_lock(key = "k")]
async fn actix(source: Body) -> Result<HttpResponse, LockError> {
    Ok(HttpResponse.streaming(source))
}

#[distributed_lock(key = "k")]
async fn socket(upgrade: WebSocketUpgrade) -> Result<Response, LockError> {
    Ok(upgrade.on_upgrade(async |_| {}))
}

#[async_trait::async_trait]
trait Orders {
    type WatchStream: Send;

    #[distributed_lock(key = "k")]
    async fn watch(&self) -> Result<Response<Self::WatchStream>, LockError> {
        todo!()
    }
}

// The others are correct.
#[distributed_lock(key = "k")]
async fn field(settings: Settings) -> Result<HttpResponse, LockError> {
    assert!(settings.streaming && settings.streaming());
    Ok(HttpResponse)
}

#[distributed_lock(key = "k")]
async fn upload(source: Body) -> Result<(), LockError> {
    drop(Body::from_stream(source.into_data_stream()));
    Ok(())
}

#[distributed_lock(key = "k", respond)]
async fn upload_in_a_handler(source: Body) -> Result<String, LockError> {
    drop(Body::from_stream(source.into_data_stream()));
    Ok("uploaded".to_owned())
}

#[distributed_lock(key = "k")]
async fn unary_call() -> Result<Response<LiveStream>, LockError> {
    Ok(Response::new(LiveStream))
}

#[distributed_lock(key = "k", on_error = log)]
async fn inner_function(mut socket: WebSocket) {
    while socket.recv().await.is_some() {}
}

#[distributed_lock(key = "k", on_error = log)]
async fn another_builder(client: Client) -> Option<Client> {
    client.streaming(true);
    None
}

struct LiveStream;

struct Settings {
    streaming: bool,
}

impl Settings {
    fn streaming(&self) -> bool {
        self.streaming
    }
}

struct Sse;

impl Sse {
    fn new(source: Body) -> Body {
        source
    }
}

struct Client;

impl Client {
    fn streaming(self, _: bool) {}
}

struct HttpResponse;

impl HttpResponse {
    fn streaming(self, _: Body) -> Self {
        self
    }
}

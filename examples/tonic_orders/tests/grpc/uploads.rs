//! A client cancels a streamed upload behind `DetachLayer`. tonic itself would report that as the end of the stream.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use distlock::{DetachLayer, LockManager, distributed_lock};
use futures_util::{FutureExt, Stream, StreamExt, future::BoxFuture, stream};
use test_support::in_time;
use tokio::{net::TcpListener, sync::mpsc};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    client,
    codegen::http::{self, uri::PathAndQuery},
    server::{Grpc, NamedService},
    service::Routes,
    transport::{Channel, Server, server::TcpIncoming},
};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

use crate::{
    SOON,
    proto::{Order, Receipt},
};

#[derive(Debug, PartialEq)]
enum Event {
    Row,
    Committed,
    /// The method got an error, or was cancelled.
    RolledBack,
}

/// Reports its outcome when it is dropped.
struct Transaction<'a> {
    events: &'a mpsc::UnboundedSender<Event>,
    is_committed: bool,
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        _ = self.events.send(if self.is_committed { Event::Committed } else { Event::RolledBack });
    }
}

/// A service with client-streaming methods, which the example's own service lacks.
#[derive(Clone)]
struct Imports {
    locks: LockManager,
    events: mpsc::UnboundedSender<Event>,
}

impl Imports {
    async fn unlocked(&self, mut rows: Streaming<Order>) -> Result<Response<Receipt>, Status> {
        let mut transaction = Transaction { events: &self.events, is_committed: false };
        while rows.message().await?.is_some() {
            self.events.send(Event::Row).unwrap();
        }
        transaction.is_committed = true;
        Ok(Response::new(Receipt::default()))
    }

    #[distributed_lock(key = "import", wait = "20s", locks = self.locks)]
    async fn locked(&self, rows: Streaming<Order>) -> Result<Response<Receipt>, Status> {
        self.unlocked(rows).await
    }
}

impl NamedService for Imports {
    const NAME: &str = "Imports";
}

impl Service<http::Request<Body>> for Imports {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (imports, is_locked) = (self.clone(), request.uri().path() == "/Imports/Locked");
        let method = service_fn(move |request: Request<Streaming<Order>>| {
            let (imports, rows) = (imports.clone(), request.into_inner());
            async move { if is_locked { imports.locked(rows).await } else { imports.unlocked(rows).await } }
        });
        async { Ok(Grpc::new(ProstCodec::default()).client_streaming(method, request).await) }.boxed()
    }
}

async fn upload(
    channel: Channel,
    path: &'static str,
    rows: impl Stream<Item = Order> + Send + 'static,
) -> Result<Response<Receipt>, Status> {
    let mut client = client::Grpc::new(channel);
    client.ready().await.unwrap();
    client.client_streaming(Request::new(rows), PathAndQuery::from_static(path), ProstCodec::default()).await
}

async fn assert_only_complete_uploads_commit(serve: fn(TcpListener, DetachLayer, Routes)) {
    let (locks, (sender, mut events)) = (LockManager::in_memory(), mpsc::unbounded_channel());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    serve(listener, DetachLayer::new(locks.clone()), Routes::new(Imports { locks, events: sender }));
    let channel = Channel::from_shared(address).unwrap().connect().await.unwrap();
    let rows = |count| stream::iter(0..count).map(|id| Order { id });
    let mut next_event = async || in_time(SOON, events.recv()).await.unwrap();
    for path in ["/Imports/Locked", "/Imports/Unlocked"].repeat(10) {
        let call = tokio::spawn(upload(channel.clone(), path, rows(3).chain(stream::pending())));
        for _ in 0..3 {
            assert_eq!(next_event().await, Event::Row);
        }
        call.abort();
        assert_eq!(next_event().await, Event::RolledBack, "{path}");

        upload(channel.clone(), path, rows(10)).await.unwrap();
        for _ in 0..10 {
            assert_eq!(next_event().await, Event::Row);
        }
        assert_eq!(next_event().await, Event::Committed, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_tonics_server_a_cancelled_upload_is_not_committed() {
    assert_only_complete_uploads_commit(|listener, layer, routes| {
        let server = Server::builder().layer(layer).add_routes(routes);
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_axums_server_a_cancelled_upload_is_not_committed() {
    assert_only_complete_uploads_commit(|listener, layer, routes| {
        tokio::spawn(async { axum::serve(listener, routes.into_axum_router().layer(layer)).await });
    })
    .await;
}

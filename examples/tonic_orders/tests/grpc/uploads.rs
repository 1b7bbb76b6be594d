//! A client cancels a streamed upload behind `DetachLayer`, in each of the ways that clients and proxies have.
//!
//! The tests with raw frames run on one thread, so that the server has processed a whole packet before the method continues.

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use distlock::{DetachLayer, LockManager, distributed_lock};
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, future::BoxFuture, stream};
use test_support::in_time;
use tokio::{
    net::TcpListener,
    sync::{Notify, Semaphore, mpsc},
    time,
};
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
use tower::{Service, service_fn, util::MapFutureLayer};

use crate::{
    SOON,
    disconnects::NotifyOnDrop,
    frames::{CANCEL, Call, NO_ERROR, end, reset, rows, trailers},
    proto::{Order, Receipt},
};

const LOCKED: &str = "/Imports/Locked";
const UNLOCKED: &str = "/Imports/Unlocked";
/// Waits for the database after each row.
const SLOW: &str = "/Imports/Slow";
/// Reads its rows in another task.
const SPAWNING: &str = "/Imports/Spawning";
/// A bidirectional method, which reads its rows after it has responded.
const ECHO: &str = "/Imports/Echo";

/// A frame size that holds all rows of a test.
const ONE_FRAME: usize = 1000;
/// The timeout of tonic's server.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq)]
enum Event {
    Began,
    Row,
    /// The stream has ended normally.
    Committing,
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

/// A service with streaming methods, which the example's own service lacks.
#[derive(Clone)]
struct Imports {
    locks: LockManager,
    events: mpsc::UnboundedSender<Event>,
    /// Responds while it has a permit.
    database: Arc<Semaphore>,
}

impl Imports {
    async fn unlocked(&self, path: &str, mut rows: Streaming<Order>) -> Result<Response<Receipt>, Status> {
        let mut transaction = Transaction { events: &self.events, is_committed: false };
        self.events.send(Event::Began).unwrap();
        let (imports, is_slow) = (self.clone(), path == SLOW);
        let read = async move {
            while rows.message().await?.is_some() {
                _ = imports.events.send(Event::Row);
                if is_slow {
                    drop(imports.database.acquire().await);
                }
            }
            Ok::<_, Status>(())
        };
        if path == SPAWNING { tokio::spawn(read).await.unwrap() } else { read.await }?;
        self.events.send(Event::Committing).unwrap();
        drop(self.database.acquire().await);
        transaction.is_committed = true;
        Ok(Response::new(Receipt::default()))
    }

    #[distributed_lock(key = "import", ttl = "10m", wait = "20s", lock_delay = 0, locks = self.locks)]
    async fn locked(&self, path: &str, rows: Streaming<Order>) -> Result<Response<Receipt>, Status> {
        self.unlocked(path, rows).await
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
        let (imports, path) = (self.clone(), request.uri().path().to_owned());
        if path == ECHO {
            let echo =
                service_fn(async |rows: Request<Streaming<Order>>| Ok(Response::new(rows.into_inner())));
            return async move { Ok(Grpc::new(ProstCodec::default()).streaming(echo, request).await) }
                .boxed();
        }
        let method = service_fn(move |request: Request<Streaming<Order>>| {
            let (imports, path, rows) = (imports.clone(), path.clone(), request.into_inner());
            async move {
                if path == UNLOCKED {
                    imports.unlocked(&path, rows).await
                } else {
                    imports.locked(&path, rows).await
                }
            }
        });
        async { Ok(Grpc::new(ProstCodec::default()).client_streaming(method, request).await) }.boxed()
    }
}

#[derive(Debug, Clone, Copy)]
enum Host {
    Tonic,
    Axum,
}

const HOSTS: [Host; 2] = [Host::Tonic, Host::Axum];

/// A running server, whose database does not respond until [`resume_database`](Self::resume_database).
struct Api {
    address: SocketAddr,
    events: mpsc::UnboundedReceiver<Event>,
    database: Arc<Semaphore>,
    /// Notified when the server drops the future of a response.
    dropped: Arc<Notify>,
}

impl Api {
    async fn start(host: Host) -> Self {
        let (locks, (sender, events)) = (LockManager::in_memory(), mpsc::unbounded_channel());
        let (database, dropped) = (Arc::new(Semaphore::new(0)), Arc::new(Notify::new()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let detach = DetachLayer::new(locks.clone());
        let routes = Routes::new(Imports { locks, events: sender, database: Arc::clone(&database) });
        // Each server has another type of future.
        macro_rules! report_drop {
            () => {{
                let dropped = Arc::clone(&dropped);
                MapFutureLayer::new(move |response| {
                    let notify = NotifyOnDrop(Arc::clone(&dropped));
                    async move {
                        let _notify = notify;
                        response.await
                    }
                })
            }};
        }
        match host {
            Host::Tonic => {
                let mut server = Server::builder().timeout(TIMEOUT).layer(report_drop!()).layer(detach);
                tokio::spawn(server.add_routes(routes).serve_with_incoming(TcpIncoming::from(listener)));
            }
            Host::Axum => {
                let router = routes.into_axum_router().layer(detach).layer(report_drop!());
                tokio::spawn(async { axum::serve(listener, router).await });
            }
        }
        Self { address, events, database, dropped }
    }

    fn resume_database(&self) {
        self.database.add_permits(1);
    }

    async fn next_event(&mut self) -> Event {
        in_time(SOON, self.events.recv()).await.unwrap()
    }

    async fn expect_rows(&mut self, count: usize) {
        assert_eq!(self.next_event().await, Event::Began);
        for _ in 0..count {
            assert_eq!(self.next_event().await, Event::Row);
        }
    }

    /// Starts an upload, and returns once the method has read its `count` rows.
    async fn upload(&mut self, path: &str, count: usize, frame_bytes: usize) -> Call {
        let call = Call::start(self.address, path, &[rows(count, frame_bytes)]).await;
        self.expect_rows(count).await;
        call
    }

    /// Ends an upload normally, and resets it during the commit. Returns the transaction's outcome.
    async fn reset_during_commit(&mut self, mut call: Call) -> Event {
        call.send(&[end()]).await;
        assert_eq!(self.next_event().await, Event::Committing);
        call.send(&[reset(CANCEL)]).await;
        in_time(SOON, self.dropped.notified()).await;
        self.resume_database();
        self.next_event().await
    }

    async fn tonic_client(&self) -> client::Grpc<Channel> {
        let channel = Channel::from_shared(format!("http://{}", self.address)).unwrap();
        client::Grpc::new(channel.connect().await.unwrap())
    }
}

async fn upload_with_tonic(
    mut client: client::Grpc<Channel>,
    path: &'static str,
    rows: impl Stream<Item = Order> + Send + 'static,
) -> Result<Response<Receipt>, Status> {
    client.ready().await.unwrap();
    client.client_streaming(Request::new(rows), PathAndQuery::from_static(path), ProstCodec::default()).await
}

fn orders(count: u64) -> impl Stream<Item = Order> {
    stream::iter(0..count).map(|id| Order { id })
}

#[tokio::test(flavor = "multi_thread")]
async fn of_the_uploads_of_tonics_client_only_complete_ones_are_committed() {
    for host in HOSTS {
        let mut api = Api::start(host).await;
        api.resume_database();
        let client = api.tonic_client().await;
        for path in [LOCKED, UNLOCKED].repeat(10) {
            let call =
                tokio::spawn(upload_with_tonic(client.clone(), path, orders(3).chain(stream::pending())));
            api.expect_rows(3).await;
            call.abort();
            assert_eq!(api.next_event().await, Event::RolledBack, "{host:?} {path}");

            in_time(SOON, upload_with_tonic(client.clone(), path, orders(10))).await.unwrap();
            api.expect_rows(10).await;
            assert_eq!(
                [api.next_event().await, api.next_event().await],
                [Event::Committing, Event::Committed]
            );
        }
    }
}

#[tokio::test]
async fn a_reset_that_arrives_before_or_with_the_end_keeps_the_method_from_seeing_that_end() {
    let cancellations = [
        ("CANCEL", vec![reset(CANCEL)]),
        // Envoy, and Python's and Go's clients after the server's timeout.
        ("NO_ERROR", vec![reset(NO_ERROR)]),
        // HAProxy, and Node's client.
        ("the end and CANCEL", vec![end(), reset(CANCEL)]),
        ("the end and NO_ERROR", vec![end(), reset(NO_ERROR)]),
        ("trailers and CANCEL", vec![trailers(), reset(CANCEL)]),
    ];
    for host in HOSTS {
        let mut api = Api::start(host).await;
        api.resume_database();
        for (name, frames) in &cancellations {
            for (path, count) in [(LOCKED, 0), (LOCKED, 1), (LOCKED, 3), (SPAWNING, 1), (UNLOCKED, 3)] {
                let mut call = api.upload(path, count, ONE_FRAME).await;
                call.send(frames).await;
                assert_eq!(
                    api.next_event().await,
                    Event::RolledBack,
                    "{host:?} {path}: {count} rows and {name}"
                );
            }
        }
    }
}

#[tokio::test]
async fn an_upload_whose_connection_closes_is_not_committed() {
    for host in HOSTS {
        let mut api = Api::start(host).await;
        for count in [1, 3] {
            drop(api.upload(LOCKED, count, ONE_FRAME).await);
            assert_eq!(api.next_event().await, Event::RolledBack, "{host:?}: {count} rows");
        }
    }
}

#[tokio::test]
async fn a_reset_after_the_end_cancels_an_upload() {
    for host in HOSTS {
        for (path, count, frame_bytes) in
            [(LOCKED, 2, ONE_FRAME), (LOCKED, 2, 1), (LOCKED, 0, 1), (SPAWNING, 3, ONE_FRAME)]
        {
            let mut api = Api::start(host).await;
            let call = api.upload(path, count, frame_bytes).await;
            let outcome = api.reset_during_commit(call).await;
            assert_eq!(
                outcome,
                Event::RolledBack,
                "{host:?} {path}: {count} rows in frames of {frame_bytes}"
            );
        }
    }
}

/// This is also the exception in the contract: the layer cannot tell such a call from an upload that was cut short.
#[tokio::test]
async fn a_call_with_one_message_outlives_a_reset_after_its_end() {
    for host in HOSTS {
        for frame_bytes in [ONE_FRAME, 3, 1] {
            let mut api = Api::start(host).await;
            let call = api.upload(LOCKED, 1, frame_bytes).await;
            assert_eq!(
                api.reset_during_commit(call).await,
                Event::Committed,
                "{host:?}: frames of {frame_bytes}"
            );
        }
    }
}

#[tokio::test]
async fn a_method_that_lags_behind_its_client_does_not_commit_the_buffered_rows() {
    for host in HOSTS {
        let mut api = Api::start(host).await;
        let mut call = api.upload(SLOW, 1, ONE_FRAME).await;
        call.send(&[rows(2, ONE_FRAME), end(), reset(CANCEL)]).await;
        in_time(SOON, api.dropped.notified()).await;
        api.resume_database();
        assert_eq!(api.next_event().await, Event::RolledBack, "{host:?}");
    }
}

#[tokio::test]
async fn the_servers_timeout_ends_the_upload_of_a_silent_client() {
    for count in [0, 1, 3] {
        let mut api = Api::start(Host::Tonic).await;
        let _silent = api.upload(LOCKED, count, ONE_FRAME).await;
        time::pause();
        time::advance(TIMEOUT).await;
        time::resume();
        assert_eq!(api.next_event().await, Event::RolledBack, "{count} rows");
    }
}

#[tokio::test]
async fn a_bidirectional_call_reads_to_its_end_after_it_has_responded() {
    for host in HOSTS {
        let mut client = Api::start(host).await.tonic_client().await;
        client.ready().await.unwrap();
        let call =
            client.streaming(Request::new(orders(3)), PathAndQuery::from_static(ECHO), ProstCodec::default());
        let echo: Streaming<Order> = in_time(SOON, call).await.unwrap().into_inner();
        let ids: Vec<_> = in_time(SOON, echo.map_ok(|order| order.id).try_collect()).await.unwrap();
        assert_eq!(ids, [0, 1, 2], "{host:?}");
    }
}

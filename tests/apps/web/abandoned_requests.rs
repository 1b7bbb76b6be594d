//! What becomes of a request whose client has gone, during a stall, a timeout or a drain. All requests use real HTTP.

use std::{
    future::ready,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use actix_web::{HttpServer, dev::Service, web};
use axum::{
    BoxError, Router,
    body::to_bytes,
    error_handling::HandleErrorLayer,
    extract::{Path, Request, State},
    http::{Method, StatusCode},
    middleware::{Next, from_fn_with_state},
    routing::post,
};
use distlock::{DetachLayer, LockError, LockManager, distributed_lock};
use futures_util::future::join_all;
use test_support::{RedisServer, eventually, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::JoinSet,
    time,
};
use tower::ServiceBuilder;

use super::detach_layer::with_recipe;

const SOON: Duration = Duration::from_secs(20);

/// The number of operations that have begun, and that have neither finished nor been cancelled.
#[derive(Default)]
struct InProgress(AtomicUsize);

impl InProgress {
    async fn count<F: Future>(&self, operation: F) -> F::Output {
        struct Counted<'a>(&'a AtomicUsize);
        impl Drop for Counted<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, SeqCst);
            }
        }
        self.0.fetch_add(1, SeqCst);
        let _counted = Counted(&self.0);
        operation.await
    }

    async fn reaches(&self, number: usize) {
        eventually(SOON, || ready(self.0.load(SeqCst) == number)).await;
    }
}

/// A service whose database pool is stalled until [`end_stall`](Self::end_stall).
struct Shop {
    locks: LockManager,
    pool: Semaphore,
    /// The requests that the server has not dropped.
    requests: InProgress,
    queries: InProgress,
    written: AtomicUsize,
}

impl Shop {
    fn new(locks: LockManager) -> Arc<Self> {
        let (requests, queries, written) = Default::default();
        Arc::new(Self { locks, pool: Semaphore::new(0), requests, queries, written })
    }

    fn end_stall(&self) {
        self.pool.add_permits(1);
    }

    /// Ends the stall, and returns the number of writes once the remaining queries have finished.
    async fn writes_after_stall(&self) -> usize {
        self.end_stall();
        self.queries.reaches(0).await;
        self.written.load(SeqCst)
    }

    async fn write(&self) {
        let query = async {
            let _connection = self.pool.acquire().await.unwrap();
            self.written.fetch_add(1, SeqCst);
        };
        self.queries.count(query).await;
    }

    #[distributed_lock(key = "order:{id}", wait = "5s", locks = self.locks)]
    async fn locked(&self, id: usize) -> Result<(), LockError> {
        self.write().await;
        Ok(())
    }

    #[distributed_lock(key = "order:{id}", detach, max_hold = "1m", locks = self.locks)]
    async fn detached(self: Arc<Self>, id: usize) -> Result<(), LockError> {
        self.write().await;
        self.locked(id + 1).await
    }

    /// Reads its body under the lock.
    #[distributed_lock(key = "import", locks = self.locks)]
    async fn import(&self, request: Request) -> Result<(), LockError> {
        if self.queries.count(to_bytes(request.into_body(), usize::MAX)).await.is_ok() {
            self.written.fetch_add(1, SeqCst);
        }
        Ok(())
    }

    async fn handle(self: Arc<Self>, (route, id): (String, usize)) -> Result<&'static str, LockError> {
        match route.as_str() {
            "unlocked" => self.write().await,
            "locked" => self.locked(id).await?,
            "detached" => self.detached(id).await?,
            "write-then-lock" => {
                self.write().await;
                self.locked(id).await?;
            }
            "two-locks" => {
                self.locks.lock("first").run(async {}).await?;
                self.write().await;
                self.locked(id).await?;
            }
            "join-set" => {
                let (mut tasks, shop) = (JoinSet::new(), Arc::clone(&self));
                tasks.spawn(async move { shop.locked(id).await });
                tasks.spawn(self.detached(id + 1));
                tasks.join_all().await.into_iter().collect::<Result<(), _>>()?;
            }
            _ => unreachable!("{route}"),
        }
        Ok("done")
    }
}

struct Server {
    shop: Arc<Shop>,
    address: SocketAddr,
    client: reqwest::Client,
}

fn with_layer(router: Router, locks: LockManager) -> Router {
    router.layer(DetachLayer::new(locks))
}

impl Server {
    async fn bind(locks: LockManager) -> (Self, TcpListener) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        (Self { shop: Shop::new(locks), address: listener.local_addr().unwrap(), client }, listener)
    }

    async fn axum(locks: LockManager, add_layers: fn(Router, LockManager) -> Router) -> Self {
        let (server, listener) = Self::bind(locks.clone()).await;
        let handle = async |State(shop): State<Arc<Shop>>, Path(path)| shop.handle(path).await;
        let count = async |State(shop): State<Arc<Shop>>, request, next: Next| {
            shop.requests.count(next.run(request)).await
        };
        let import = async |State(shop): State<Arc<Shop>>, request: Request| shop.import(request).await;
        let router = Router::new().route("/{route}/{id}", post(handle)).route("/import", post(import));
        let router = router.with_state(Arc::clone(&server.shop));
        let router = add_layers(router, locks).layer(from_fn_with_state(Arc::clone(&server.shop), count));
        tokio::spawn(async move { axum::serve(listener, router).await });
        server
    }

    async fn actix(locks: LockManager) -> Self {
        let (server, listener) = Self::bind(locks).await;
        let shop = Arc::clone(&server.shop);
        let app = move || {
            let shop = Arc::clone(&shop);
            let handle = async |shop: web::Data<Shop>, path: web::Path<(String, usize)>| {
                shop.into_inner().handle(path.into_inner()).await
            };
            actix_web::App::new()
                .app_data(web::Data::from(Arc::clone(&shop)))
                .route("/{route}/{id}", web::post().to(handle))
                .wrap_fn(move |request, next| {
                    let (shop, response) = (Arc::clone(&shop), next.call(request));
                    async move { shop.requests.count(response).await }
                })
        };
        let http = HttpServer::new(app).workers(1).disable_signals().listen(listener.into_std().unwrap());
        tokio::spawn(http.unwrap().run());
        server
    }

    async fn status_of(&self, route: &str, id: usize) -> u16 {
        let request = self.client.post(format!("http://{}/{route}/{id}", self.address));
        request.send().await.unwrap().status().as_u16()
    }

    /// Sends `count` requests, and returns their connections.
    async fn send(&self, route: &str, count: usize) -> Vec<TcpStream> {
        let send = async |id| {
            let mut client = TcpStream::connect(self.address).await.unwrap();
            // actix-web only drops a handler after a reset.
            client.set_zero_linger().unwrap();
            let request = format!("POST /{route}/{id} HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            client
        };
        join_all((0..count).map(send)).await
    }

    /// Announces a body of `length` bytes, and only sends its start.
    async fn begin_import(&self, length: usize) -> TcpStream {
        let mut client = TcpStream::connect(self.address).await.unwrap();
        let request = format!("POST /import HTTP/1.1\r\nhost: shop\r\ncontent-length: {length}\r\n\r\nrow 1");
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    /// Sends `count` requests, and disconnects their clients once `queries` queries are waiting for the pool.
    async fn abandon(&self, route: &str, count: usize, queries: usize) {
        let clients = self.send(route, count).await;
        self.shop.queries.reaches(queries).await;
        drop(clients);
        self.shop.requests.reaches(0).await;
    }

    /// Begins a drain, ends the stall, and returns the number of writes after the drain.
    async fn writes_after_drain(&self) -> usize {
        let drain = self.shop.locks.drain(SOON);
        tokio::join!(biased; drain, async { self.shop.end_stall() });
        self.shop.written.load(SeqCst)
    }
}

#[tokio::test]
async fn requests_without_a_lock_do_not_pile_up_during_a_stall() {
    let server = Server::axum(LockManager::in_memory(), with_layer).await;
    server.abandon("unlocked", 20, 20).await;
    server.shop.queries.reaches(0).await;
    assert_eq!(server.shop.writes_after_stall().await, 0);
    assert_eq!(server.status_of("unlocked", 0).await, 200);
}

#[tokio::test]
async fn the_recipe_counts_abandoned_requests_and_rejects_the_excess() {
    let server = Server::axum(LockManager::in_memory(), with_recipe).await;
    server.abandon("locked", 100, 100).await;
    for route in ["locked", "unlocked"] {
        assert_eq!(in_time(SOON, server.status_of(route, 100)).await, 503);
    }
    assert_eq!(server.shop.writes_after_stall().await, 100);
    assert_eq!(server.status_of("locked", 100).await, 200);
}

#[tokio::test]
async fn at_its_limit_the_recipe_still_serves_health_checks_and_cors() {
    let server = Server::axum(LockManager::in_memory(), with_recipe).await;
    server.abandon("locked", 100, 100).await;
    for (method, path, status) in [
        (Method::GET, "health", 200),
        (Method::OPTIONS, "locked/100", 200),
        (Method::POST, "locked/100", 503),
    ] {
        let request = server.client.request(method, format!("http://{}/{path}", server.address));
        let response = in_time(SOON, request.header("origin", "https://shop.example").send()).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(response.headers()["access-control-allow-origin"], "*", "{path}");
    }
}

#[tokio::test]
async fn the_recipe_limits_the_size_of_a_body() {
    let server = Server::axum(LockManager::in_memory(), with_recipe).await;
    let mut client = server.begin_import((2 << 20) + 1).await;
    let mut status_line = [0; 12];
    in_time(SOON, client.read_exact(&mut status_line)).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 413");
}

#[tokio::test]
async fn the_recipe_frees_the_key_of_a_client_that_goes_silent_in_the_middle_of_its_body() {
    let server = Server::axum(LockManager::in_memory(), with_recipe).await;
    let _silent = server.begin_import(100).await;
    server.shop.queries.reaches(1).await;
    time::pause();
    time::advance(Duration::from_secs(10)).await;
    time::resume();
    server.shop.locks.lock("import").wait(SOON).run(async {}).await.unwrap();
    assert_eq!(server.shop.written.load(SeqCst), 0);
}

#[tokio::test]
async fn the_timeout_of_the_recipe_responds_but_lets_locked_work_finish() {
    fn with_timeout_inside(router: Router, locks: LockManager) -> Router {
        let respond = HandleErrorLayer::new(async |_: BoxError| StatusCode::SERVICE_UNAVAILABLE);
        with_layer(router.layer(ServiceBuilder::new().layer(respond).timeout(Duration::from_secs(10))), locks)
    }
    for (add_layers, writes) in [(with_recipe as fn(_, _) -> _, 1), (with_timeout_inside, 0)] {
        let server = Server::axum(LockManager::in_memory(), add_layers).await;
        let time_out = async {
            server.shop.queries.reaches(1).await;
            time::pause();
            time::advance(Duration::from_secs(10)).await;
            time::resume();
        };
        assert_eq!(tokio::join!(server.status_of("locked", 0), time_out).0, 503);
        assert_eq!(server.shop.writes_after_stall().await, writes);
    }
}

#[tokio::test]
async fn a_drain_admits_the_second_lock_of_a_request() {
    let server = Server::axum(LockManager::in_memory(), with_layer).await;
    server.abandon("two-locks", 1, 1).await;
    assert_eq!(server.writes_after_drain().await, 2);
}

#[tokio::test]
async fn a_drain_rejects_the_first_lock_of_a_request() {
    let server = Server::axum(LockManager::in_memory(), with_layer).await;
    let drain = async {
        server.shop.queries.reaches(1).await;
        server.writes_after_drain().await
    };
    assert_eq!(tokio::join!(server.status_of("write-then-lock", 0), drain), (503, 1));
}

#[tokio::test]
async fn in_a_join_set_only_a_function_with_detach_outlives_the_client() {
    let server = Server::axum(LockManager::in_memory(), with_layer).await;
    server.abandon("join-set", 1, 2).await;
    server.shop.queries.reaches(1).await;
    assert_eq!(server.writes_after_drain().await, 2);
}

#[tokio::test]
async fn on_actix_web_only_detached_methods_outlive_their_clients_and_a_drain_lets_them_finish() {
    let server = Server::actix(LockManager::in_memory()).await;
    server.abandon("unlocked", 20, 20).await;
    server.shop.queries.reaches(0).await;
    server.abandon("detached", 1, 1).await;
    assert_eq!(server.writes_after_drain().await, 2);
}

#[tokio::test]
async fn an_immediate_retry_that_waits_for_five_seconds_outlasts_the_lock_delay() {
    let redis = RedisServer::start();
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let server = Server::axum(locks, |router, _| router).await;
    let clients = server.send("locked", 10).await;
    server.shop.queries.reaches(10).await;
    let retries = join_all((0..10).map(|id| server.status_of("locked", id)));
    // The retries arrive just before the server notices the disconnects, so they have to wait for the whole delay.
    let hang_up = async {
        server.shop.requests.reaches(20).await;
        drop(clients);
        server.shop.queries.reaches(0).await;
        server.shop.end_stall();
    };
    assert_eq!(tokio::join!(retries, hang_up).0, [200; 10]);
}

//! A middleware that commits one transaction for each request runs outside a handler's lock.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use actix_web::{
    HttpMessage, HttpResponse, HttpServer,
    body::BoxBody,
    dev::{ServiceRequest, ServiceResponse},
    middleware, web,
};
use axum::{
    Extension, Router,
    extract::{Request, State},
    http::StatusCode,
    middleware::{Next, from_fn_with_state},
    routing::post,
};
use distlock::{IdempotencyLayer, LockManager, distributed_lock};
use test_support::{PostgresServer, in_time};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::{Barrier, Notify},
};
use tokio_postgres::{Client, NoTls};

use super::disconnects::NotifyOnDrop;

const SOON: Duration = Duration::from_secs(30);

struct App {
    locks: LockManager,
    database_url: String,
    commits_in_handler: bool,
    /// Lets concurrent requests leave their handlers before the middleware commits any of them.
    before_commit: Barrier,
    has_written: Notify,
    request_dropped: Notify,
}

/// A connection with an open transaction, which rolls back when the last clone is dropped.
type Transaction = Arc<Client>;

/// The middleware of both frameworks. Its `COMMIT` does nothing if the handler has already committed.
async fn in_transaction<F: Future>(app: &App, next: impl FnOnce(Transaction) -> F) -> F::Output {
    let (client, connection) = tokio_postgres::connect(&app.database_url, NoTls).await.unwrap();
    tokio::spawn(connection);
    let transaction = Arc::new(client);
    transaction.batch_execute("BEGIN").await.unwrap();
    let response = next(Arc::clone(&transaction)).await;
    app.before_commit.wait().await;
    transaction.batch_execute("COMMIT").await.unwrap();
    response
}

/// Stores a row, and only returns once the server has dropped the request.
async fn store(app: &App, transaction: &Client) {
    transaction.batch_execute("INSERT INTO events DEFAULT VALUES").await.unwrap();
    app.has_written.notify_one();
    app.request_dropped.notified().await;
    if app.commits_in_handler {
        transaction.batch_execute("COMMIT").await.unwrap();
    }
}

async fn unlocked(State(app): State<Arc<App>>, Extension(transaction): Extension<Transaction>) {
    store(&app, &transaction).await;
}

#[distributed_lock(key = "event", wait = SOON, once = "1d", on_done = skip, respond, detach, locks = app.locks)]
async fn axum_webhook(
    State(app): State<Arc<App>>,
    Extension(transaction): Extension<Transaction>,
) -> Result<(), StatusCode> {
    store(&app, &transaction).await;
    Ok(())
}

#[distributed_lock(
    key = "event", wait = SOON, once = "1d", on_done = |_| HttpResponse::Ok().finish(),
    respond, detach, locks = app.locks,
)]
async fn actix_webhook(app: web::Data<App>, transaction: web::ReqData<Transaction>) -> HttpResponse {
    store(&app, &transaction).await;
    HttpResponse::Ok().finish()
}

async fn increment(app: &App, transaction: &Client) {
    transaction.batch_execute("INSERT INTO counter SELECT max(value) + 1 FROM counter").await.unwrap();
    if app.commits_in_handler {
        transaction.batch_execute("COMMIT").await.unwrap();
    }
}

#[distributed_lock(key = "counter", wait = SOON, respond, detach, locks = app.locks)]
async fn axum_increment(State(app): State<Arc<App>>, Extension(transaction): Extension<Transaction>) {
    increment(&app, &transaction).await;
}

#[distributed_lock(key = "counter", wait = SOON, respond, detach, locks = app.locks)]
async fn actix_increment(app: web::Data<App>, transaction: web::ReqData<Transaction>) -> HttpResponse {
    increment(&app, &transaction).await;
    HttpResponse::Ok().finish()
}

#[derive(Clone, Copy, Debug)]
enum Server {
    Axum,
    Actix,
    TransactionAroundIdempotency,
    TransactionInsideIdempotency,
}

impl Server {
    fn start(self, app: Arc<App>, listener: TcpListener) {
        let transactions = async |State(app): State<Arc<App>>, mut request: Request, next: Next| {
            let next = |transaction| {
                request.extensions_mut().insert(transaction);
                next.run(request)
            };
            in_transaction(&app, next).await
        };
        let transactions = from_fn_with_state(Arc::clone(&app), transactions);
        let idempotency =
            IdempotencyLayer::new(app.locks.clone(), |_| Some("customer".to_owned())).wait(SOON);
        let router = match self {
            Self::Actix => return start_actix(app, listener),
            Self::Axum => Router::new()
                .route("/", post(axum_webhook))
                .route("/counter", post(axum_increment))
                .layer(transactions),
            Self::TransactionAroundIdempotency => {
                Router::new().route("/", post(unlocked)).layer(idempotency).layer(transactions)
            }
            Self::TransactionInsideIdempotency => {
                Router::new().route("/", post(unlocked)).layer(transactions).layer(idempotency)
            }
        };
        let report = async |State(app): State<Arc<App>>, request: Request, next: Next| {
            let _notify = NotifyOnDrop(&app.request_dropped);
            next.run(request).await
        };
        let router = router.layer(from_fn_with_state(Arc::clone(&app), report)).with_state(app);
        tokio::spawn(async move { axum::serve(listener, router).await });
    }
}

fn start_actix(app: Arc<App>, listener: TcpListener) {
    async fn transactions(
        app: web::Data<App>,
        request: ServiceRequest,
        next: middleware::Next<BoxBody>,
    ) -> actix_web::Result<ServiceResponse> {
        let _notify = NotifyOnDrop(&app.request_dropped);
        let next = |transaction| {
            request.extensions_mut().insert(transaction);
            next.call(request)
        };
        in_transaction(&app, next).await
    }

    let server = HttpServer::new(move || {
        actix_web::App::new()
            .app_data(web::Data::from(Arc::clone(&app)))
            .route("/", web::to(actix_webhook))
            .route("/counter", web::to(actix_increment))
            .wrap(middleware::from_fn(transactions))
    });
    tokio::spawn(server.workers(1).disable_signals().listen(listener.into_std().unwrap()).unwrap().run());
}

async fn start(
    server: Server,
    commits_in_handler: bool,
    concurrent: usize,
) -> (PostgresServer, Arc<App>, SocketAddr) {
    let database = PostgresServer::start();
    database.execute("CREATE TABLE events (); CREATE TABLE counter AS SELECT 0 AS value").await;
    let app = Arc::new(App {
        locks: LockManager::in_memory(),
        database_url: database.url(),
        commits_in_handler,
        before_commit: Barrier::new(concurrent),
        has_written: Notify::new(),
        request_dropped: Notify::new(),
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    server.start(Arc::clone(&app), listener);
    (database, app, address)
}

#[tokio::test]
async fn two_increments_only_count_twice_if_the_handler_commits() {
    for server in [Server::Axum, Server::Actix] {
        for (commits_in_handler, expected) in [(false, 1), (true, 2)] {
            let (database, _, address) = start(server, commits_in_handler, 2).await;
            let increment = async || {
                let request = reqwest::Client::new().post(format!("http://{address}/counter"));
                assert_eq!(in_time(SOON, request.send()).await.unwrap().status(), 200);
            };
            tokio::join!(increment(), increment());
            assert_eq!(database.value::<i32>("SELECT max(value) FROM counter").await, expected, "{server:?}");
        }
    }
}

/// Resets a request during its handler, and retries it. Returns how many rows were stored.
async fn rows_after_a_retry(server: Server, commits_in_handler: bool) -> i64 {
    let (database, app, address) = start(server, commits_in_handler, 1).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let request = "POST / HTTP/1.1\r\nhost: shop\r\nidempotency-key: a\r\ncontent-length: 0\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    in_time(SOON, app.has_written.notified()).await;
    client.set_zero_linger().unwrap();
    drop(client);

    let retry = reqwest::Client::new().post(format!("http://{address}/")).header("idempotency-key", "a");
    assert_eq!(in_time(SOON, retry.send()).await.unwrap().status(), 200, "{server:?}");
    database.value("SELECT count(*) FROM events").await
}

#[tokio::test]
async fn a_commit_in_the_middleware_loses_the_row_of_completed_work() {
    for server in [Server::Axum, Server::Actix] {
        assert_eq!(rows_after_a_retry(server, false).await, 0, "{server:?}");
    }
}

#[tokio::test]
async fn a_commit_in_the_handler_stores_the_row_once() {
    for server in [Server::Axum, Server::Actix] {
        assert_eq!(rows_after_a_retry(server, true).await, 1, "{server:?}");
    }
}

#[tokio::test]
async fn a_transaction_layer_only_stores_the_row_inside_the_idempotency_layer() {
    assert_eq!(rows_after_a_retry(Server::TransactionAroundIdempotency, false).await, 0);
    assert_eq!(rows_after_a_retry(Server::TransactionInsideIdempotency, false).await, 1);
}

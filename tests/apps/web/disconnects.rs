//! A client disconnects while its handler's `COMMIT` is in flight, and then retries.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use actix_web::{HttpResponse, HttpServer, Route, dev::Service, web};
use axum::{
    Router,
    extract::{Path, Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
    routing::{MethodRouter, post},
};
use distlock::{LockError, LockManager, distributed_lock};
use test_support::{PostgresServer, RedisServer, eventually, in_time};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::Notify,
};

const SOON: Duration = Duration::from_secs(30);

/// A deferred trigger runs inside `COMMIT`. This one makes the first shipment wait for an advisory lock.
const SCHEMA: &str = "
    CREATE TABLE shipments (id bigint GENERATED ALWAYS AS IDENTITY, order_id bigint NOT NULL);
    CREATE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM pg_advisory_xact_lock(1);
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER slow_commit AFTER INSERT ON shipments INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.id = 1) EXECUTE FUNCTION wait_for_test();
";
const COMMIT_IS_BLOCKED: &str =
    "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE query = 'COMMIT' AND wait_event = 'advisory')";
const COMMIT_HAS_FINISHED: &str = "SELECT EXISTS (SELECT FROM shipments WHERE id = 1)";

struct App {
    locks: LockManager,
    /// Weak, because a worker of actix-web outlives the test, and must not keep the server running.
    database: Weak<PostgresServer>,
    request_dropped: Notify,
}

type Shared = State<Arc<App>>;

/// Ships the order unless it already has a shipment. Only a lock keeps two such transactions apart.
async fn ship(State(app): Shared, Path(id): Path<i64>) {
    let mut client = app.database.upgrade().unwrap().client().await;
    let transaction = client.transaction().await.unwrap();
    let shipments = transaction.query("SELECT id FROM shipments WHERE order_id = $1", &[&id]).await.unwrap();
    if shipments.is_empty() {
        transaction.execute("INSERT INTO shipments (order_id) VALUES ($1)", &[&id]).await.unwrap();
    }
    transaction.commit().await.unwrap();
}

// A cancelled call releases its key in the background. With `wait`, the retry cannot overtake that release.
#[distributed_lock(key = "order:{id}", wait = SOON, locks = app.locks)]
async fn cancellable_handler(app: Shared, Path(id): Path<i64>) -> Result<(), LockError> {
    ship(app, Path(id)).await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", wait = "1s", detach, max_hold = "5m", locks = app.locks)]
async fn detached_handler(app: Shared, Path(id): Path<i64>) -> Result<(), LockError> {
    ship(app, Path(id)).await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", wait = "1s", detach, max_hold = "5m", locks = app.locks)]
async fn detached_middleware(
    State(app): Shared,
    Path(id): Path<i64>,
    request: Request,
    next: Next,
) -> Result<Response, LockError> {
    Ok(next.run(request).await)
}

#[distributed_lock(key = "order:{id}", wait = SOON, respond, locks = app.locks)]
async fn cancellable_actix_handler(app: web::Data<App>, id: web::Path<i64>) -> HttpResponse {
    ship(State(app.into_inner()), Path(*id)).await;
    HttpResponse::Ok().finish()
}

#[distributed_lock(key = "order:{id}", wait = "1s", respond, detach, max_hold = "5m", locks = app.locks)]
async fn detached_actix_handler(app: web::Data<App>, id: web::Path<i64>) -> HttpResponse {
    ship(State(app.into_inner()), Path(*id)).await;
    HttpResponse::Ok().finish()
}

/// Lets a test wait until the server has noticed a disconnect, and has dropped the request.
pub(super) struct NotifyOnDrop<'a>(pub(super) &'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

async fn report_drop<F: Future>(app: Arc<App>, request: F) -> F::Output {
    let _notify = NotifyOnDrop(&app.request_dropped);
    request.await
}

enum Server {
    Axum(fn(Arc<App>) -> MethodRouter<Arc<App>>),
    Actix(fn() -> Route),
}

impl Server {
    fn start(&self, app: Arc<App>, listener: TcpListener) {
        match *self {
            Self::Axum(route) => {
                let report = |State(app), request, next: Next| report_drop(app, next.run(request));
                let router = Router::new()
                    .route("/orders/{id}", route(Arc::clone(&app)))
                    .layer(from_fn_with_state(Arc::clone(&app), report))
                    .with_state(app);
                tokio::spawn(async move { axum::serve(listener, router).await });
            }
            Self::Actix(route) => {
                let server = HttpServer::new(move || {
                    let app = Arc::clone(&app);
                    actix_web::App::new()
                        .app_data(web::Data::from(Arc::clone(&app)))
                        .route("/orders/{id}", route())
                        .wrap_fn(move |request, next| report_drop(Arc::clone(&app), next.call(request)))
                });
                let server = server.workers(1).disable_signals().listen(listener.into_std().unwrap());
                tokio::spawn(server.unwrap().run());
            }
        }
    }
}

#[derive(Debug, PartialEq)]
struct Outcome {
    retry_during_commit: u16,
    retry_after_commit: u16,
    shipments: i64,
}

async fn disconnect_and_retry(server: Server) -> Outcome {
    let redis = RedisServer::start();
    let database = Arc::new(PostgresServer::start());
    database.execute(SCHEMA).await;
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let app = Arc::new(App { locks, database: Arc::downgrade(&database), request_dropped: Notify::new() });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    server.start(Arc::clone(&app), listener);
    let retry = async || {
        let request = reqwest::Client::new().post(format!("http://{address}/orders/42"));
        in_time(SOON, request.send()).await.unwrap().status().as_u16()
    };

    let blocker = database.client().await;
    blocker.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"POST /orders/42 HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    eventually(SOON, || database.value(COMMIT_IS_BLOCKED)).await;

    if let Server::Actix(_) = server {
        // actix-web takes an orderly close for a half-closed connection, and only drops the handler after a reset.
        client.set_zero_linger().unwrap();
    }
    drop(client);
    in_time(SOON, app.request_dropped.notified()).await;
    let retry_during_commit = retry().await;

    blocker.batch_execute("SELECT pg_advisory_unlock(1)").await.unwrap();
    eventually(SOON, || database.value(COMMIT_HAS_FINISHED)).await;
    eventually(SOON, || async { !redis.has("lock:order:42").await }).await;
    let retry_after_commit = retry().await;

    let shipments = database.value("SELECT count(*) FROM shipments").await;
    Outcome { retry_during_commit, retry_after_commit, shipments }
}

#[tokio::test]
async fn without_detach_a_retry_during_the_commit_ships_twice() {
    let outcome = disconnect_and_retry(Server::Axum(|_| post(cancellable_handler))).await;
    assert_eq!(outcome, Outcome { retry_during_commit: 200, retry_after_commit: 200, shipments: 2 });
}

#[tokio::test]
async fn a_detached_handler_ships_once() {
    let outcome = disconnect_and_retry(Server::Axum(|_| post(detached_handler))).await;
    assert_eq!(outcome, Outcome { retry_during_commit: 409, retry_after_commit: 200, shipments: 1 });
}

#[tokio::test]
async fn a_handler_behind_a_detached_middleware_ships_once() {
    let route = |app| post(ship).route_layer(from_fn_with_state(app, detached_middleware));
    let outcome = disconnect_and_retry(Server::Axum(route)).await;
    assert_eq!(outcome, Outcome { retry_during_commit: 409, retry_after_commit: 200, shipments: 1 });
}

#[tokio::test]
async fn without_detach_a_reset_on_actix_web_ships_twice() {
    let outcome = disconnect_and_retry(Server::Actix(|| web::to(cancellable_actix_handler))).await;
    assert_eq!(outcome, Outcome { retry_during_commit: 200, retry_after_commit: 200, shipments: 2 });
}

#[tokio::test]
async fn a_detached_actix_handler_ships_once_after_a_reset() {
    let outcome = disconnect_and_retry(Server::Actix(|| web::to(detached_actix_handler))).await;
    assert_eq!(outcome, Outcome { retry_during_commit: 409, retry_after_commit: 200, shipments: 1 });
}

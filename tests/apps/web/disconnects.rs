//! A client disconnects while its handler's `COMMIT` is in flight, and then retries. The `tonic_orders` example has the
//! same tests for tonic.

use std::{sync::Arc, time::Duration};

use actix_web::{HttpResponse, HttpServer, Route, dev::Service, web};
use axum::{
    Router,
    extract::{Path, Request, State},
    http::StatusCode,
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, post},
};
use distlock::{DetachLayer, LockError, LockLayer, LockManager, distributed_lock, key};
use futures_util::future::join_all;
use test_support::{RedisServer, Shipments, Warehouse};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::Notify,
};

/// The commits that the default lock delay covers, in milliseconds.
const WITHIN_DELAY: [u64; 3] = [50, 500, 3000];
const ALL_COMMITS: [u64; 4] = [50, 500, 3000, 8000];

struct App {
    locks: LockManager,
    warehouse: Warehouse,
    request_dropped: Notify,
}

impl App {
    #[distributed_lock(key = "order:{id}", locks = self.locks)]
    async fn method(&self, id: i64) -> Result<(), LockError> {
        self.warehouse.ship_if_needed(id).await;
        Ok(())
    }

    #[distributed_lock(key = "order:{id}", lock_delay = 0, locks = self.locks)]
    async fn method_without_delay(&self, id: i64) -> Result<(), LockError> {
        self.warehouse.ship_if_needed(id).await;
        Ok(())
    }

    #[distributed_lock(key = "order:{id}", once = "1h", on_done = skip, detach = false, locks = self.locks)]
    async fn method_with_once(&self, id: i64) -> Result<(), LockError> {
        self.warehouse.ship(id).await;
        Ok(())
    }

    #[distributed_lock(key = "customer:{id}", locks = self.locks)]
    async fn caller(&self, id: i64) -> Result<(), LockError> {
        self.method_with_once(id).await
    }

    #[distributed_lock(key = "customer:{id}", detach, max_hold = "5m", locks = self.locks)]
    async fn detached_caller(self: Arc<Self>, id: i64) -> Result<(), LockError> {
        self.method_with_once(id).await
    }

    async fn run(&self, id: i64) -> Result<(), LockError> {
        self.locks.lock(key!("order:{id}")).run(self.warehouse.ship_if_needed(id)).await
    }
}

type Shared = State<Arc<App>>;

async fn unlocked(app: Shared, Path(id): Path<i64>) {
    app.warehouse.ship_if_needed(id).await;
}

/// As in the README.
#[distributed_lock(key = "order:{id}", ttl = 30, locks = app.locks)]
async fn handler(app: Shared, Path(id): Path<i64>) -> Result<(), LockError> {
    app.warehouse.ship_if_needed(id).await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", respond, locks = app.locks)]
async fn responding(app: Shared, Path(id): Path<i64>) -> StatusCode {
    app.warehouse.ship_if_needed(id).await;
    StatusCode::OK
}

#[distributed_lock(key = "order:{id}", detach, max_hold = "5m", locks = app.locks)]
async fn detached(app: Shared, Path(id): Path<i64>) -> Result<(), LockError> {
    app.warehouse.ship_if_needed(id).await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", once = "1h", on_done = skip, detach, max_hold = "5m", locks = app.locks)]
async fn detached_once(app: Arc<App>, id: i64) -> Result<(), LockError> {
    app.warehouse.ship(id).await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", detach, max_hold = "5m", locks = app.locks)]
async fn detached_middleware(
    State(app): Shared,
    Path(id): Path<i64>,
    request: Request,
    next: Next,
) -> Result<Response, LockError> {
    Ok(next.run(request).await)
}

fn behind_lock_layer(app: Arc<App>) -> MethodRouter<Arc<App>> {
    let lock = move |request: &Request| app.locks.lock(request.uri().path());
    post(unlocked).layer(LockLayer::new(lock, |error| Ok(error.into_response())))
}

#[distributed_lock(key = "order:{id}", respond, locks = app.locks)]
async fn actix_handler(app: web::Data<App>, id: web::Path<i64>) -> HttpResponse {
    app.warehouse.ship_if_needed(*id).await;
    HttpResponse::Ok().finish()
}

#[distributed_lock(key = "order:{id}", respond, detach, max_hold = "5m", locks = app.locks)]
async fn detached_actix_handler(app: web::Data<App>, id: web::Path<i64>) -> HttpResponse {
    app.warehouse.ship_if_needed(*id).await;
    HttpResponse::Ok().finish()
}

/// Returns an axum route whose handler evaluates the expression.
macro_rules! axum_route {
    (|$app:ident, $id:ident| $call:expr) => {
        |_| post(async |State($app): Shared, Path($id): Path<i64>| $call.await)
    };
}

/// Returns an actix-web route whose handler evaluates the expression.
macro_rules! actix_route {
    (|$app:ident, $id:ident| $call:expr) => {
        || {
            web::to(async |app: web::Data<App>, id: web::Path<i64>| {
                let ($app, $id) = (app.into_inner(), *id);
                $call.await.map(|()| "shipped")
            })
        }
    };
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

#[derive(Clone, Copy)]
enum Form {
    Axum(fn(Arc<App>) -> MethodRouter<Arc<App>>),
    Actix(fn() -> Route),
}

/// Whether the whole service runs behind `DetachLayer`, which only axum supports.
#[derive(Clone, Copy, PartialEq)]
enum Setup {
    Plain,
    Detached,
}

fn start(form: Form, setup: Setup, app: Arc<App>, listener: TcpListener) {
    match form {
        Form::Axum(route) => {
            let mut router = Router::new().route("/orders/{id}", route(Arc::clone(&app)));
            if setup == Setup::Detached {
                router = router.layer(DetachLayer::new(app.locks.clone()));
            }
            let report = |State(app), request, next: Next| report_drop(app, next.run(request));
            let router = router.layer(from_fn_with_state(Arc::clone(&app), report)).with_state(app);
            tokio::spawn(async move { axum::serve(listener, router).await });
        }
        Form::Actix(route) => {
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

/// Runs each form with each commit time side by side, and checks that every order gets `expected` shipments.
async fn assert_shipments(forms: &[(&str, Form)], setup: Setup, commits_ms: &[u64], expected: i64) {
    let (redis, shipments) = (RedisServer::start(), Shipments::start().await);
    let locks = LockManager::connect(redis.url_with_long_timeouts()).await.unwrap();
    let http = reqwest::Client::new();
    let run = async |(order, (&(name, form), &commit_ms)): (i64, (&(&str, Form), &u64))| {
        let warehouse = shipments.warehouse();
        let app = Arc::new(App { locks: locks.clone(), warehouse, request_dropped: Notify::new() });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        start(form, setup, Arc::clone(&app), listener);
        let send = async {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = format!("POST /orders/{order} HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            client
        };
        let hang_up = async |client: TcpStream| {
            if let Form::Actix(_) = form {
                // actix-web takes an orderly close for a half-closed connection, and only drops the handler after a reset.
                client.set_zero_linger().unwrap();
            }
            drop(client);
            app.request_dropped.notified().await;
        };
        let retry = async || {
            let status = http.post(format!("http://{address}/orders/{order}")).send().await.unwrap().status();
            assert!([200, 409].contains(&status.as_u16()), "{name}: {status}");
            status == 200
        };
        let commit = Duration::from_millis(commit_ms);
        (name.to_owned(), commit, shipments.after_hang_up((order, commit), send, hang_up, retry).await)
    };
    let cases = forms.iter().flat_map(|form| commits_ms.iter().map(move |commit| (form, commit)));
    let results = join_all((1..).zip(cases).map(run)).await;
    assert!(results.iter().all(|(.., shipped)| *shipped == expected), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_retry_on_axum_ships_once() {
    let forms = [
        ("handler", Form::Axum(|_| post(handler))),
        ("respond", Form::Axum(|_| post(responding))),
        ("method", Form::Axum(axum_route!(|app, id| app.method(id)))),
        ("run", Form::Axum(axum_route!(|app, id| app.run(id)))),
        ("LockLayer", Form::Axum(behind_lock_layer)),
    ];
    assert_shipments(&forms, Setup::Plain, &WITHIN_DELAY, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_retry_on_actix_web_ships_once() {
    let forms = [
        ("respond", Form::Actix(|| web::to(actix_handler))),
        ("method", Form::Actix(actix_route!(|app, id| app.method(id)))),
        ("run", Form::Actix(actix_route!(|app, id| app.run(id)))),
    ];
    assert_shipments(&forms, Setup::Plain, &WITHIN_DELAY, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_function_ships_once_however_slow_its_commit_is() {
    let middleware = |app| post(unlocked).route_layer(from_fn_with_state(app, detached_middleware));
    let forms = [
        ("axum", Form::Axum(|_| post(detached))),
        ("axum, once", Form::Axum(axum_route!(|app, id| detached_once(app, id)))),
        ("axum, middleware", Form::Axum(middleware)),
        ("axum, caller", Form::Axum(axum_route!(|app, id| app.detached_caller(id)))),
        ("actix-web", Form::Actix(|| web::to(detached_actix_handler))),
        ("actix-web, caller", Form::Actix(actix_route!(|app, id| app.detached_caller(id)))),
        ("actix-web, once", Form::Actix(actix_route!(|app, id| detached_once(app, id)))),
    ];
    assert_shipments(&forms, Setup::Plain, &ALL_COMMITS, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_borrowed_method_in_a_detached_service_ships_once_however_slow_its_commit_is() {
    let forms = [
        ("axum", Form::Axum(axum_route!(|app, id| app.method(id)))),
        ("axum, once", Form::Axum(axum_route!(|app, id| app.method_with_once(id)))),
        ("axum, LockLayer", Form::Axum(behind_lock_layer)),
    ];
    assert_shipments(&forms, Setup::Detached, &ALL_COMMITS, 1).await;
}

/// This is why the compile error for `once` only recommends `detach = false` under a caller that has `detach`.
#[tokio::test(flavor = "multi_thread")]
async fn once_under_a_caller_without_detach_ships_twice() {
    let forms = [("axum", Form::Axum(axum_route!(|app, id| app.caller(id))))];
    assert_shipments(&forms, Setup::Plain, &[50], 2).await;
}

/// The control: these tests do notice a second shipment.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_outlasts_the_lock_delay_ships_twice() {
    let forms = [
        ("axum", Form::Axum(axum_route!(|app, id| app.method_without_delay(id)))),
        ("actix-web", Form::Actix(actix_route!(|app, id| app.method_without_delay(id)))),
    ];
    assert_shipments(&forms, Setup::Plain, &[8000], 2).await;
}

//! Extractors run before a handler's lock, so a waiting request has stale data and keeps what it has extracted.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use actix_web::{HttpRequest, HttpResponse, HttpServer, dev::Payload, web};
use axum::{
    Router,
    extract::{FromRequestParts, State},
    http::{StatusCode, request::Parts},
    routing::post,
};
use distlock::{LockManager, distributed_lock};
use futures_util::future::{LocalBoxFuture, join_all};
use sqlx::{PgPool, Postgres, pool::PoolConnection, postgres::PgPoolOptions};
use test_support::{PostgresServer, eventually, in_time};
use tokio::{net::TcpListener, sync::Barrier};

const SOON: Duration = Duration::from_secs(30);
/// The number of concurrent requests, and of connections in the pool.
const REQUESTS: u32 = 4;

struct App {
    locks: LockManager,
    pool: PgPool,
    /// The test and all requests meet here when the extractors have finished.
    extracted: Barrier,
}

#[derive(Clone, Copy)]
struct User {
    id: i32,
    credits: i32,
}

impl User {
    async fn load(pool: &PgPool, id: i32) -> Self {
        let credits = sqlx::query_scalar("SELECT credits FROM users WHERE id = $1").bind(id);
        Self { id, credits: credits.fetch_one(pool).await.unwrap() }
    }

    async fn extract(app: &App) -> Self {
        let user = Self::load(&app.pool, 1).await;
        app.extracted.wait().await;
        user
    }

    /// Spends a credit, and returns whether the user had one.
    async fn buy(self, pool: &PgPool) -> bool {
        if self.credits == 0 {
            return false;
        }
        let spend = sqlx::query("UPDATE users SET credits = $1 WHERE id = $2");
        spend.bind(self.credits - 1).bind(self.id).execute(pool).await.unwrap();
        true
    }
}

struct Connection {
    _connection: PoolConnection<Postgres>,
}

impl Connection {
    async fn extract(app: &App) -> Self {
        let connection = app.pool.acquire().await.unwrap();
        app.extracted.wait().await;
        Self { _connection: connection }
    }
}

/// Implements the extractor traits of both frameworks with the type's `extract`.
macro_rules! extractor {
    ($name:ty) => {
        impl FromRequestParts<Arc<App>> for $name {
            type Rejection = Infallible;

            async fn from_request_parts(_: &mut Parts, app: &Arc<App>) -> Result<Self, Infallible> {
                Ok(Self::extract(app).await)
            }
        }

        impl actix_web::FromRequest for $name {
            type Error = Infallible;
            type Future = LocalBoxFuture<'static, Result<Self, Infallible>>;

            fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
                let app = request.app_data::<web::Data<App>>().unwrap().clone();
                Box::pin(async move { Ok(Self::extract(&app).await) })
            }
        }
    };
}

extractor!(User);
extractor!(Connection);

#[distributed_lock(key = "user:{user.id}", wait = SOON, respond, detach, max_hold = "1m", locks = app.locks)]
async fn axum_stale(State(app): State<Arc<App>>, user: User) -> String {
    user.buy(&app.pool).await.to_string()
}

#[distributed_lock(key = "user:{user.id}", wait = SOON, respond, detach, max_hold = "1m", locks = app.locks)]
async fn axum_reloading(State(app): State<Arc<App>>, user: User) -> String {
    User::load(&app.pool, user.id).await.buy(&app.pool).await.to_string()
}

#[distributed_lock(key = "user:1", wait = SOON, respond, locks = app.locks)]
async fn axum_connection(State(app): State<Arc<App>>, _connection: Connection) -> StatusCode {
    StatusCode::OK
}

#[distributed_lock(key = "user:{user.id}", wait = SOON, respond, detach, max_hold = "1m", locks = app.locks)]
async fn actix_stale(app: web::Data<App>, user: User) -> String {
    user.buy(&app.pool).await.to_string()
}

#[distributed_lock(key = "user:{user.id}", wait = SOON, respond, detach, max_hold = "1m", locks = app.locks)]
async fn actix_reloading(app: web::Data<App>, user: User) -> String {
    User::load(&app.pool, user.id).await.buy(&app.pool).await.to_string()
}

#[distributed_lock(key = "user:1", wait = SOON, respond, locks = app.locks)]
async fn actix_connection(app: web::Data<App>, _connection: Connection) -> HttpResponse {
    HttpResponse::Ok().finish()
}

#[derive(Clone, Copy, Debug)]
enum Server {
    Axum,
    Actix,
}

impl Server {
    async fn start(self, app: Arc<App>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        match self {
            Self::Axum => {
                let router = Router::new()
                    .route("/stale", post(axum_stale))
                    .route("/reloading", post(axum_reloading))
                    .route("/connection", post(axum_connection));
                tokio::spawn(async move { axum::serve(listener, router.with_state(app)).await });
            }
            Self::Actix => {
                let server = HttpServer::new(move || {
                    actix_web::App::new()
                        .app_data(web::Data::from(Arc::clone(&app)))
                        .route("/stale", web::to(actix_stale))
                        .route("/reloading", web::to(actix_reloading))
                        .route("/connection", web::to(actix_connection))
                });
                let listener = listener.into_std().unwrap();
                tokio::spawn(server.workers(1).disable_signals().listen(listener).unwrap().run());
            }
        }
        address
    }

    /// Sends concurrent requests for a user with two credits, and calls `while_waiting` while they wait for the lock.
    /// Returns the response bodies.
    async fn send_requests(self, path: &str, while_waiting: impl AsyncFnOnce(&PgPool)) -> Vec<String> {
        let database = PostgresServer::start();
        database.execute("CREATE TABLE users AS SELECT 1 AS id, 2 AS credits").await;
        let app = Arc::new(App {
            locks: LockManager::in_memory(),
            pool: PgPoolOptions::new().max_connections(REQUESTS).connect(&database.url()).await.unwrap(),
            extracted: Barrier::new(REQUESTS as usize + 1),
        });
        let address = self.start(Arc::clone(&app)).await;
        let holder = app.locks.lock("user:1").acquire().await.unwrap();
        let requests = join_all((0..REQUESTS).map(async |_| {
            let response = reqwest::Client::new().post(format!("http://{address}/{path}")).send().await;
            response.unwrap().error_for_status().unwrap().text().await.unwrap()
        }));
        let release = async {
            app.extracted.wait().await;
            // The store's queue has one entry for all waiters of the server's runtime.
            let waiters = async || app.locks.inspect("user:1").await.unwrap().unwrap().waiters;
            eventually(SOON, async || waiters().await == Some(1)).await;
            while_waiting(&app.pool).await;
            holder.release().await.unwrap();
        };
        in_time(SOON, async { tokio::join!(requests, release) }).await.0
    }
}

#[tokio::test]
async fn credits_are_only_spent_once_if_the_handler_loads_them_again() {
    for server in [Server::Axum, Server::Actix] {
        for (path, expected) in [("stale", 4), ("reloading", 2)] {
            let responses = server.send_requests(path, async |_| {}).await;
            let bought = responses.iter().filter(|bought| *bought == "true").count();
            assert_eq!(bought, expected, "{server:?}, {path}");
        }
    }
}

#[tokio::test]
async fn waiters_only_fill_the_pool_if_they_have_extracted_a_connection() {
    for server in [Server::Axum, Server::Actix] {
        let is_full = async |pool: &PgPool| assert_eq!((pool.size(), pool.num_idle()), (REQUESTS, 0));
        server.send_requests("connection", is_full).await;
        let serves_others = async |pool: &PgPool| assert_eq!(User::load(pool, 1).await.credits, 2);
        server.send_requests("reloading", serves_others).await;
    }
}

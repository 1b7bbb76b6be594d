//! A payment API in which each payment is recorded exactly once, even if the process is killed or paused at
//! the worst moment. Every retry gets the same receipt, from any instance.
//!
//! ```sh
//! DATABASE_URL=postgres://postgres:secret@127.0.0.1/postgres cargo run -p exactly_once
//! curl -i localhost:3000/payments -H 'authorization: Bearer token-7' -H 'idempotency-key: 7d3c6ee4' \
//!     --json '{"cents": 995}'      # repeat this, then try a different amount, or token-8
//! ```
//!
//! The locks are in the same database as the payments, so `commit_done` can store the receipt in the
//! transaction that inserts the payment. Either both commit, or neither does.
//!
//! Environment variables:
//!
//! - `DATABASE_URL` selects the database. Use an empty one, because the program creates and fills a `payments` table.
//! - `LOCKS_URL` gives the lock manager another route to that database, for example to bypass a pooler
//!   (default: `DATABASE_URL`).
//! - `PORT` sets the port (default: 3000).
//! - `IDEMPOTENCY_LAYER=1` also puts `IdempotencyLayer` around the handler, as a service does that makes all of
//!   its routes idempotent. Payments are exactly once with and without the layer.
//!
//! To use this code in your own program, enable the `axum`, `replay` and `sqlx` features, and `idempotency` for
//! the layer.

use std::{env, error::Error, process::ExitCode, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode, header::AUTHORIZATION},
    response::{IntoResponse, Response},
    routing::post,
};
use distlock::{
    IdempotencyKeyError, IdempotencyLayer, LockError, LockManager, distributed_lock, parse_idempotency_key,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;

const NO_DATABASE: &str =
    "DATABASE_URL is not set. This example needs PostgreSQL, which you can start with Docker:

    docker run --rm -d -p 127.0.0.1:5432:5432 -e POSTGRES_PASSWORD=secret postgres
    DATABASE_URL=postgres://postgres:secret@127.0.0.1/postgres cargo run -p exactly_once";

/// Stands in for your migrations. The table has no unique constraint on the key: the lock prevents
/// duplicates.
const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS payments (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer bigint NOT NULL,
    idempotency_key text NOT NULL,
    cents bigint NOT NULL
)";

#[derive(Deserialize)]
struct Payment {
    cents: u32,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    payment: i64,
    cents: u32,
}

/// Records a payment, or returns the receipt of an earlier call with the same key.
///
/// The customer is part of the lock key, so that one customer cannot get another's receipt. With `replay`,
/// the same key with a different amount gets 422. With `detach`, the payment finishes even if the client
/// disconnects.
///
/// Only the writes in this transaction happen exactly once. If you also call a payment provider, send it an
/// idempotency key too.
#[distributed_lock(
    key = "payment:{customer}:{key}",
    once = "24h",
    replay = "{cents}",
    wait = "10s",
    detach,
    max_hold = "1m",
    guard = lock,
)]
async fn pay(pool: PgPool, customer: i64, key: String, cents: u32) -> Result<Receipt, ApiError> {
    let mut transaction = pool.begin().await?;
    let insert = "INSERT INTO payments (customer, idempotency_key, cents) VALUES ($1, $2, $3) RETURNING id";
    let payment = sqlx::query_scalar(insert)
        .bind(customer)
        .bind(key)
        .bind(i64::from(cents))
        .fetch_one(&mut *transaction)
        .await?;
    // This commits the payment together with its receipt, but only if the lock is still held.
    Ok(lock.commit_done(transaction, Receipt { payment, cents }).await?)
}

async fn create_payment(
    State(pool): State<PgPool>,
    headers: HeaderMap,
    Json(Payment { cents }): Json<Payment>,
) -> Result<(StatusCode, Json<Receipt>), ApiError> {
    let customer = customer_of(&headers).ok_or(ApiError::Unauthorized)?;
    let key = parse_idempotency_key(headers.get_all("idempotency-key"))?;
    let receipt = pay(pool, customer, key, cents).await?;
    Ok((StatusCode::CREATED, Json(receipt)))
}

/// Stands in for your authentication.
fn customer_of(headers: &HeaderMap) -> Option<i64> {
    match headers.get(AUTHORIZATION)?.to_str().ok()? {
        "Bearer token-7" => Some(7),
        "Bearer token-8" => Some(8),
        _ => None,
    }
}

#[derive(Debug, thiserror::Error)]
enum ApiError {
    #[error("invalid token")]
    Unauthorized,
    #[error(transparent)]
    InvalidKey(#[from] IdempotencyKeyError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        match self {
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, self.to_string()).into_response(),
            Self::InvalidKey(_) => (StatusCode::BAD_REQUEST, self.to_string()).into_response(),
            Self::Lock(error) => error.into_response(),
            // The payment may have committed anyway. A retry is safe in both cases.
            Self::Database(_) => {
                eprintln!("failed to confirm a payment: {self}");
                (StatusCode::INTERNAL_SERVER_ERROR, "retry with the same Idempotency-Key").into_response()
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    let Ok(url) = env::var("DATABASE_URL") else {
        eprintln!("{NO_DATABASE}");
        return Ok(ExitCode::FAILURE);
    };
    let port: u16 = env::var("PORT").map_or(Ok(3000), |port| port.parse())?;
    let locks = LockManager::connect(env::var("LOCKS_URL").as_ref().unwrap_or(&url)).await?;
    let pool = PgPool::connect(&url).await?;
    // If the locks are in another database, fail now instead of in every payment.
    locks.check_database(&pool).await?;
    distlock::set_default(locks.clone());
    sqlx::query(CREATE_TABLE).execute(&pool).await?;
    let mut router = Router::new().route("/payments", post(create_payment)).with_state(pool);
    if env::var("IDEMPOTENCY_LAYER").is_ok_and(|value| value == "1") {
        let layer = IdempotencyLayer::new(locks, |request| Some(customer_of(&request.headers)?.to_string()));
        router = router.route_layer(layer);
    }
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on http://{}", listener.local_addr()?);

    let server = axum::serve(listener, router).with_graceful_shutdown(termination());
    let deadline = async {
        termination().await;
        tokio::time::sleep(Duration::from_secs(15)).await;
    };
    // Limit the wait for open requests, because a stream or a stalled client may never finish.
    tokio::select! {
        result = server => result?,
        () = deadline => eprintln!("shutting down with requests still open"),
    }
    // Wait for payments that are still running after their clients have disconnected.
    distlock::drain(Duration::from_secs(10)).await;
    Ok(ExitCode::SUCCESS)
}

/// Completes on Ctrl-C, or on SIGTERM, which Kubernetes sends.
async fn termination() {
    let interrupt = tokio::signal::ctrl_c();
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        let mut terminate = signal(SignalKind::terminate()).expect("a handler for SIGTERM");
        tokio::select! {
            _ = interrupt => {}
            _ = terminate.recv() => {}
        }
    }
    #[cfg(not(unix))]
    let _ = interrupt.await;
}

use std::time::Duration;

use axum::{Extension, Json, Router, extract::State, http::{HeaderMap, StatusCode}, routing::post};
use axum::response::{IntoResponse, Response};
use distlock::{IdempotencyKey, LockError, LockManager, distributed_lock};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::PgPool;

/// Put this in your migrations.
const TABLES: &str = "
    CREATE TABLE accounts (customer bigint PRIMARY KEY, balance bigint NOT NULL);
    CREATE TABLE payments (charge text PRIMARY KEY, customer bigint NOT NULL, cents bigint NOT NULL);
    CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event text NOT NULL);
";

#[derive(Clone)]
struct App {
    locks: LockManager,
    pool: PgPool,
    /// Build this client with a timeout.
    http: reqwest::Client,
    provider_url: String,
    events_url: String,
}

/// Your authentication middleware adds this to the request.
#[derive(Clone)]
struct Customer(i64);

#[derive(Deserialize)]
struct Payment {
    cents: u32,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    charge: String,
    balance: i64,
}

#[distributed_lock(
    key = "payment:{customer}:{key}", once = "24h", replay = "{cents}", wait = "10s",
    detach, max_hold = "1m", guard = lock, locks = app.locks,
)]
#[distributed_lock(key = "account:{customer}", wait = "10s", locks = app.locks)]
async fn pay(app: App, customer: i64, key: String, cents: i64) -> Result<Receipt, Error> {
    // A retry can repeat this call, so it has the same idempotency key each time.
    let charge = charge_card(&app, &IdempotencyKey::new(&customer.to_string(), &key), customer, cents).await?;

    let mut tx = app.pool.begin().await?;
    let select = sqlx::query_scalar("SELECT balance FROM accounts WHERE customer = $1");
    let old_balance: i64 = select.bind(customer).fetch_one(&mut *tx).await?;
    let balance = old_balance + cents;
    let update = sqlx::query("UPDATE accounts SET balance = $2 WHERE customer = $1");
    update.bind(customer).bind(balance).execute(&mut *tx).await?;
    let insert = sqlx::query("INSERT INTO payments (charge, customer, cents) VALUES ($1, $2, $3)");
    insert.bind(&charge).bind(customer).bind(cents).execute(&mut *tx).await?;
    let event = json!({ "charge": charge, "customer": customer, "cents": cents });
    sqlx::query("INSERT INTO outbox (event) VALUES ($1)").bind(event.to_string()).execute(&mut *tx).await?;

    // Checks both locks, and commits the writes together with the receipt.
    Ok(lock.commit_done(tx, Receipt { charge, balance }).await?)
}

/// Returns the provider's ID of the charge. Adapt this to your provider's API.
async fn charge_card(app: &App, key: &IdempotencyKey, customer: i64, cents: i64) -> Result<String, Error> {
    let request = app.http.post(&app.provider_url).header("idempotency-key", key.as_str());
    let response = request.json(&json!({ "customer": customer, "cents": cents })).send().await?;
    if response.status() == StatusCode::PAYMENT_REQUIRED {
        return Err(Error::Declined);
    }
    Ok(response.error_for_status()?.text().await?)
}

async fn create_payment(
    State(app): State<App>,
    Extension(Customer(customer)): Extension<Customer>,
    headers: HeaderMap,
    Json(payment): Json<Payment>,
) -> Result<(StatusCode, Json<Receipt>), Error> {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok());
    let key = key.filter(|key| (1..=255).contains(&key.len())).ok_or(Error::InvalidKey)?;
    let receipt = pay(app, customer, key.to_owned(), payment.cents.into()).await?;
    Ok((StatusCode::CREATED, Json(receipt)))
}

/// Delivers the oldest event that no other instance is delivering. Returns `false` if there is none.
async fn relay_one(app: &App) -> Result<bool, Error> {
    let mut tx = app.pool.begin().await?;
    let take = "DELETE FROM outbox WHERE id = (SELECT id FROM outbox ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
                RETURNING event";
    let event: Option<String> = sqlx::query_scalar(take).fetch_optional(&mut *tx).await?;
    let Some(event) = event else { return Ok(false) };
    app.http.post(&app.events_url).body(event).send().await?.error_for_status()?;
    // After an error or a crash before this line, the event stays in the outbox.
    tx.commit().await?;
    Ok(true)
}

async fn relay(app: App) {
    loop {
        match relay_one(&app).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "failed to relay an event; retrying"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Starts the relay and returns the routes. Add your authentication layer to them.
async fn start(app: App) -> Result<Router, LockError> {
    // If the locks are in another database, fail now instead of after charging a card.
    app.locks.check_database(&app.pool).await?;
    tokio::spawn(relay(app.clone()));
    Ok(Router::new().route("/payments", post(create_payment)).with_state(app))
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the Idempotency-Key header must be 1 to 255 characters")]
    InvalidKey,
    #[error("the card was declined")]
    Declined,
    #[error(transparent)]
    Http(#[from] reqwest::Error),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Lock(#[from] LockError),
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match self {
            Self::InvalidKey => (StatusCode::BAD_REQUEST, self.to_string()).into_response(),
            Self::Declined => (StatusCode::PAYMENT_REQUIRED, self.to_string()).into_response(),
            Self::Lock(error) => error.into_response(),
            Self::Http(_) | Self::Database(_) => {
                tracing::error!(error = %self, "failed to confirm a payment");
                (StatusCode::INTERNAL_SERVER_ERROR, "retry with the same Idempotency-Key").into_response()
            }
        }
    }
}

//! A variant of the example in which each payment also credits an account, under a second lock.
//!
//! This is a separate program, so that the example stays short. It reads the example's environment variables, and `FORM`
//! selects where the account's lock is taken. The soak creates the tables.

use std::{env, error::Error, time::Duration};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use distlock::{LockError, LockGuard, LockManager, distributed_lock};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, PgTransaction};

#[derive(Clone)]
enum Form {
    /// The payment passes its guard to a locked function, which commits.
    CalleesLock,
    /// The payment passes its transaction to a locked function, and commits after that function has returned.
    CallersTransaction,
    /// The payment acquires a guard for the account, and runs under both guards.
    TwoGuards(LockManager),
}

#[derive(Deserialize)]
struct Body {
    card: i64,
    cents: u32,
}

struct Payment {
    customer: i64,
    key: String,
    card: i64,
    cents: u32,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    payment: i64,
    cents: u32,
}

// This TTL must be longer than `STALL` in `schedule.rs`. The accounts have the manager's TTL, which is shorter.
#[distributed_lock(
    key = "payment:{payment.customer}:{payment.key}",
    once = "24h",
    replay = "{payment.cents}",
    ttl = "8s",
    wait = "10s",
    detach,
    guard = lock,
)]
async fn pay(pool: PgPool, form: Form, payment: Payment) -> Result<Receipt, ApiError> {
    let lookup = sqlx::query_scalar("SELECT account FROM cards WHERE id = $1").bind(payment.card);
    let account = lookup.fetch_one(&pool).await?;
    match form {
        Form::CalleesLock => credit_and_commit(&pool, lock, account, &payment).await,
        Form::CallersTransaction => {
            let mut transaction = pool.begin().await?;
            credit(&mut transaction, account, payment.cents).await?;
            let receipt = insert(&mut transaction, account, &payment).await?;
            Ok(lock.commit_done(transaction, receipt).await?)
        }
        Form::TwoGuards(locks) => {
            let request = locks.lock(format!("account:{account}"));
            let account_lock = request.wait(Duration::from_secs(10)).acquire().await?;
            // The inner `run` is created before the outer one is polled, and its commit must still check the account.
            account_lock.run(lock.run(write_and_commit(&pool, lock, account, &payment))).await??
        }
    }
}

#[distributed_lock(key = "account:{account}", wait = "10s")]
async fn credit_and_commit(
    pool: &PgPool,
    lock: &LockGuard,
    account: i64,
    payment: &Payment,
) -> Result<Receipt, ApiError> {
    write_and_commit(pool, lock, account, payment).await
}

/// Commits with the payment's guard. The caller must hold the account's lock.
async fn write_and_commit(
    pool: &PgPool,
    lock: &LockGuard,
    account: i64,
    payment: &Payment,
) -> Result<Receipt, ApiError> {
    let mut transaction = pool.begin().await?;
    add_to_balance(&mut transaction, account, payment.cents).await?;
    let receipt = insert(&mut transaction, account, payment).await?;
    Ok(lock.commit_done(transaction, receipt).await?)
}

#[distributed_lock(key = "account:{account}", wait = "10s", guard = lock)]
async fn credit(transaction: &mut PgTransaction<'_>, account: i64, cents: u32) -> Result<(), ApiError> {
    lock.check(transaction).await?;
    Ok(add_to_balance(transaction, account, cents).await?)
}

/// Reads and writes in separate statements, so that only the account's lock prevents a lost update.
async fn add_to_balance(transaction: &mut PgTransaction<'_>, account: i64, cents: u32) -> sqlx::Result<()> {
    let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1").bind(account);
    let balance: i64 = read.fetch_one(&mut **transaction).await?;
    let write = sqlx::query("UPDATE accounts SET balance = $2 WHERE id = $1").bind(account);
    write.bind(balance + i64::from(cents)).execute(&mut **transaction).await?;
    Ok(())
}

async fn insert(
    transaction: &mut PgTransaction<'_>,
    account: i64,
    payment: &Payment,
) -> sqlx::Result<Receipt> {
    let insert = "INSERT INTO payments (customer, idempotency_key, cents, account) VALUES ($1, $2, $3, $4) RETURNING id";
    let id = sqlx::query_scalar(insert)
        .bind(payment.customer)
        .bind(&payment.key)
        .bind(i64::from(payment.cents))
        .bind(account)
        .fetch_one(&mut **transaction)
        .await?;
    Ok(Receipt { payment: id, cents: payment.cents })
}

async fn create_payment(
    State((pool, form)): State<(PgPool, Form)>,
    headers: HeaderMap,
    Json(Body { card, cents }): Json<Body>,
) -> Result<(StatusCode, Json<Receipt>), ApiError> {
    // Only the soak's clients call this, and their headers are valid.
    let header = |name| headers[name].to_str().unwrap();
    let customer = header("authorization").trim_start_matches("Bearer token-").parse().unwrap();
    let payment = Payment { customer, key: header("idempotency-key").to_owned(), card, cents };
    Ok((StatusCode::CREATED, Json(pay(pool, form, payment).await?)))
}

#[derive(Debug, thiserror::Error)]
enum ApiError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        match self {
            Self::Lock(error) => error.into_response(),
            Self::Database(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let locks = LockManager::connect(&env::var("LOCKS_URL")?).await?;
    let form = match env::var("FORM")?.as_str() {
        "CalleesLock" => Form::CalleesLock,
        "CallersTransaction" => Form::CallersTransaction,
        "TwoGuards" => Form::TwoGuards(locks.clone()),
        other => return Err(format!("unknown FORM `{other}`").into()),
    };
    distlock::set_default(locks);
    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    let router = Router::new().route("/payments", post(create_payment)).with_state((pool, form));
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", env::var("PORT")?.parse::<u16>()?)).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, router).await?)
}

//! A payment API whose clients may send a request twice. The card is charged once, and each request gets the same
//! receipt, from whatever replica and after a restart.
//!
//! ```sh
//! DISTLOCK_URL=redis://127.0.0.1/ cargo run --example idempotent_payments
//! curl -i localhost:3000/payments -H 'idempotency-key: 7d3c6ee4' -H 'content-type: application/json' \
//!     -d '{"customer": 7, "cents": 995}'      # send it as often as you like, then with other cents
//! ```
//! `DISTLOCK_URL` names the store (default: memory), and `PORT` the port (default: 3000). A program of your own
//! needs the features `axum` and `replay`.

use std::{env, error::Error, time::Duration};

use axum::{
    Json, Router,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::post,
};
use distlock::{LockError, LockManager, distributed_lock};
use serde::{Deserialize, Serialize};

/// What a client sends. A real service takes the customer from the session.
#[derive(Deserialize)]
struct Payment {
    customer: u64,
    cents: u32,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    charge: u32,
    cents: u32,
}

/// Charges a card once for each idempotency key.
///
/// The key names the customer, too, so that nobody gets the receipt of somebody else. The receipt is bound to the
/// amount: with another one, the request is refused as 422. If this process dies between the charge and its note, the
/// next request charges again. So give the provider the same idempotency key. Return a declined card as `Ok`.
#[distributed_lock(
    key = "payment:{payment.customer}:{idempotency_key}",
    wait = "10s",
    once = "24h",
    replay = "{payment.cents}"
)]
async fn charge(idempotency_key: String, payment: Payment) -> Result<Receipt, LockError> {
    tokio::time::sleep(Duration::from_millis(200)).await; // asks the provider
    let charge = fastrand::u32(..);
    println!("charge {charge}: {} cents of customer {}", payment.cents, payment.customer);
    Ok(Receipt { charge, cents: payment.cents })
}

async fn pay(headers: HeaderMap, Json(payment): Json<Payment>) -> Response {
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default();
    if !(1..=255).contains(&key.len()) {
        return (StatusCode::BAD_REQUEST, "the header idempotency-key needs 1 to 255 characters")
            .into_response();
    }
    // In a task of its own: axum drops a handler whose client has gone, and the charge would stop half-way.
    match tokio::spawn(charge(key.to_owned(), payment)).await {
        Ok(receipt) => receipt.map(Json).into_response(),
        Err(_panic) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("DISTLOCK_URL").unwrap_or_else(|_| "memory://".to_owned());
    let port: u16 = env::var("PORT").map_or(Ok(3000), |port| port.parse())?;
    distlock::set_default(LockManager::connect(url).await?);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let router = Router::new().route("/payments", post(pay));
    let interrupted = async { drop(tokio::signal::ctrl_c().await) };
    axum::serve(listener, router).with_graceful_shutdown(interrupted).await?;
    // Lets charges finish whose clients have gone.
    distlock::drain(Duration::from_secs(20)).await;
    Ok(())
}

//! Locked handlers through real HTTP, with axum.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use distlock::{LockError, distributed_lock};
use serde::Deserialize;
use test_support::RedisServer;

use super::shop::{self, Shop};

type Shared = State<Arc<Shop>>;

#[distributed_lock(key = "order:{id}", wait = "30s", locks = shop.locks)]
async fn wait(State(shop): Shared, Path(id): Path<u64>) -> Result<(), LockError> {
    shop.alone().await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", locks = shop.locks)]
async fn hold(State(shop): Shared, Path(id): Path<u64>) -> Result<(), LockError> {
    shop.until_opened().await;
    Ok(())
}

#[distributed_lock(key = "order:{id}", locks = shop.locks)]
async fn both(State(shop): Shared, Path(id): Path<u64>) -> Result<(), LockError> {
    shop.side_by_side().await;
    Ok(())
}

const MINUTE: Duration = Duration::from_secs(60);

#[distributed_lock(
    key = "order:{id}",
    locks = shop.locks,
    on_error = |error| error.problem().with_key().max_retry_after(MINUTE).into_response(),
)]
async fn told(State(shop): Shared, Path(id): Path<u64>) -> Response {
    shop.alone().await;
    StatusCode::OK.into_response()
}

#[derive(Deserialize)]
struct Order {
    order_id: u64,
}

#[distributed_lock(key = "order:{order.order_id}", locks = shop.locks)]
async fn json(State(shop): Shared, Json(order): Json<Order>) -> Result<(), LockError> {
    shop.alone().await;
    Ok(())
}

/// Serves the shop. Returns it with its address.
async fn serve(server: &RedisServer) -> (Arc<Shop>, String) {
    let shop = Arc::new(Shop::on(server).await);
    let router = Router::new()
        .route("/wait/{id}", post(wait))
        .route("/hold/{id}", post(hold))
        .route("/both/{id}", post(both))
        .route("/told/{id}", post(told))
        .route("/json", post(json))
        .with_state(Arc::clone(&shop));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, router).await });
    (shop, address)
}

shop::checks!(serve);

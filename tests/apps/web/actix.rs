//! Locked handlers through real HTTP, with actix-web.

use std::time::Duration;

use actix_web::{
    App, HttpResponse, HttpServer,
    web::{Data, Json, Path, post},
};
use distlock::{LockError, distributed_lock};
use serde::Deserialize;
use test_support::RedisServer;

use super::shop::{self, Shop};

#[distributed_lock(key = "order:{id}", wait = "30s", locks = shop.locks)]
async fn wait(shop: Data<Shop>, id: Path<u64>) -> Result<&'static str, LockError> {
    shop.alone().await;
    Ok("")
}

#[distributed_lock(key = "order:{id}", locks = shop.locks)]
async fn hold(shop: Data<Shop>, id: Path<u64>) -> Result<&'static str, LockError> {
    shop.until_opened().await;
    Ok("")
}

#[distributed_lock(key = "order:{id}", locks = shop.locks)]
async fn both(shop: Data<Shop>, id: Path<u64>) -> Result<&'static str, LockError> {
    shop.side_by_side().await;
    Ok("")
}

const MINUTE: Duration = Duration::from_secs(60);

#[distributed_lock(
    key = "order:{id}",
    locks = shop.locks,
    on_error = |error| error.problem().with_key().max_retry_after(MINUTE).into(),
)]
async fn told(shop: Data<Shop>, id: Path<u64>) -> HttpResponse {
    shop.alone().await;
    HttpResponse::Ok().finish()
}

#[derive(Deserialize)]
struct Order {
    order_id: u64,
}

#[distributed_lock(key = "order:{order.order_id}", locks = shop.locks)]
async fn json(shop: Data<Shop>, order: Json<Order>) -> Result<&'static str, LockError> {
    shop.alone().await;
    Ok("")
}

/// Serves the shop. Returns it with its address. The workers of actix-web are runtimes of their own, and one
/// manager serves them all.
async fn serve(server: &RedisServer) -> (Data<Shop>, String) {
    let shop = Data::new(Shop::on(server).await);
    let served = shop.clone();
    let http = HttpServer::new(move || {
        App::new()
            .app_data(served.clone())
            .route("/wait/{id}", post().to(wait))
            .route("/hold/{id}", post().to(hold))
            .route("/both/{id}", post().to(both))
            .route("/told/{id}", post().to(told))
            .route("/json", post().to(json))
    })
    .workers(2)
    // By default actix-web lets a handler finish after its client has closed its side.
    .h1_allow_half_closed(false)
    .disable_signals()
    .bind("127.0.0.1:0")
    .unwrap();
    let address = http.addrs()[0].to_string();
    tokio::spawn(http.run());
    (shop, address)
}

shop::checks!(serve);

//! A stand-in for the payment provider, on port 3001. It prints and accepts every charge.

use axum::{Router, routing::post};

#[tokio::main]
async fn main() -> std::io::Result<()> {
    let router = Router::new().route("/", post(async |charge: String| println!("charging {charge}")));
    axum::serve(tokio::net::TcpListener::bind("127.0.0.1:3001").await?, router).await
}

//! Step 7 of docs/tutorial.md: an axum service with a lock and a semaphore.
//!
//! ```sh
//! DISTLOCK_URL=file:locks cargo run --example tutorial_axum --features axum -- 3000
//! ```

use std::{env, error::Error, time::Duration};

use axum::{Router, extract::Path, routing::post};
use distlock::{LockError, LockManager, distributed_lock};
use tokio::net::TcpListener;

// A lock: one request per report at a time. Without `wait`, a second request fails at once.
#[distributed_lock(key = "report:{id}")]
async fn build_report(Path(id): Path<u64>) -> Result<String, LockError> {
    render_pdf(id).await
}

// A semaphore: at most two PDFs are rendered at a time, across all processes. Other calls wait.
#[distributed_lock(key = "pdf-renderer", permits = 2, wait = "10s")]
async fn render_pdf(id: u64) -> Result<String, LockError> {
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(format!("report {id} is ready\n"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let port: u16 = env::args().nth(1).ok_or("pass a port, such as 3000")?.parse()?;
    let url = env::var("DISTLOCK_URL").map_err(|_| "set DISTLOCK_URL")?;
    distlock::set_default(LockManager::connect(url).await?);

    let router = Router::new().route("/reports/{id}", post(build_report));
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on {}", listener.local_addr()?);
    tokio::select! {
        result = axum::serve(listener, router) => result?,
        result = tokio::signal::ctrl_c() => result?,
    }

    distlock::drain(Duration::from_secs(10)).await;
    Ok(())
}

//! Step 2 of docs/tutorial.md: processes share a lock, and one takes over when the other is killed.
//!
//! ```sh
//! DISTLOCK_URL=file:locks cargo run --example tutorial_processes -- alice
//! ```

use std::{env, error::Error, time::Duration};

use distlock::{LockError, LockManager, distributed_lock};

#[distributed_lock(key = "report:{id}", ttl = "15s", wait = "10m")]
async fn build_report(id: u64, worker: &str) -> Result<(), LockError> {
    for page in 1..=300 {
        println!("{worker}: report {id}, page {page}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let worker = env::args().nth(1).ok_or("pass a name, such as alice")?;
    let url = env::var("DISTLOCK_URL").map_err(|_| "set DISTLOCK_URL")?;
    distlock::set_default(LockManager::connect(url).await?);

    println!("{worker}: process {}, waiting for the lock", std::process::id());
    let result = build_report(7, &worker).await;

    distlock::shutdown().await;
    Ok(result?)
}

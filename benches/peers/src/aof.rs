//! Measures what hand-overs to many waiting processes add to the append-only file.

use std::time::Duration;

use distlock::LockManager;
use test_support::{RedisServer, eventually};
use tokio::{runtime::Builder, task::JoinSet};

use crate::{
    Outcome,
    table::{Target, print_row},
};

/// Each has connections of its own, as processes have.
const MANAGERS: usize = 500;

/// Prints how many bytes a hand-over takes, from one manager to the next until all had the key.
pub fn rows() -> Outcome<()> {
    let server = RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "no"]);
    let bytes = Builder::new_multi_thread().enable_all().build()?.block_on(async {
        let held = LockManager::connect(&server.url()).await?.lock("one").acquire().await?;
        let mut waiters = JoinSet::new();
        for _ in 0..MANAGERS {
            let locks = LockManager::connect(&server.url()).await?;
            waiters.spawn(async move { locks.lock("one").wait_forever().acquire().await?.release().await });
        }
        let all_wait = || async { server.waiters_of("lock:one").await == MANAGERS };
        eventually(Duration::from_secs(30), all_wait).await;
        let before = size(&server).await?;
        held.release().await?;
        while let Some(waiter) = waiters.join_next().await {
            waiter??;
        }
        Outcome::Ok((size(&server).await? - before) as f64 / MANAGERS as f64)
    })?;
    print_row("500 waiting processes: bytes of AOF a hand-over", &[bytes], &[], Target::AtMost(2000.0));
    Ok(())
}

async fn size(server: &RedisServer) -> Outcome<u64> {
    let info: String = server.command(&["INFO", "persistence"]).await;
    let size = info.lines().find_map(|line| line.strip_prefix("aof_current_size:"));
    Ok(size.ok_or("no size of the file")?.trim().parse()?)
}

//! Measures the latency of a lock on five servers.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use distlock::LockManager;
use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::aio::MultiplexedConnection;
use tokio::{runtime::Builder, time::timeout};
use uuid::Uuid;

use test_support::RedisServer;

use crate::{
    Outcome,
    client::TTL,
    measure::{quantile, spread},
};

const NODES: usize = 5;
const NAMES: [&str; 4] = ["redis-rs", "distlock", "distlock, fenced", "rslock"];
const REPETITIONS: usize = 5;

/// A library and its settings, on all servers.
#[derive(Clone)]
enum Quorum {
    /// Written by hand with redis-rs: sends to all servers at once, and waits until a majority has accepted.
    Plain(Vec<MultiplexedConnection>, Arc<redis::Script>),
    Distlock(LockManager, bool),
    Rslock(Arc<rslock::LockManager>),
}

impl Quorum {
    /// Connects the library of that name.
    async fn named(name: &str, servers: &[RedisServer]) -> Outcome<Self> {
        let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
        Ok(match name {
            "redis-rs" => {
                let mut connections = Vec::new();
                for url in urls {
                    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
                    redis::cmd("SCRIPT")
                        .arg("LOAD")
                        .arg(crate::client::RELEASE)
                        .exec_async(&mut connection)
                        .await?;
                    connections.push(connection);
                }
                Self::Plain(connections, Arc::new(redis::Script::new(crate::client::RELEASE)))
            }
            "rslock" => Self::Rslock(Arc::new(rslock::LockManager::new(urls))),
            _ => {
                let hosts: Vec<_> =
                    servers.iter().map(|server| format!("127.0.0.1:{}", server.port())).collect();
                let url = format!("redlock://{}", hosts.join(","));
                let locks = LockManager::builder().url(url).restart_delay(Duration::ZERO).connect().await?;
                Self::Distlock(locks, name.ends_with("fenced"))
            }
        })
    }

    /// Acquires and releases a free key.
    async fn cycle(&self, key: &str) -> Outcome<()> {
        match self {
            Self::Plain(connections, release) => {
                let owner = Uuid::new_v4().to_string();
                let sets = connections.iter().cloned().map(|mut connection| {
                    let mut set = redis::cmd("SET");
                    set.arg(key).arg(&owner).arg("NX").arg("PX").arg(30_000);
                    async move { set.query_async::<Option<String>>(&mut connection).await }
                });
                majority(sets.collect(), |granted| granted.is_some()).await?;
                let releases = connections.iter().cloned().map(|mut connection| {
                    let mut call = redis::cmd("EVALSHA");
                    call.arg(release.get_hash()).arg(1).arg(key).arg(&owner);
                    async move { call.query_async::<i64>(&mut connection).await }
                });
                majority(releases.collect(), |released| *released == 1).await?;
            }
            Self::Distlock(locks, fenced) => {
                let lock = locks.lock(key).ttl(TTL);
                let lock = if *fenced { lock.fenced() } else { lock };
                lock.acquire().await?.release().await?;
            }
            Self::Rslock(manager) => {
                let lock = manager.lock(key.as_bytes(), TTL).await.map_err(|error| error.to_string())?;
                manager.unlock(&lock).await;
            }
        }
        Ok(())
    }
}

/// Waits until a majority has accepted. The remaining futures continue in the background: redis-rs does not
/// send the command of a future that is dropped, so releases would be lost, and nearly every cycle would find
/// its key taken.
async fn majority<T: Send + 'static, F: Future<Output = redis::RedisResult<T>> + Send + 'static>(
    mut answers: FuturesUnordered<F>,
    is_yes: impl Fn(&T) -> bool,
) -> Outcome<()> {
    let mut yes = 0;
    while yes < NODES / 2 + 1 {
        yes += usize::from(is_yes(&answers.next().await.ok_or("no majority")??));
    }
    tokio::spawn(async move { while answers.next().await.is_some() {} });
    Ok(())
}

/// Prints the table for five servers.
pub fn run() -> Outcome<()> {
    let servers: Vec<_> = (0..NODES).map(|_| RedisServer::start()).collect();
    println!(
        "five servers, one task: latency of a cycle as a ratio to redis-rs, \
         median (least to most of {REPETITIONS})"
    );
    latency(&servers)
}

/// Prints the latency of a cycle of one task, on one thread. Each library takes turns with plain redis-rs.
fn latency(servers: &[RedisServer]) -> Outcome<()> {
    const CYCLES: usize = 200;
    for name in NAMES {
        let mut ratios = Vec::new();
        for _ in 0..REPETITIONS {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            ratios.push(runtime.block_on(async {
                let clients =
                    [Quorum::named("redis-rs", servers).await?, Quorum::named(name, servers).await?];
                for client in &clients {
                    client.cycle("warm").await?;
                }
                let mut times = [Vec::new(), Vec::new()];
                for _ in 0..CYCLES {
                    for ((client, key), times) in clients.iter().zip(["one", name]).zip(&mut times) {
                        let start = Instant::now();
                        let cycle = timeout(Duration::from_secs(5), client.cycle(key)).await;
                        if !matches!(cycle, Ok(Ok(()))) {
                            return Outcome::Ok(f64::INFINITY);
                        }
                        times.push(start.elapsed().as_secs_f64());
                    }
                }
                let [plain, other] = times.map(|times| quantile(times, 0.5));
                Ok(other / plain)
            })?);
        }
        println!("  {name:<22} {}", spread(&ratios));
    }
    Ok(())
}

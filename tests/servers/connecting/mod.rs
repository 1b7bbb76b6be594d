//! Every way to reach a server leads to the same locks: URLs, TLS, Unix sockets, and clients and connections
//! that the user made. Servers and callers that do something wrong get a typed error in a bounded time, and
//! the manager works again afterwards.

use std::{
    collections::BTreeSet,
    process::id,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use distlock::{LockError, LockGuard, LockManager, StoreErrorKind};
use test_support::{RedisServer, eventually, in_time};
use tokio::task::JoinHandle;

use crate::long_timeouts;

mod acl;
mod acl_without_scripts;
mod backlog;
mod bad_input;
mod batching;
mod busy_script;
mod certificates;
mod closed_connections;
mod clusters;
mod connection_strings;
mod contention;
mod credentials;
mod custom_stores;
mod demotion;
mod diagnosis;
mod error_replies;
mod first_poll;
mod forms;
mod idle_connections;
mod inspection;
mod known_proxies;
mod late_records;
mod messages;
mod opened_stores;
mod outages;
mod own_clients;
mod partial_rotation;
mod proxies;
mod proxy_outages;
mod refusals;
mod rejected_logins;
mod replaced_connections;
mod reply_proxy;
mod resp3_fallback;
mod restarts;
mod risks;
mod rotation;
mod sentinels;
mod set_up;
mod shared_stores;
#[cfg(target_os = "linux")]
mod shortage;
#[cfg(target_os = "linux")]
mod slow_dns;
mod sockets;
mod stray_replies;
mod stray_text;
mod subscriptions;
mod tls;
mod torn_messages;
mod url_parameters;
mod urls;
mod warnings;

/// Shorter than the default TTL, so that an expiry cannot pass for a release.
const SOON: Duration = Duration::from_secs(20);

/// Returns a manager that has not connected yet.
fn lazy(url: &str) -> LockManager {
    long_timeouts::builder().url(url).build().unwrap()
}

/// Makes a call, which must soon fail with a store error that names the key. Returns the kind of the error.
async fn fault(locks: &LockManager) -> StoreErrorKind {
    let start = Instant::now();
    let error = locks.lock("order:42").acquire().await.unwrap_err();
    assert!(start.elapsed() < SOON, "{:?}", start.elapsed());
    assert!(error.to_string().contains("`order:42`"), "{error}");
    let LockError::Store { key, source, .. } = error else { panic!("{error}") };
    assert_eq!(key, "order:42");
    source.kind()
}

async fn works(locks: &LockManager) {
    let guard = locks.lock("order:42").acquire().await.unwrap();
    assert!(guard.is_held());
    guard.release().await.unwrap();
}

/// The commands of the server that give a lock back without a script.
async fn own_releases(server: &RedisServer) -> Vec<&'static str> {
    let mut known = Vec::new();
    for command in ["delifeq", "delex"] {
        let told: Vec<redis::Value> = server.command(&["COMMAND", "INFO", command]).await;
        if told.iter().any(|value| matches!(value, redis::Value::Array(_))) {
            known.push(command);
        }
    }
    known
}

/// Whether the server renews a lease without a script: by `SET .. IFEQ`.
async fn renews_by_set(server: &RedisServer) -> bool {
    let attempt = "local answer = redis.pcall('SET', KEYS[1], 'x', 'IFEQ', 'y') return answer and 0 or 1";
    server.command::<u8>(&["EVAL", attempt, "1", "unused"]).await == 1
}

/// Starts a task that waits for the key `k` for a minute, and waits until its entry is in the server's wait
/// queue.
async fn wait_in_queue(server: &RedisServer, locks: &LockManager) -> JoinHandle<LockGuard> {
    let acquire = locks.lock("k").wait(Duration::from_secs(60)).acquire();
    let waiter = tokio::spawn(async { acquire.await.expect("a grant") });
    eventually(SOON, async || server.wait_queue_of("lock:k").await.is_some()).await;
    waiter
}

/// Hands the key `k` over from one manager to a waiter of the other, which is in the server's wait queue.
async fn key_is_handed_over(server: &RedisServer, one: &LockManager, other: &LockManager) {
    let holder = one.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(server, other).await;
    holder.release().await.unwrap();
    let next = in_time(SOON, waiter).await.unwrap();
    assert!(next.is_held());
    assert!(server.has("lock:k").await);
    next.release().await.unwrap();
    assert!(!server.has("lock:k").await);
}

/// Starts a replica, and waits until it has the server's data.
async fn replica_of(server: &RedisServer) -> RedisServer {
    server.command::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).await;
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    server.command::<()>(&["SET", "copied", "yes"]).await;
    eventually(SOON, || replica.has("copied")).await;
    replica
}

/// Returns how many of the server's clients have these letters in their flags.
async fn clients(server: &RedisServer, flags: &[char]) -> usize {
    let clients: String = server.command(&["CLIENT", "LIST"]).await;
    let has = |client: &&str| {
        let of_client = client.split("flags=").nth(1).and_then(|rest| rest.split(' ').next());
        of_client.is_some_and(|of_client| flags.iter().all(|flag| of_client.contains(*flag)))
    };
    clients.lines().filter(has).count()
}

/// Returns the IDs of the user's connections. With `only_shared`, it leaves out the unnamed ones, which are pooled or brief.
async fn connections(server: &RedisServer, user: &str, only_shared: bool) -> BTreeSet<String> {
    let clients: String = server.command(&["CLIENT", "LIST"]).await;
    let of_user = clients.lines().filter(|client| client.contains(&format!(" user={user} ")));
    let selected = of_user.filter(|client| !(only_shared && client.contains(" name= ")));
    selected.map(|client| client.split(' ').next().unwrap().to_owned()).collect()
}

/// A directory for a test's files, which is removed at the end.
struct Directory(std::path::PathBuf);

impl Directory {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("distlock-connecting-{}-{}", id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Writes a file, and returns its path.
    fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

//! A manager's first check rejects a server that cannot keep a lock, unless the user accepts the risk.

use std::time::Duration;

use distlock::{
    LockError, LockManager, LockManagerBuilder, Risk,
    diagnosis::CheckState,
    store::{ClusterStore, RedisStore},
};
use redis::Client;
use test_support::{RedisServer, RewritingProxy, Watched, Words, eventually};
use tokio::task::spawn_blocking;
use tracing::subscriber::set_default;

use super::{SOON, acl::add_user_of_the_manual, warnings::Warnings, works};
use crate::{cluster::start_stable, long_timeouts};

const EVICTING: [&str; 4] = ["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"];
const EVICTION_REMEDY: &str = "set `maxmemory-policy noeviction`";
const LONG: Duration = Duration::from_secs(600);

/// Returns a builder whose new servers grant locks at once.
fn builder(url: &str) -> LockManagerBuilder {
    long_timeouts::builder().url(url).restart_delay(Duration::ZERO).failover_delay(Duration::ZERO)
}

fn redlock_url(ports: impl IntoIterator<Item = u16>) -> String {
    let hosts: Vec<_> = ports.into_iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("redlock://{}", hosts.join(","))
}

async fn start_evicting(server: &RedisServer) {
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "100mb"]).await;
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]).await;
}

/// Starts a proxy that replaces a Lua pattern in the server's `INFO`.
async fn with_edited_info(server: &RedisServer, pattern: &str, replacement: &str) -> RewritingProxy {
    let edit = format!("return (string.gsub(redis.call('INFO'), '{pattern}', '{replacement}'))");
    let edit = ["EVAL", &edit, "0"].map(|word| word.as_bytes().to_vec());
    RewritingProxy::to(
        server.port(),
        move |words: Words| if words[0] == b"INFO" { edit.to_vec() } else { words },
    )
    .await
}

#[track_caller]
fn assert_remedy_comes_first(message: &str, remedy: &str, name: &str) {
    let (_, rest) = message.split_once(remedy).unwrap_or_else(|| panic!("{message}"));
    assert!(rest.contains(&format!("`accept_risk={name}`")), "{message}");
}

/// Checks that `connect` fails, that a lazy manager fails however often it tries, and that a diagnosis says why.
async fn assert_rejected(builder: impl Fn() -> LockManagerBuilder, remedy: &str, name: &str) {
    let error = builder().connect().await.expect_err(name);
    assert!(matches!(error, LockError::Config { .. }), "{error:?}");
    assert_remedy_comes_first(&error.to_string(), remedy, name);
    let lazy = builder().build().unwrap();
    for _ in 0..2 {
        let error = lazy.lock("k").acquire().await.expect_err(name);
        assert_remedy_comes_first(&error.to_string(), remedy, name);
    }
    let diagnosis = lazy.diagnose().await;
    assert_eq!(diagnosis.worst(), Some(CheckState::Broken), "{diagnosis}");
    assert_remedy_comes_first(&diagnosis.to_string(), remedy, name);
}

/// A single server, Sentinel, a cluster and Redlock, whose servers are each behind a proxy that edits `INFO`.
struct Deployments {
    urls: [String; 4],
    _proxies: Vec<RewritingProxy>,
    _servers: Vec<RedisServer>,
}

impl Deployments {
    async fn start(settings: &[&str], (pattern, replacement): (&str, &str)) -> Self {
        let mut servers = vec![RedisServer::start_node_of_a_cluster_with(settings)];
        servers.extend((0..3).map(|_| RedisServer::start_with(settings)));
        let mut proxies = Vec::new();
        for server in &servers {
            proxies.push(with_edited_info(server, pattern, replacement).await);
        }
        let (node, node_port) = (&mut servers[0], proxies[0].port().to_string());
        // Redis 6.2 only applies this setting to its own slots at startup.
        node.restart_with(&["--cluster-announce-port", &node_port]);
        let slots: Vec<_> = (0..16_384).map(|slot: u16| slot.to_string()).collect();
        let add_slots = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
        node.command::<()>(&add_slots.collect::<Vec<_>>()).await;
        eventually(SOON, async || node.command::<String>(&["CLUSTER", "INFO"]).await.contains("state:ok"))
            .await;

        let (sentinel, primary_port) = (RedisServer::start_sentinel(), proxies[1].port().to_string());
        sentinel.command::<()>(&["SENTINEL", "MONITOR", "shop", "127.0.0.1", &primary_port, "1"]).await;
        let urls = [
            proxies[1].url(),
            format!("redis-sentinel://127.0.0.1:{}/shop", sentinel.port()),
            format!("redis-cluster://127.0.0.1:{node_port}"),
            redlock_url(proxies[1..].iter().map(RewritingProxy::port)),
        ];
        servers.push(sentinel);
        Self { urls, _proxies: proxies, _servers: servers }
    }

    async fn assert_rejected_unless_accepted(&self, remedy: &str, risk: Risk, name: &str) {
        for (number, url) in self.urls.iter().enumerate() {
            println!("{url}");
            // A Redlock release can return before it has reached every node, so each manager has its own keys.
            let builder = |url: &str, way| builder(url).namespace(format!("{way}{number}"));
            assert_rejected(|| builder(url, "none"), remedy, name).await;
            builder(url, "none").observer().connect().await.unwrap().inspect("k").await.unwrap();

            let log = Warnings::default();
            let _guard = set_default(log.clone());
            works(&builder(url, "builder").accept_risk(risk).build().unwrap()).await;
            let locks = builder(&format!("{url}?accept_risk={name}"), "url").connect().await.unwrap();
            works(&locks).await;
            assert_eq!(log.containing(remedy), [""; 0]);
            let diagnosis = locks.diagnose().await;
            assert_eq!(diagnosis.worst(), Some(CheckState::Weak), "{diagnosis}");
            assert!(diagnosis.to_string().contains(remedy), "{diagnosis}");
        }
    }
}

#[tokio::test]
async fn eviction_is_rejected_on_every_deployment() {
    let deployments = Deployments::start(&EVICTING, ("tcp_port", "tcp_port")).await;
    deployments.assert_rejected_unless_accepted(EVICTION_REMEDY, Risk::Eviction, "eviction").await;
}

#[tokio::test]
async fn active_active_replication_is_rejected_on_every_deployment() {
    // The first is KeyDB, and the second is Redis Enterprise.
    for edit in [("role:master", "role:active-replica"), ("tcp_port", "crdt_replid:1\\ntcp_port")] {
        let remedy = "use a server without active-active replication";
        let deployments = Deployments::start(&[], edit).await;
        deployments.assert_rejected_unless_accepted(remedy, Risk::ActiveActive, "active_active").await;
    }
}

#[tokio::test]
async fn garnet_is_rejected_on_every_deployment() {
    let deployments = Deployments::start(&[], ("tcp_port", "garnet_version:1.0.62\\ntcp_port")).await;
    let remedy = "set `LuaTransactionMode` to true";
    deployments.assert_rejected_unless_accepted(remedy, Risk::NonAtomicScripts, "non_atomic_scripts").await;
}

#[tokio::test]
async fn only_a_policy_that_is_known_to_evict_is_rejected() {
    let server = RedisServer::start_with(&EVICTING);
    for (pattern, replacement, is_rejected) in [
        ("volatile%-lru", "allkeys-lfu", true),
        ("volatile%-lru", "volatile-ttl", true),
        // A managed service can hide its memory limit.
        ("maxmemory:%d+", "", true),
        ("maxmemory:%d+", "maxmemory:0", false),
        ("volatile%-lru", "noeviction", false),
        ("volatile%-lru", "tiered", false),
        ("volatile%-lru", "", false),
        ("maxmemory_policy:volatile%-lru", "", false),
    ] {
        let proxy = with_edited_info(&server, pattern, replacement).await;
        let result = builder(&proxy.url()).connect().await;
        assert_eq!(result.is_err(), is_rejected, "{pattern} as {replacement:?}: {result:?}");
    }
    server.command::<()>(&["ACL", "SETUSER", "default", "-info"]).await;
    works(&builder(&server.url()).connect().await.unwrap()).await;
}

#[tokio::test]
async fn one_evicting_node_fails_connect_on_a_cluster_and_on_redlock() {
    let cluster = spawn_blocking(start_stable).await.unwrap();
    start_evicting(&cluster.servers()[2]).await;
    let nodes = [RedisServer::start(), RedisServer::start(), RedisServer::start_with(&EVICTING)];
    for url in [cluster.url(), redlock_url(nodes.iter().map(RedisServer::port))] {
        let error = builder(&url).connect().await.expect_err(&url);
        assert_remedy_comes_first(&error.to_string(), EVICTION_REMEDY, "eviction");
    }
}

#[tokio::test]
async fn a_healthy_minority_does_not_admit_the_other_nodes_of_a_lazy_redlock() {
    let nodes = [&[][..], &EVICTING, &EVICTING].map(RedisServer::start_with);
    let locks = builder(&redlock_url(nodes.iter().map(RedisServer::port))).build().unwrap();
    // A diagnosis waits for the healthy node.
    let _diagnosis = locks.diagnose().await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert_remedy_comes_first(&error.to_string(), EVICTION_REMEDY, "eviction");
}

#[tokio::test]
async fn a_lazy_manager_checks_until_the_server_is_up_and_fixed() {
    let mut server = RedisServer::start_with(&EVICTING);
    server.stop();
    let locks = builder(&server.url()).build().unwrap();
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Store { .. }), "{error:?}");
    server.start_again();
    let error = locks.lock("k").wait(SOON).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Config { .. }), "{error:?}");
    server.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).await;
    works(&locks).await;
}

#[tokio::test]
async fn a_client_or_a_store_that_the_user_supplies_is_checked_too() {
    let server = RedisServer::start_with(&EVICTING);
    let client = Client::open(server.url()).unwrap();
    let with_client = || long_timeouts::builder().client(client.clone());
    assert_rejected(with_client, EVICTION_REMEDY, "eviction").await;
    works(&with_client().accept_risk(Risk::Eviction).connect().await.unwrap()).await;

    let url = server.url_with_long_timeouts();
    let with_store = |url: &str| LockManager::builder().store(RedisStore::open(url).unwrap());
    assert_rejected(|| with_store(&url), EVICTION_REMEDY, "eviction").await;
    works(&with_store(&format!("{url}&accept_risk=eviction")).connect().await.unwrap()).await;
    let error = with_store(&url).accept_risk(Risk::Eviction).build().unwrap_err();
    assert!(error.to_string().contains("the URL with which you open that store"), "{error}");
}

#[tokio::test]
async fn a_cluster_store_that_the_user_opens_is_checked_too() {
    let cluster = spawn_blocking(start_stable).await.unwrap();
    for server in cluster.servers() {
        start_evicting(server).await;
    }
    let url = long_timeouts::url(&cluster.urls()[0]);
    let with_store = |url: &str| LockManager::builder().store(ClusterStore::open([url]).unwrap());
    assert_rejected(|| with_store(&url), EVICTION_REMEDY, "eviction").await;
    works(&with_store(&format!("{url}&accept_risk=eviction")).connect().await.unwrap()).await;
}

#[tokio::test]
async fn each_risk_is_accepted_separately() {
    let server = RedisServer::start_with(&EVICTING);
    let proxy = with_edited_info(&server, "role:master", "role:active-replica").await;
    let accepting = |names| builder(&format!("{}?accept_risk={names}", proxy.url()));
    assert_rejected(|| accepting("eviction"), "active-active replication", "eviction,active_active").await;
    works(&accepting("eviction,active_active").connect().await.unwrap()).await;
    works(&accepting("eviction").accept_risk(Risk::ActiveActive).connect().await.unwrap()).await;
}

#[test]
fn every_store_takes_the_names_of_risks_and_no_others() {
    for url in ["redis://127.0.0.1/", "postgres://app@127.0.0.1/shop", "file:locks", "memory://"] {
        let build = |names| LockManager::builder().url(format!("{url}?accept_risk={names}")).build();
        build("eviction,active_active,private_tmp").unwrap();
        for names in ["", "all", "true", "evict", "eviction,"] {
            let error = build(names).expect_err(names).to_string();
            assert!(error.contains("`accept_risk`: expected one or more of `eviction`"), "{url}: {error}");
        }
    }
}

#[tokio::test]
async fn a_running_service_keeps_its_lease_after_a_reconnect_and_a_sentinel_failover() {
    let watched = Watched::start_with_gates(&[]).await;
    let locks = builder(&watched.url()).build().unwrap();
    let held = locks.lock("k").ttl(LONG).acquire().await.unwrap();
    for server in &watched.servers {
        start_evicting(server).await;
        eventually(SOON, || server.has("lock:k")).await;
    }
    watched.primary().await.close_connections().await;
    eventually(SOON, async || held.renew().await.is_ok()).await;
    watched.fail_over().await;
    watched.settled().await;
    eventually(SOON, async || held.renew().await.is_ok()).await;
    held.release().await.unwrap();
}

#[tokio::test]
async fn a_running_service_keeps_a_lease_that_moves_to_an_evicting_cluster_node() {
    let cluster = spawn_blocking(start_stable).await.unwrap();
    let name = cluster.name_at("k", 0).await;
    // A lazy manager has not checked the other nodes yet.
    let locks = builder(&cluster.url()).build().unwrap();
    let held = locks.lock(&name).ttl(LONG).acquire().await.unwrap();
    start_evicting(&cluster.servers()[1]).await;
    let slot = cluster.slot_of(&format!("lock:{name}")).await;
    cluster.begin_move(slot, 0, 1).await;
    cluster.move_keys(slot, 0, 1).await;
    cluster.end_move(slot, 1).await;
    held.renew().await.unwrap();
    works(&locks).await;
    held.release().await.unwrap();
}

#[tokio::test]
async fn a_running_service_uses_an_evicting_redlock_node_that_was_down_at_its_start() {
    let mut nodes = [&[][..], &[], &EVICTING].map(RedisServer::start_with);
    nodes[2].stop();
    let locks = builder(&redlock_url(nodes.iter().map(RedisServer::port))).connect().await.unwrap();
    // With only a thread's subscriber, another test's thread can disable the event for the whole process.
    let log = Warnings::of_all_threads();
    nodes[2].start_again();
    nodes[0].stop();
    locks.lock("k").wait(SOON).run(async {}).await.unwrap();
    let warnings = log.containing(&format!("127.0.0.1:{}", nodes[2].port()));
    assert!(warnings.iter().any(|warning| warning.contains(EVICTION_REMEDY)), "{warnings:?}");
}

#[tokio::test]
async fn a_cluster_that_hides_its_settings_is_not_rejected() {
    let cluster = spawn_blocking(start_stable).await.unwrap();
    for server in cluster.servers() {
        add_user_of_the_manual(server).await;
        server.command::<()>(&["ACL", "SETUSER", "locks", "+cluster|slots", "+asking", "-info"]).await;
    }
    works(&builder(&cluster.url().replace("://", "://locks:secret@")).connect().await.unwrap()).await;
}

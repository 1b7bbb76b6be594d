//! A single Redis server, Sentinel and Redlock.

use std::{fs, pin::Pin, time::Duration};

use distlock::{LockManager, Tls};
use futures_util::{Stream, StreamExt, future::join_all, stream};
use redis::{BasicAuth, RedisResult, StreamingCredentialsProvider};
use test_support::{DelayingProxy, Proxy, REMOTE_HOST, RedisServer, TempDir, Watched, free_port};
use tokio::time::{Instant, sleep};

use super::{FEW, LONG_OUTAGE, SECOND, assert_held_until, distant, hold, plain_locks, recovers_from};

async fn freeze(server: &RedisServer, time: Duration) {
    server.pause();
    sleep(time).await;
    server.resume();
}

fn hosts(proxies: &[DelayingProxy]) -> String {
    proxies.iter().map(|proxy| format!("{REMOTE_HOST}:{}", proxy.port())).collect::<Vec<_>>().join(",")
}

/// Fetches a token for each connection, as the provider of a cloud's identity service may.
#[derive(Clone)]
struct SlowCredentials(Duration);

impl StreamingCredentialsProvider for SlowCredentials {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let token =
            stream::once(sleep(self.0)).map(|()| Ok(BasicAuth::new("default".into(), "secret".into())));
        Box::pin(token.chain(stream::pending()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_succeed_and_leases_survive_after_a_freeze() {
    const TTL: Duration = Duration::from_secs(12);
    let server = RedisServer::start();
    let far = distant(server.port(), 60).await;
    let counter = Proxy::to(far.port()).await;
    let locks = LockManager::builder().url(counter.remote_url()).build().unwrap();
    let (leases, began) = (hold(&locks, "plain", 30, TTL).await, Instant::now());
    let traffic = plain_locks(&locks, "order", FEW);

    freeze(&server, 3 * SECOND).await;
    traffic.recovery(SECOND).await;
    assert!(traffic.calls().failed > 0);
    assert_held_until(&leases, began + TTL).await;
    // Callers that took turns at connecting would open 15 connections each second.
    assert!(counter.accepted() < 30, "{} connections", counter.accepted());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_was_built_during_a_freeze_connects_afterwards() {
    let server = RedisServer::start();
    let far = distant(server.port(), 60).await;
    server.pause();
    let locks = LockManager::builder().url(far.remote_url()).build().unwrap();
    let traffic = plain_locks(&locks, "order", FEW);
    freeze(&server, 2 * SECOND).await;
    traffic.recovery(SECOND).await;
    assert!(traffic.calls().failed > 0);
}

/// The credentials take most of the connect timeout, so only an attempt that gets its full time can succeed.
#[tokio::test(flavor = "multi_thread")]
async fn calls_succeed_after_a_restart_although_credentials_are_slow() {
    let mut server = RedisServer::start_with(&["--requirepass", "secret"]);
    let far = distant(server.port(), 20).await;
    let credentials = SlowCredentials(Duration::from_millis(700));
    let locks = LockManager::builder().url(far.remote_url()).credentials(credentials).build().unwrap();
    let traffic = plain_locks(&locks, "order", FEW);
    traffic.recovery(SECOND / 2).await;
    server.stop();
    sleep(SECOND).await;
    server.start_again();
    traffic.recovery(SECOND).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze() {
    let server = RedisServer::start();
    let far = distant(server.port(), 20).await;
    let manager = async || LockManager::connect(far.remote_url()).await.unwrap();
    recovers_from("Redis, frozen", manager, freeze(&server, LONG_OUTAGE)).await;
}

/// The server keeps its data, but breaks the open connections and accepts no new ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_outage() {
    let server = RedisServer::start();
    let switch = Proxy::to(server.port()).await;
    let far = distant(switch.port(), 20).await;
    let manager = async || LockManager::connect(far.remote_url()).await.unwrap();
    let outage = async {
        switch.redirect(free_port());
        switch.cut();
        sleep(LONG_OUTAGE).await;
        switch.redirect(server.port());
    };
    recovers_from("Redis, down", manager, outage).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_with_tls() {
    let identity = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
    let (files, port) = (TempDir::new(), free_port());
    let pem = files.path().join("server.pem").display().to_string();
    fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem()).unwrap();
    let listener = ["--tls-port", &port.to_string(), "--tls-auth-clients", "no"];
    let server =
        RedisServer::start_with(&[listener, ["--tls-cert-file", &pem, "--tls-key-file", &pem]].concat());
    let far = distant(port, 20).await;
    let url = far.remote_url().replace("redis", "rediss");
    let tls = || Tls::new().ca(identity.cert.pem()).server_name("redis.test");
    let manager = async || LockManager::builder().url(&url).tls(tls()).connect().await.unwrap();
    recovers_from("Redis with TLS, frozen", manager, freeze(&server, LONG_OUTAGE)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_sentinel_failover() {
    let watched = Watched::start_with_gates(&[]).await;
    let far = join_all(watched.sentinels.iter().map(|sentinel| distant(sentinel.port(), 20))).await;
    let url = format!("redis-sentinel://{}/{}", hosts(&far), Watched::SERVICE);
    let manager = async || LockManager::connect(&url).await.unwrap();
    let failover = async {
        watched.servers[0].pause();
        watched.replaced(0).await;
    };
    recovers_from("Sentinel, failover", manager, failover).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_freeze_of_a_redlock_majority() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let far = join_all(servers.iter().map(|server| distant(server.port(), 20))).await;
    let url = format!("redlock://{}?restart_delay=0", hosts(&far));
    let manager = async || LockManager::connect(&url).await.unwrap();
    let fault = async { drop(join_all(servers[1..].iter().map(|server| freeze(server, LONG_OUTAGE))).await) };
    recovers_from("Redlock, two of three nodes frozen", manager, fault).await;
}

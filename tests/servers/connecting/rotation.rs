//! The provider can yield new credentials before or after the server knows them. Either order is safe under load.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::SeqCst},
};

use distlock::{LockManager, StoreErrorKind};
use futures_util::stream::{BoxStream, repeat_with};
use redis::{BasicAuth, ErrorKind, RedisResult, StreamingCredentialsProvider};
use test_support::{RedisServer, RewritingProxy, Words, eventually};
use tokio::sync::watch;

use super::{
    SOON, connections,
    contention::{Contention, Kind},
    credentials::{Rotating, add_user},
    fault, replica_of, reply_proxy,
    warnings::Warnings,
    works,
};
use crate::long_timeouts;

const TURNS: usize = 50;
const WARNING: &str = "failed to log in with new credentials; keeping the old login and retrying";

async fn connect(url: &str, users: &watch::Sender<&'static str>) -> LockManager {
    long_timeouts::builder().url(url).credentials(Rotating(users.subscribe())).connect().await.unwrap()
}

/// Rotates to a user that the `servers` learn late, and then to a user that they already know.
async fn connections_survive_rotations(url: &str, servers: &[&RedisServer]) {
    // Any connection can be the one that warns, including that of the background thread.
    let log = Warnings::of_all_threads();
    let is_ours = |word: &str| {
        let address = word.trim_matches('"');
        address.starts_with("127.")
            && (url.contains(address) || servers.iter().any(|server| server.url().contains(address)))
    };
    let warnings = || -> Vec<_> {
        log.containing(WARNING).into_iter().filter(|text| text.split(' ').any(is_ours)).collect()
    };
    for server in servers {
        add_user(server, "first").await;
        add_user(server, "third").await;
    }
    let users = watch::Sender::new("first");
    let managers = [connect(url, &users).await, connect(url, &users).await];
    let load =
        Contention::start(&managers, if url.starts_with("redlock") { &[Kind::Plain] } else { Kind::ALL });
    load.run_for(1).await;
    let mut original = Vec::new();
    for server in servers {
        eventually(SOON, async || connections(server, "first", true).await.len() >= managers.len()).await;
        original.push(connections(server, "first", true).await);
    }
    let retire = async |user| {
        for server in servers {
            eventually(SOON, async || connections(server, user, false).await.is_empty()).await;
            server.command::<()>(&["ACL", "DELUSER", user]).await;
        }
    };

    users.send_replace("second");
    load.run_for(TURNS).await;
    let expected = managers.len() * servers.len();
    eventually(SOON, async || warnings().len() >= expected).await;
    for server in servers {
        add_user(server, "second").await;
    }
    retire("first").await;
    users.send_replace("third");
    load.run_for(TURNS).await;
    retire("second").await;
    load.run_for(1).await;
    load.end().await;

    for (server, original) in servers.iter().zip(original) {
        let current = connections(server, "third", true).await;
        assert!(original.is_subset(&current), "{original:?} were replaced by {current:?}");
    }
    let warnings = warnings();
    assert_eq!(warnings.len(), expected, "{warnings:#?}");
    assert!(!warnings.concat().contains("second"), "a password was logged: {warnings:#?}");
}

/// Redis 7.2 and later have the bug that the next test plays.
#[tokio::test]
async fn connections_survive_rotations_on_a_single_server() {
    let server = RedisServer::start();
    connections_survive_rotations(&server.url(), &[&server]).await;
}

/// Source: redis/redis#15640.
#[tokio::test]
async fn connections_survive_rotations_on_a_server_that_drops_the_error_of_a_later_auth() {
    let (server, dropped) = (RedisServer::start(), Arc::new(AtomicU32::new(0)));
    let count = Arc::clone(&dropped);
    let url = reply_proxy::start(server.port(), move |frame, position| {
        if position > 0 && frame[0].starts_with(b"-WRONGPASS") {
            count.fetch_add(1, SeqCst);
            frame.clear();
        }
    })
    .await;
    connections_survive_rotations(&url, &[&server]).await;
    assert_eq!(dropped.load(SeqCst), 0);
}

#[tokio::test]
async fn connections_survive_rotations_with_replicas() {
    let server = RedisServer::start();
    let _replica = replica_of(&server).await;
    connections_survive_rotations(&format!("{}?replicas=1", server.url()), &[&server]).await;
}

#[tokio::test]
async fn connections_survive_rotations_with_sentinel() {
    let (server, sentinel) = (RedisServer::start(), RedisServer::start_sentinel());
    sentinel
        .command::<()>(&["SENTINEL", "MONITOR", "orders", "127.0.0.1", &server.port().to_string(), "1"])
        .await;
    connections_survive_rotations(
        &format!("redis-sentinel://127.0.0.1:{}/orders", sentinel.port()),
        &[&server],
    )
    .await;
}

#[tokio::test]
async fn connections_survive_rotations_on_a_cluster() {
    let cluster = tokio::task::spawn_blocking(crate::cluster::start_stable).await.unwrap();
    connections_survive_rotations(&cluster.url(), &cluster.primaries().collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn connections_survive_rotations_on_redlock() {
    let nodes = [(); 3].map(|()| RedisServer::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    connections_survive_rotations(&format!("redlock://{hosts}?restart_delay=0"), &nodes.each_ref()).await;
}

/// The connections for renewals and for `WAIT` are opened on demand, which can be in the middle of a rotation.
#[tokio::test]
async fn a_new_connection_uses_the_old_login_until_the_server_accepts_a_later_one() {
    let (server, users) = (RedisServer::start(), watch::Sender::new("first"));
    add_user(&server, "first").await;
    let locks = connect(&server.url(), &users).await;
    users.send_replace("never-added");
    server.close_connections().await;
    works(&locks).await;
    let opened = connections(&server, "first", true).await;
    assert!(!opened.is_empty());

    add_user(&server, "second").await;
    users.send_replace("second");
    eventually(SOON, async || opened.is_subset(&connections(&server, "second", true).await)).await;
}

#[tokio::test]
async fn a_new_connection_falls_back_to_the_latest_login_that_the_server_has_accepted() {
    let (server, users) = (RedisServer::start(), watch::Sender::new("first"));
    add_user(&server, "first").await;
    add_user(&server, "second").await;
    let locks = connect(&server.url(), &users).await;
    users.send_replace("second");
    eventually(SOON, async || !connections(&server, "second", true).await.is_empty()).await;
    server.command::<()>(&["ACL", "DELUSER", "first"]).await;
    users.send_replace("never-added");
    server.close_connections().await;
    works(&locks).await;
}

/// A proxy that lacks RESP3 can reject a login with another code than `WRONGPASS`.
#[tokio::test]
async fn a_new_connection_uses_the_old_login_if_a_proxy_rejects_the_new_one() {
    let (server, users) = (RedisServer::start(), watch::Sender::new("first"));
    add_user(&server, "first").await;
    let rewrite = |words: Words| match &words[0][..] {
        b"HELLO" => RewritingProxy::error("ERR unknown command 'HELLO'"),
        b"AUTH" if words[1] != b"first" => RewritingProxy::error("ERR invalid password"),
        _ => words,
    };
    let proxy = RewritingProxy::to(server.port(), rewrite).await;
    let locks = connect(&proxy.url(), &users).await;
    users.send_replace("never-added");
    server.close_connections().await;
    locks.lock("k").wait(SOON).run(async {}).await.unwrap();
}

/// Yields one login, and then an error whenever it is polled.
struct AlwaysFailing;

impl StreamingCredentialsProvider for AlwaysFailing {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        let mut login = Some(BasicAuth::new("first".to_owned(), "first".to_owned()));
        Box::pin(repeat_with(move || login.take().ok_or_else(|| (ErrorKind::Client, "no token").into())))
    }
}

#[tokio::test]
async fn a_provider_that_keeps_failing_does_not_block_the_runtime() {
    let server = RedisServer::start();
    add_user(&server, "first").await;
    works(&long_timeouts::builder().url(server.url()).credentials(AlwaysFailing).connect().await.unwrap())
        .await;
}

/// Repeats the current user whenever it is polled.
struct AlwaysReady(watch::Receiver<&'static str>);

impl StreamingCredentialsProvider for AlwaysReady {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        let users = self.0.clone();
        Box::pin(repeat_with(move || {
            let user = *users.borrow();
            Ok(BasicAuth::new(user.to_owned(), user.to_owned()))
        }))
    }
}

#[tokio::test]
async fn a_provider_that_is_always_ready_rotates_too() {
    let (server, users) = (RedisServer::start(), watch::Sender::new("first"));
    add_user(&server, "first").await;
    add_user(&server, "second").await;
    let builder = long_timeouts::builder().url(server.url()).credentials(AlwaysReady(users.subscribe()));
    let _locks = builder.connect().await.unwrap();
    users.send_replace("second");
    eventually(SOON, async || connections(&server, "second", true).await.len() == 1).await;
}

/// Counts its subscriptions, each of which can cost a real provider a token.
struct Counting(Rotating, Arc<AtomicU32>);

impl StreamingCredentialsProvider for Counting {
    fn subscribe(&self) -> BoxStream<'static, RedisResult<BasicAuth>> {
        self.1.fetch_add(1, SeqCst);
        self.0.subscribe()
    }
}

#[tokio::test]
async fn a_server_that_is_down_costs_the_provider_no_subscription() {
    let (mut server, users) = (RedisServer::start(), watch::Sender::new("first"));
    server.stop();
    let subscriptions = Arc::new(AtomicU32::new(0));
    let provider = Counting(Rotating(users.subscribe()), Arc::clone(&subscriptions));
    let locks = long_timeouts::builder().url(server.url()).credentials(provider).build().unwrap();
    for _ in 0..10 {
        assert_eq!(fault(&locks).await, StoreErrorKind::Unreachable);
    }
    assert_eq!(subscriptions.load(SeqCst), 0);

    server.start_again();
    add_user(&server, "first").await;
    works(&locks).await;
    assert_ne!(subscriptions.load(SeqCst), 0);
}

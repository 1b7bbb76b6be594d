//! A user name and a password that change while locks are held and waited for.

use std::pin::Pin;

use distlock::LockError;
use futures_util::{Stream, StreamExt, stream};
use redis::{BasicAuth, ErrorKind, RedisResult, StreamingCredentialsProvider};
use test_support::{RedisServer, eventually, in_time};
use tokio::sync::watch;

use super::{SOON, clusters::server_of_k, key_is_handed_over, wait_in_queue};
use crate::long_timeouts;

/// Gives the current user, whose password is the same word, and each later one.
#[derive(Clone)]
pub(super) struct Rotating(pub(super) watch::Receiver<&'static str>);

impl StreamingCredentialsProvider for Rotating {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let mut users = self.0.clone();
        users.mark_changed();
        Box::pin(stream::unfold(users, async |mut users| {
            users.changed().await.ok()?;
            let user = users.borrow_and_update().to_string();
            Some((Ok(BasicAuth::new(user.clone(), user)), users))
        }))
    }
}

pub(super) async fn add_user(server: &RedisServer, user: &str) {
    let password = format!(">{user}");
    server.command::<()>(&["ACL", "SETUSER", user, "on", &password, "~*", "&*", "+@all"]).await;
}

/// The user is replaced by another one while a lock is held and waited for. `servers` are all servers that
/// the manager may reach by `url`, and `server` is the one that has the key.
async fn locks_and_waiters_outlast_their_user(url: &str, server: &RedisServer, servers: &[&RedisServer]) {
    for server in servers {
        add_user(server, "first").await;
    }
    let (users, current) = watch::channel("first");
    let connect = || async {
        let url = url.replacen("://", "://nobody@", 1);
        long_timeouts::builder().url(url).credentials(Rotating(current.clone())).connect().await.unwrap()
    };
    let (one, other) = (connect().await, connect().await);
    let held = one.lock("k").acquire().await.unwrap();
    let waiter = wait_in_queue(server, &other).await;
    for server in servers {
        add_user(server, "second").await;
    }
    users.send("second").unwrap();
    eventually(SOON, async || {
        let clients: String = server.command(&["CLIENT", "LIST"]).await;
        !clients.contains("user=first") && clients.contains("user=second")
    })
    .await;
    // That closes all connections of the user.
    for server in servers {
        server.command::<()>(&["ACL", "DELUSER", "first"]).await;
    }
    held.release().await.unwrap();
    in_time(SOON, waiter).await.unwrap().release().await.unwrap();
    // Later connections begin with the new user.
    for server in servers {
        server.command::<u32>(&["CLIENT", "KILL", "USER", "second"]).await;
    }
    key_is_handed_over(server, &one, &other).await;
}

#[tokio::test]
async fn locks_and_waiters_outlast_the_user_that_they_began_with() {
    let server = RedisServer::start();
    locks_and_waiters_outlast_their_user(&server.url(), &server, &[&server]).await;
}

#[tokio::test]
async fn a_cluster_has_users_that_change() {
    let cluster = tokio::task::spawn_blocking(crate::cluster::start_stable).await.unwrap();
    let server = server_of_k(&cluster).await;
    let servers: Vec<_> = cluster.servers().iter().collect();
    locks_and_waiters_outlast_their_user(&cluster.url(), server, &servers).await;
}

/// The sentinels have credentials of their own.
#[tokio::test]
async fn a_server_behind_sentinels_has_users_that_change() {
    let (server, sentinel) = (RedisServer::start(), RedisServer::start_sentinel());
    let port = server.port().to_string();
    sentinel.command::<()>(&["SENTINEL", "MONITOR", "orders", "127.0.0.1", &port, "1"]).await;
    let url = format!("redis-sentinel://127.0.0.1:{}/orders", sentinel.port());
    locks_and_waiters_outlast_their_user(&url, &server, &[&server]).await;
}

/// Fails with this kind of error while the current user is empty.
struct Failing(Rotating, ErrorKind);

impl StreamingCredentialsProvider for Failing {
    fn subscribe(&self) -> Pin<Box<dyn Stream<Item = RedisResult<BasicAuth>> + Send + 'static>> {
        let kind = self.1;
        Box::pin(self.0.subscribe().map(move |login| match login {
            Ok(login) if login.username().is_empty() => Err((kind, "the vault is sealed").into()),
            login => login,
        }))
    }
}

#[tokio::test]
async fn work_that_ends_during_any_error_of_the_provider_is_recorded() {
    use ErrorKind::{AuthenticationFailed, Client, Extension, InvalidClientConfig, Io, Parse};
    let server = RedisServer::start();
    add_user(&server, "first").await;
    for kind in [Client, Parse, InvalidClientConfig, Extension, AuthenticationFailed, Io] {
        let users = watch::Sender::new("first");
        let provider = Failing(Rotating(users.subscribe()), kind);
        let locks = long_timeouts::builder().url(server.url()).credentials(provider).connect().await.unwrap();
        let job = || locks.lock(format!("{kind:?}")).once(SOON * 10);
        let (has_ended, end) = tokio::sync::oneshot::channel();
        let work = job().run_once(async {
            users.send_replace("");
            server.close_connections().await;
            has_ended.send(())
        });
        let recovery = async {
            end.await.unwrap();
            let failed = locks.inspect("other").await;
            users.send_replace("first");
            failed
        };
        let (worked, failed) = tokio::join!(work, recovery);
        worked.unwrap().unwrap();
        let repeated = job().acquire_once().await;
        assert!(matches!(repeated, Err(LockError::AlreadyDone { .. })), "{kind:?}: {repeated:?}");
        let Err(LockError::Store { source, .. }) = failed else { panic!("{kind:?}: {failed:?}") };
        assert!(
            source.is_transient() && source.to_string().contains("credentials provider failed"),
            "{source:?}"
        );
    }
}

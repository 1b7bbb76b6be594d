//! Servers that refuse, cannot grant, or are not lock servers at all.

use std::time::Duration;

use distlock::{LockError, LockManager, StoreErrorKind};
use test_support::{RedisServer, RewritingProxy, Words, eventually, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{SOON, fault, lazy, own_releases, wait_in_queue, works};
use crate::long_timeouts;

/// The rules are changed while a lock is held.
#[tokio::test]
async fn an_error_names_the_command_that_the_user_must_not_run() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all"]).await;
    let locks = long_timeouts::connect(format!("redis://app:pw@127.0.0.1:{}/", server.port())).await.unwrap();
    let guard = locks.lock("order:42").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    for command in own_releases(&server).await.into_iter().chain(["eval", "evalsha"]) {
        server.command::<()>(&["ACL", "SETUSER", "app", &format!("-{command}")]).await;
    }
    let error = guard.release().await.unwrap_err();
    assert!(
        matches!(&error, LockError::Store { source, .. } if source.kind() == StoreErrorKind::Refused),
        "{error}"
    );
    assert!(error.to_string().contains("NOPERM") && error.to_string().contains("eval"), "{error}");
    // A release only counts as failed once its lease has expired.
    let _ = locks.lock("brief").ttl(Duration::from_millis(200)).run(async {}).await;
    eventually(SOON, || async { locks.failed_releases() == 1 }).await;
}

#[tokio::test]
async fn missing_or_wrong_credentials_are_refused() {
    let server = RedisServer::start_with(&["--requirepass", "s3cret"]);
    let with = |login: &str| format!("redis://{login}127.0.0.1:{}/", server.port());
    assert_eq!(fault(&lazy(&with(""))).await, StoreErrorKind::Refused);
    let error = long_timeouts::connect(with(":hunter2@")).await.unwrap_err();
    assert!(!format!("{error} {error:?}").contains("hunter2"));
    works(&long_timeouts::connect(with(":s3cret@")).await.unwrap()).await;
}

#[tokio::test]
async fn a_database_that_the_server_does_not_have_is_named_as_the_cause() {
    let server = RedisServer::start();
    let error = long_timeouts::connect(format!("{}99", server.url())).await.unwrap_err().to_string();
    assert!(
        error.contains("rejected the connection") && error.contains("DB index is out of range"),
        "{error}"
    );
}

#[tokio::test]
async fn a_server_that_has_as_many_clients_as_it_allows_is_named_as_the_cause() {
    let server = RedisServer::start();
    let _client = TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxclients", "1"]).await;
    let LockError::Store { source, .. } = long_timeouts::connect(&server.url()).await.unwrap_err() else {
        panic!("not an error of the store");
    };
    let text = source.to_string();
    // The server writes its reason before it hangs up, and that may arrive.
    assert!(text.contains("`maxclients`") || text.contains("max number of clients"), "{text}");
    assert!(source.is_transient(), "{source:?}");
}

/// Sends the server's words over a connection that stays.
async fn order(admin: &mut redis::aio::MultiplexedConnection, words: &str) {
    let mut words = words.split(' ');
    let mut command = redis::cmd(words.next().unwrap());
    command.arg(words.collect::<Vec<_>>()).exec_async(admin).await.unwrap();
}

/// With a password, the first thing that is refused is AUTH. Several threads read the server's words at any
/// moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_server_is_waited_for_and_not_taken_for_a_wrong_password() {
    for (password, login) in [(&["--requirepass", "s3cret"][..], ":s3cret@"), (&[], "")] {
        let server = RedisServer::start_with(password);
        let url = format!("redis://{login}127.0.0.1:{}/", server.port());
        let mut admin = redis::Client::open(&*url)
            .unwrap()
            .get_multiplexed_async_connection_with_config(&long_timeouts::config())
            .await
            .unwrap();
        let locks = long_timeouts::builder().url(url).ttl(Duration::from_secs(60)).connect().await.unwrap();
        let held = locks.lock("k").acquire().await.unwrap();
        let waiter = wait_in_queue(&server, &locks).await;
        for words in
            ["CONFIG SET maxclients 1", "CLIENT KILL TYPE normal SKIPME yes", "CLIENT KILL TYPE pubsub"]
        {
            order(&mut admin, words).await;
        }
        held.release().await.unwrap_err();
        for _ in 0..20 {
            let error = locks.lock("other").acquire().await.unwrap_err();
            let LockError::Store { source, .. } = &error else { panic!("{error}") };
            let text = error.to_string();
            assert!(text.contains("`maxclients`") || text.contains("max number of clients"), "{text}");
            assert!(source.is_transient(), "{error:?}");
        }
        order(&mut admin, "CONFIG SET maxclients 100").await;
        in_time(SOON, waiter).await.unwrap().release().await.unwrap();
    }
}

/// The user is switched off for a moment, as by a tool that replaces its password.
#[tokio::test]
async fn a_release_goes_on_after_a_refusal() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all"]).await;
    let url = format!("redis://app:pw@127.0.0.1:{}/", server.port());
    let locks = long_timeouts::builder().url(url).ttl(Duration::from_secs(60)).connect().await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    server.command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
    server.close_connections().await;
    let error = guard.release().await.unwrap_err();
    assert!(error.to_string().contains("rejected the username or password"), "{error}");
    // Once in the background at the least.
    let told = server.errors("WRONGPASS").await;
    eventually(SOON, async || server.errors("WRONGPASS").await > told + 2).await;
    server.command::<()>(&["ACL", "SETUSER", "app", "on"]).await;
    eventually(SOON, async || !server.has("lock:k").await).await;
    assert_eq!(locks.failed_releases(), 0);
}

/// The server ends WAIT by `UNBLOCKED` when a failover demotes it.
#[tokio::test]
async fn a_demotion_while_replicas_are_waited_for_ends_no_call_that_waits() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &server.port().to_string()]);
    eventually(SOON, async || server.replicas().await == 1).await;
    let builder = long_timeouts::builder().url(server.url()).replicas(1).response_timeout(SOON * 2);
    let locks = builder.connect().await.unwrap();
    // From now on the server has the scripts.
    works(&locks).await;
    replica.pause();
    let waiter = tokio::spawn(locks.lock("k").wait(SOON * 3).acquire());
    let waits = async || server.command::<String>(&["INFO", "clients"]).await.contains("blocked_clients:1");
    eventually(SOON, waits).await;
    server.demote().await;
    server.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    replica.resume();
    in_time(SOON * 3, waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn a_server_out_of_memory_refuses_grants_and_still_renews_and_releases() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let guard = locks.lock("held").acquire().await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await;
    assert_eq!(fault(&locks).await, StoreErrorKind::Unavailable);
    guard.renew().await.unwrap();
    guard.release().await.unwrap();
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]).await;
    works(&locks).await;
}

/// A failover has made the server behind an open connection a replica, before the key was replicated to it.
/// The missing key proves nothing.
#[tokio::test]
async fn a_replica_without_the_key_does_not_count_as_a_lost_lease() {
    let server = RedisServer::start();
    let locks = long_timeouts::connect(server.url()).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    server.command::<u8>(&["DEL", "lock:k"]).await;
    server.demote().await;
    for error in [guard.renew().await.unwrap_err(), guard.release().await.unwrap_err()] {
        let LockError::Store { source, .. } = &error else { panic!("{error}") };
        assert_eq!(source.kind(), StoreErrorKind::ReadOnly, "{error}");
    }
}

/// A cluster's replica on Valkey 9.1 rejects a script's write with "non local key". The proxy imitates that reply.
#[tokio::test]
async fn a_renewal_that_reaches_a_replica_of_a_cluster_does_not_lose_the_lease() {
    let server = RedisServer::start();
    let rewrite = |mut words: Words| {
        if words[0] == b"EVAL" {
            let rejection = "{err = 'ERR Script attempted to access a non local key in a cluster node'}";
            let script = String::from_utf8_lossy(&words[1]);
            words[1] = script.replace("redis.pcall('ZREM', KEYS[LOCK], '')", rejection).into_bytes();
        }
        words
    };
    let proxy = RewritingProxy::to(server.port(), rewrite).await;
    let locks = long_timeouts::connect(proxy.url()).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(3600)).acquire().await.unwrap();
    server.command::<u8>(&["DEL", "lock:k"]).await;
    let error = guard.renew().await.unwrap_err();
    assert!(matches!(&error, LockError::Store { source, .. } if source.is_transient()), "{error}");
    assert!(guard.is_held());
}

/// Starts a server that gives the same answer to every command. A real Redis cannot be made to give these
/// answers.
async fn answering(answer: &'static str) -> LockManager {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut question = [0; 4096];
                while matches!(client.read(&mut question).await, Ok(1..)) {
                    let asked = question.split(|byte| *byte == b'*').count();
                    if client.write_all(answer.repeat(asked.min(16)).as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    lazy(&format!("redis://{address}/"))
}

#[tokio::test]
async fn every_unusable_answer_is_an_error_of_its_kind() {
    for (answer, kind) in [
        ("HTTP/1.1 400 Bad Request\r\n\r\n", StoreErrorKind::Nonsense),
        ("*1\r\n:5\r\n", StoreErrorKind::Nonsense),
        (":7\r\n", StoreErrorKind::Nonsense),
        ("-LOADING Redis is loading the dataset in memory\r\n", StoreErrorKind::Unavailable),
        ("-MASTERDOWN Link with MASTER is down\r\n", StoreErrorKind::Unavailable),
        ("-CLUSTERDOWN The cluster is down\r\n", StoreErrorKind::Unavailable),
        ("-MISCONF Redis is configured to save\r\n", StoreErrorKind::Unavailable),
        ("-BUSY Redis is busy running a script\r\n", StoreErrorKind::Unavailable),
        ("-UNBLOCKED force unblock from blocking operation\r\n", StoreErrorKind::ReadOnly),
        // Dragonfly's `kOutOfMemory`, in `facade/facade.cc`.
        ("-ERR Out of memory\r\n", StoreErrorKind::Unavailable),
        ("-NEWCODE that no version of distlock knows\r\n", StoreErrorKind::Unavailable),
        ("-NOPERM this user has no permissions\r\n", StoreErrorKind::Refused),
        ("-ERR syntax error\r\n", StoreErrorKind::Refused),
    ] {
        let locks = answering(answer).await;
        assert_eq!(fault(&locks).await, kind, "{answer}");
    }
    for answer in [
        "-MOVED 3999 127.0.0.1:6381\r\n",
        "-ERR unknown command `SET`, with args beginning with: `lock:k` `the-owner-token`\r\n",
    ] {
        let error = answering(answer).await.lock("order:42").acquire().await.unwrap_err();
        assert!(matches!(&error, LockError::Config { key, .. } if key == "order:42"), "{error}");
        assert!(!format!("{error} {error:?}").contains("owner-token"), "{error:?}");
    }
}

/// The tutorial's first program ends with a shutdown.
#[tokio::test]
async fn a_shutdown_is_held_up_by_a_refusal_for_seconds_only() {
    let server = RedisServer::start();
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all"]).await;
    let url = format!("redis://app:pw@127.0.0.1:{}/", server.port());
    let locks = long_timeouts::builder().url(url).ttl(Duration::from_secs(3600)).connect().await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    server.command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
    server.close_connections().await;
    guard.release().await.unwrap_err();
    in_time(SOON, locks.shutdown()).await;
    assert_eq!(locks.failed_releases(), 1);
}

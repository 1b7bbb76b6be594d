//! A replica that is gone, or is none, only delays locks.

use std::time::Duration;

use distlock::diagnosis::{CheckState, CheckSubject};
use futures_util::future::{join_all, try_join_all};
use test_support::{Proxy, RedisServer, eventually, in_time};
use tokio::{io::AsyncWriteExt, net::TcpStream, runtime::Runtime, task::spawn_blocking, time::sleep};

use super::{SOON, connect, connect_with_default_wait, replicated, works};
use crate::long_timeouts;

#[tokio::test]
async fn a_replica_that_dies_or_hangs_fails_no_call() {
    for fault in [RedisServer::stop, |replica: &mut RedisServer| replica.pause()] {
        let (primary, mut replica) = replicated().await;
        let locks = connect(primary.url()).await;
        let held = locks.lock("held").acquire().await.unwrap();
        fault(&mut replica);
        let ((), renewed) = tokio::join!(works(&locks, "k"), held.renew());
        renewed.unwrap();
        works(&connect(primary.url()).await, "k").await;
    }
}

/// If each process only missed the replica once it had the key, their pauses of 3 s would add up to more than the `wait`.
#[tokio::test]
async fn processes_that_wait_for_one_key_share_one_pause() {
    let (primary, mut replica) = replicated().await;
    let processes = join_all((0..16).map(|_| connect(primary.url()))).await;
    // The list of replicas is read again after a second. Another runtime does that first, which must not end the search.
    sleep(Duration::from_secs(1)).await;
    let others = processes.clone();
    let lock_once = move || {
        let calls =
            others.iter().enumerate().map(|(at, locks)| locks.lock(format!("other:{at}")).run(async {}));
        Runtime::new().unwrap().block_on(try_join_all(calls))
    };
    spawn_blocking(lock_once).await.unwrap().unwrap();

    replica.stop();
    try_join_all(processes.iter().map(|locks| locks.lock("k").wait(SOON).run(async {}))).await.unwrap();
}

#[tokio::test]
async fn the_loss_of_a_short_lease_names_the_replica() {
    let (primary, mut replica) = replicated().await;
    let locks = connect(primary.url()).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    replica.stop();
    let error = in_time(SOON, guard.run(std::future::pending::<()>())).await.unwrap_err();
    let message = format!("{error:?}");
    assert!(message.contains(&format!("the replica 127.0.0.1:{}", replica.port())), "{message}");
    assert!(message.contains("a ttl of 10s"), "{message}");
}

/// `WAIT 1` is satisfied by either replica.
#[tokio::test]
async fn a_replica_that_was_skipped_does_not_stand_in_for_the_other() {
    let primary = RedisServer::start();
    let links = [Proxy::to(primary.port()).await, Proxy::to(primary.port()).await];
    let _skipped = primary.start_replica_at(links[0].port()).await;
    let counted = primary.start_replica_at(links[1].port()).await;
    let locks = connect_with_default_wait(&primary.url()).await;
    links[0].let_replies_flow(false);
    locks.lock("first").wait(SOON).run(async {}).await.unwrap();

    let guard = locks.lock("k").ttl(Duration::from_secs(8)).renew(false).acquire().await.unwrap();
    links[1].let_replies_flow(false);
    links[0].let_replies_flow(true);
    // This renewal waits for 2 s, which is too short to skip the second replica.
    let error = guard.renew().await.unwrap_err();
    assert!(error.to_string().contains(&format!("127.0.0.1:{}", counted.port())), "{error}");
}

/// `redis-cli --rdb` and `--replica` send `SYNC`, and acknowledge nothing.
#[tokio::test]
async fn a_client_that_reads_the_replication_stream_is_no_replica() {
    let server = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]);
    let mut client = TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
    client.write_all(b"SYNC\r\n").await.unwrap();
    eventually(SOON, async || server.replicas().await == 1).await;

    let locks = connect(server.url()).await;
    let before = server.calls(&["wait"]).await;
    works(&locks, "k").await;
    assert_eq!(server.calls(&["wait"]).await, before);
    let diagnosis = long_timeouts::builder().url(server.url()).replicas(0).build().unwrap().diagnose().await;
    let state = |subject| diagnosis.servers[0].check(subject).map(|check| check.state);
    assert_eq!([CheckSubject::Replication, CheckSubject::Failover].map(state), [Some(CheckState::Ok), None]);
}

//! Waiters of an outage hear of it. Those that gave up cost the next waiters no time.

use std::{fs, time::Duration};

use distlock::{LockError, LockManager};
use test_support::RedisServer;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{SECOND, manager, queue_has};

const PROCESSES: usize = 8;
/// Longer than the waiters bear an outage, and than they would try to leave the queue if they did so for a
/// ttl.
const OUTAGE: Duration = Duration::from_millis(4500);

/// The server reads the wait queue from its file again. Each process goes on to wait for another key, so that
/// its connection is back, too.
#[tokio::test]
async fn waiters_that_gave_up_in_an_outage_cost_the_next_one_no_time() {
    let data = std::env::temp_dir().join(format!("distlock-outage-{}", std::process::id()));
    fs::create_dir_all(&data).unwrap();
    // What the server has written outlasts its process without fsync, which may take long.
    let settings = ["--appendonly", "yes", "--appendfsync", "no", "--dir", data.to_str().unwrap()];
    let mut server = RedisServer::start_with(&settings);
    server.command::<()>(&["SET", "lock:busy", "theirs"]).await;
    let held = manager(server.url()).await.lock("k").ttl(SECOND * 2).acquire().await.unwrap();
    let (mut gave_up, mut others) = (JoinSet::new(), JoinSet::new());
    for process in 1..=PROCESSES {
        let locks = manager(server.url()).await;
        others.spawn(locks.lock("busy").ttl(SECOND * 60).wait_forever().acquire());
        gave_up.spawn(locks.lock("k").ttl(SECOND * 2).wait_forever().acquire());
        queue_has(&server, process).await;
    }
    server.stop();
    sleep(OUTAGE).await;
    for call in gave_up.join_all().await {
        assert!(matches!(call, Err(LockError::Store { .. })), "{call:?}");
    }
    drop(held);
    server.start_again();
    let held = manager(server.url()).await.lock("k").acquire().await.unwrap();
    let next = tokio::spawn(manager(server.url()).await.lock("k").wait(SECOND * 30).acquire());
    sleep(SECOND / 5).await;
    let start = Instant::now();
    held.release().await.unwrap();
    next.await.unwrap().unwrap().release().await.unwrap();
    assert!(start.elapsed() < SECOND * 2, "it took {:?}", start.elapsed());
    queue_has(&server, 0).await;
    drop(others);
    drop(server);
    fs::remove_dir_all(data).unwrap();
}

/// No answer says that the key is held.
#[tokio::test]
async fn every_waiter_of_a_silent_server_hears_that_it_is_silent() {
    let server = RedisServer::start();
    let locks =
        LockManager::builder().url(server.url()).response_timeout(SECOND / 2).connect().await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    server.pause();
    let mut waiters = JoinSet::new();
    for _ in 0..3 {
        waiters.spawn(locks.lock("k").wait(SECOND / 5).acquire());
    }
    for call in waiters.join_all().await {
        assert!(matches!(call, Err(LockError::Store { .. })), "{call:?}");
    }
    server.resume();
}

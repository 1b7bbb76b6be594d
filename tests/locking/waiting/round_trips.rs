//! How many round trips a call takes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use test_support::RedisServer;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use super::{SECOND, SOON, manager, queue_has, wait_in_queue};

/// How long each answer of the server is delayed: longer than a client takes to send what goes together.
const DELAY: Duration = Duration::from_millis(30);

/// A proxy to a server that counts round trips, all connections together.
struct RoundTrips {
    port: u16,
    count: Arc<AtomicU32>,
    /// The count when the first script was sent that names a wait queue and a channel, and so joins that queue.
    until_script: Arc<AtomicU32>,
}

impl RoundTrips {
    async fn to(server: &RedisServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, server) = (listener.local_addr().unwrap().port(), server.port());
        let (count, until_script) = (Arc::<AtomicU32>::default(), Arc::<AtomicU32>::default());
        let counts = [Arc::clone(&count), Arc::clone(&until_script)];
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(("127.0.0.1", server)).await.unwrap();
                tokio::spawn(pass(client, server, counts.clone()));
            }
        });
        Self { port, count, until_script }
    }

    /// By a short form of this host's address, which distlock takes for the name of another host.
    fn url(&self) -> String {
        format!("redis://127.1:{}/", self.port)
    }

    /// Waits until the last round trip has ended, and counts from 0 again.
    async fn reset(&self) {
        sleep(DELAY * 3).await;
        self.count.store(0, Ordering::SeqCst);
        self.until_script.store(0, Ordering::SeqCst);
    }

    /// How many round trips have begun.
    fn count(&self) -> u32 {
        self.count.load(Ordering::SeqCst)
    }
}

/// Passes requests and answers on. A request that comes after an answer begins a round trip.
async fn pass(client: TcpStream, server: TcpStream, [count, until_script]: [Arc<AtomicU32>; 2]) {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.into_split(), server.into_split());
    let answered = Arc::new(AtomicBool::new(true));
    let is_answered = Arc::clone(&answered);
    tokio::spawn(async move {
        let mut bytes = vec![0; 65_536];
        while let Ok(length @ 1..) = from_client.read(&mut bytes).await {
            let begins = u32::from(is_answered.swap(false, Ordering::SeqCst));
            let begun = count.fetch_add(begins, Ordering::SeqCst) + begins;
            let requests = String::from_utf8_lossy(&bytes[..length]);
            if requests.contains("\u{1f}w") && requests.contains(" 0 1 lock:") {
                let _ = until_script.compare_exchange(0, begun, Ordering::SeqCst, Ordering::SeqCst);
            }
            if to_server.write_all(&bytes[..length]).await.is_err() {
                return;
            }
        }
    });
    let mut bytes = vec![0; 65_536];
    while let Ok(length @ 1..) = from_server.read(&mut bytes).await {
        sleep(DELAY).await;
        answered.store(true, Ordering::SeqCst);
        if to_client.write_all(&bytes[..length]).await.is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn a_miss_takes_one_round_trip_after_another_miss() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let (locks, rival) = (manager(trips.url()).await, manager(server.url()).await);
    locks.lock("free").acquire().await.unwrap().release().await.unwrap();
    let held = rival.lock("k").ttl(SECOND * 20).acquire().await.unwrap();
    let other = rival.lock("other").ttl(SECOND * 20).acquire().await.unwrap();
    let misses = async |key| {
        trips.reset().await;
        let busy = locks.lock(key).acquire().await.unwrap_err();
        let distlock::LockError::Busy { remaining: Some(remaining), .. } = busy else { panic!("{busy:?}") };
        assert!((SECOND * 10..=SECOND * 20).contains(&remaining), "{remaining:?}");
        trips.count()
    };
    assert_eq!(misses("k").await, 2, "the first miss");
    assert_eq!(misses("k").await, 1, "a later miss");
    assert_eq!(misses("other").await, 1, "the first miss of another key");
    held.release().await.unwrap();
    other.release().await.unwrap();
    trips.reset().await;
    let guard = locks.lock("k").acquire().await.unwrap();
    assert_eq!(trips.count(), 1, "a grant");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_lone_waiter_for_a_key_that_was_held_lately_is_enqueued_in_one_round_trip() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let (locks, rival) = (manager(trips.url()).await, manager(server.url()).await);
    let held = rival.lock("k").acquire().await.unwrap();
    wait_in_queue(&server, &locks, 1).await.abort();
    queue_has(&server, 0).await;
    trips.reset().await;
    let waiter = wait_in_queue(&server, &locks, 1).await;
    assert_eq!(trips.until_script.load(Ordering::SeqCst), 1);
    held.release().await.unwrap();
    waiter.await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn several_free_keys_take_one_round_trip_and_so_do_their_releases() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let locks = manager(trips.url()).await;
    // The first release brings its script to the server.
    locks.lock("free").acquire().await.unwrap().release().await.unwrap();
    trips.reset().await;
    let keys = (0..20).map(|number| number.to_string());
    let guard = locks.lock_all(keys).wait(SOON).acquire().await.unwrap();
    assert_eq!(trips.count(), 1);
    guard.release().await.unwrap();
    assert_eq!(trips.count(), 2);
}

#[tokio::test]
async fn the_first_fenced_grant_of_a_process_takes_one_round_trip() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let locks = manager(trips.url()).await;
    trips.reset().await;
    let guard = locks.lock("k").fenced().wait(SOON).acquire().await.unwrap();
    assert_eq!(trips.count(), 1);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn the_first_wait_of_a_process_takes_three_round_trips() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let (locks, rival) = (manager(trips.url()).await, manager(server.url()).await);
    locks.lock("free").acquire().await.unwrap().release().await.unwrap();
    let held = rival.lock("k").acquire().await.unwrap();
    trips.reset().await;
    let waiter = wait_in_queue(&server, &locks, 1).await;
    // SET NX, then SUBSCRIBE with its check, and then the queue's script.
    assert_eq!(trips.until_script.load(Ordering::SeqCst), 3);
    held.release().await.unwrap();
    waiter.await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn the_check_of_a_subscription_does_not_delay_a_call_for_a_free_key() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let locks = manager(trips.url()).await;
    // After a long lease, the key is treated as contended.
    locks.lock("k").run(sleep(SECOND + DELAY * 10)).await.unwrap();
    trips.reset().await;
    let _guard = locks.lock("k").wait(SOON).acquire().await.unwrap();
    assert_eq!((trips.count(), server.calls(&["subscribe"]).await), (1, 1));
}

/// A socket may hold small requests back until the ones before them were acknowledged.
#[tokio::test]
async fn a_command_does_not_wait_for_the_answer_to_the_one_before_it() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let locks = manager(trips.url()).await;
    locks.lock("free").acquire().await.unwrap().release().await.unwrap();
    // The receiver acknowledges the first requests of a connection at once.
    for _ in 0..5 {
        trips.reset().await;
        let first = tokio::spawn(locks.lock("first").acquire());
        while trips.count() == 0 {
            tokio::task::yield_now().await;
        }
        let second = locks.lock("second").acquire().await.unwrap();
        assert_eq!(trips.count(), 1);
        first.await.unwrap().unwrap().release().await.unwrap();
        second.release().await.unwrap();
    }
}

#[tokio::test]
async fn once_on_a_free_key_takes_two_round_trips_and_a_repeat_takes_one() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let locks = manager(trips.url()).await;
    for (key, wait) in [("at once", Duration::ZERO), ("with wait", SOON)] {
        let work = || locks.lock(key).wait(wait).once(SECOND * 600).run_once(async { Ok::<_, ()>(()) });
        trips.reset().await;
        work().await.unwrap().unwrap();
        // A release in the background would count too.
        sleep(DELAY * 3).await;
        assert_eq!(trips.count(), 2, "{key}");
        assert!(!server.has(&format!("lock:{key}")).await, "{key} was not released");
        let repeat = work().await;
        assert!(matches!(repeat, Err(distlock::LockError::AlreadyDone { .. })), "{repeat:?}");
        assert_eq!(trips.count(), 3, "{key}");
    }
}

#[tokio::test]
async fn once_on_a_held_key_reports_the_holder_in_one_round_trip() {
    let server = RedisServer::start();
    let trips = RoundTrips::to(&server).await;
    let (locks, rival) = (manager(trips.url()).await, manager(server.url()).await);
    let _held = rival.lock("k").acquire().await.unwrap();
    trips.reset().await;
    let busy = locks.lock("k").once(SECOND).acquire_once().await.unwrap_err();
    assert!(
        matches!(busy, distlock::LockError::Busy { holder: Some(_), remaining: Some(_), .. }),
        "{busy:?}"
    );
    assert_eq!(trips.count(), 1);
}

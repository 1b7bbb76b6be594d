//! A busy key recovers from a cancellation, although its callers time out and start more lock delays.
//!
//! The default suite uses the paused clock. `./test.sh long hot_key` runs the same traffic on real stores, and prints how
//! many callers were served.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{DEFAULT_TTL, LockManager};
use futures_util::future::join_all;
use test_support::{Callers, Traffic};
use tokio::{
    sync::{Notify, RwLock},
    time::sleep,
};

use super::fixture::Fixture;

/// Ten callers a second use half of the key's time.
const WORK: Duration = Duration::from_millis(50);
const PER_SECOND: u32 = 10;
const TRIES: u32 = 3;
const STALL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// One client disconnects during its work.
    HangUp,
    /// The database that the work writes to stalls.
    StalledWork,
    StalledStore,
}

async fn manager(store: &Fixture) -> LockManager {
    match store {
        Fixture::Memory(_) => store.builder("instance").ttl(DEFAULT_TTL).build().unwrap(),
        // The fixture's builder has longer timeouts than the defaults.
        _ => LockManager::connect(store.url()).await.unwrap(),
    }
}

/// Returns the percentage of the callers in the minute after the fault's start that were served.
async fn served_after(store: Fixture, fault: Fault, timeout: Duration) -> usize {
    let managers = join_all([(); 4].map(|()| manager(&store))).await;
    let (other, database) = (managers[0].clone(), Arc::new(RwLock::new(())));
    let served = Arc::new(Mutex::new(Vec::new()));
    let shared = (Arc::clone(&database), Arc::clone(&served));
    let _traffic = Traffic::start(Callers { per_second: PER_SECOND, timeout, tries: TRIES }, move |caller| {
        let request = managers[usize::try_from(caller).unwrap() % 4].lock("hot").wait(timeout);
        let (database, served) = shared.clone();
        async move {
            let work = async {
                sleep(WORK).await;
                drop(database.read().await);
            };
            request.run(work).await.inspect(|()| served.lock().unwrap().push(caller)).is_ok()
        }
    });
    sleep(Duration::from_secs(2)).await;
    match fault {
        Fault::HangUp => hang_up(&other).await,
        Fault::StalledWork => {
            let _stall = database.write().await;
            sleep(STALL).await;
        }
        Fault::StalledStore => {
            store.pause();
            sleep(STALL).await;
            store.resume();
        }
    }
    // The last callers of the minute get their result in this time, if the key has recovered.
    sleep(Duration::from_secs(62)).await;
    let minute = u64::from(2 * PER_SECOND)..u64::from(62 * PER_SECOND);
    let served = served.lock().unwrap().iter().filter(|caller| minute.contains(caller)).count();
    100 * served / minute.count()
}

/// Cancels a call that has not waited for its key, and so has the full delay.
async fn hang_up(locks: &LockManager) {
    let started = Notify::new();
    let hangs = async || {
        started.notify_one();
        pending::<()>().await;
    };
    loop {
        tokio::select! {
            _busy = locks.lock("hot").run(hangs()) => sleep(WORK / 4).await,
            () = started.notified() => return,
        }
    }
}

async fn assert_recovers(name: &str, store: fn() -> Fixture, faults: &[Fault]) {
    let cases =
        faults.iter().flat_map(|&fault| [1, 2, 10].map(|seconds| (fault, Duration::from_secs(seconds))));
    // Starting a server blocks the thread, so all start before any traffic does.
    let cases: Vec<_> = cases.map(|case| (store(), case)).collect();
    let run = async |(store, (fault, timeout))| (fault, timeout, served_after(store, fault, timeout).await);
    let results = join_all(cases.into_iter().map(run)).await;
    for (fault, timeout, percent) in &results {
        println!("{name}, {fault:?}, timeout of {timeout:?}: {percent}% served");
    }
    assert!(results.iter().all(|(.., percent)| *percent >= 90), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn a_key_at_half_of_its_capacity_serves_nine_of_ten_callers_after_a_cancellation() {
    assert_recovers("memory", Fixture::memory, &[Fault::HangUp, Fault::StalledWork]).await;
}

mod long {
    use super::{Fault, Fixture, assert_recovers};

    const FAULTS: [Fault; 3] = [Fault::HangUp, Fault::StalledWork, Fault::StalledStore];

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes a minute; run it with `./test.sh long hot_key`"]
    async fn redis() {
        assert_recovers("redis", Fixture::redis, &FAULTS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes a minute; run it with `./test.sh long hot_key`"]
    async fn postgres() {
        assert_recovers("postgres", Fixture::postgres, &FAULTS).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "takes a minute; run it with `./test.sh long hot_key`"]
    async fn file() {
        assert_recovers("file", Fixture::file, &FAULTS).await;
    }
}

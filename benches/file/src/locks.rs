//! The time of an uncontended lock.

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use distlock_core::{LockManager, LockRequest, MAX_BUILT_IN_PERMITS};
use futures_util::future::try_join_all;
use test_support::{RedisServer, TempDir};

use crate::rounds::{interleave, print, ratios};

/// How long one variant runs in each round.
const TURN: Duration = Duration::from_millis(40);

const HOUR: Duration = Duration::from_secs(3600);
const RECORDS: usize = 100_000;

async fn connect(url: String) -> LockManager {
    LockManager::builder().url(url).ttl(HOUR).response_timeout(HOUR).connect().await.expect("a store")
}

/// Acquires and releases locks in one task, and returns the microseconds per lock.
async fn time_per_lock(request: impl Fn() -> LockRequest + Send + 'static, has_once: bool) -> f64 {
    let task = tokio::spawn(async move {
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed() < TURN {
            if has_once {
                request().acquire_once().await.expect("a free key").complete().await.expect("a record");
            } else {
                request().acquire().await.expect("a free key").release().await.expect("a release");
            }
            count += 1;
        }
        start.elapsed().as_secs_f64() * 1e6 / f64::from(count)
    });
    task.await.expect("no panic")
}

/// Prints the times of two variants, and their ratio.
async fn compare(
    labels: [&str; 2],
    managers: &[LockManager; 2],
    rounds: usize,
    request: fn(&LockManager) -> LockRequest,
    has_once: bool,
) {
    let measure = async |variant: usize| {
        let locks = managers[variant].clone();
        time_per_lock(move || request(&locks), has_once).await
    };
    let [baseline, other] = interleave(rounds, measure).await;
    print(&format!("{}, µs", labels[0]), &baseline, 2);
    print(&format!("{}, µs", labels[1]), &other, 2);
    print("ratio", &ratios(&other, &baseline), 2);
}

pub(crate) async fn single(redis: &RedisServer, rounds: usize) {
    let directory = TempDir::new();
    let managers = [connect(redis.url()).await, connect(directory.lock_url()).await];
    println!("\nAn uncontended lock:");
    compare(["Redis", "file"], &managers, rounds, |locks| locks.lock("k"), false).await;
}

pub(crate) async fn records(rounds: usize) {
    static NEXT_JOB: AtomicU64 = AtomicU64::new(0);
    let directories = [TempDir::new(), TempDir::new()];
    let managers = [connect(directories[0].lock_url()).await, connect(directories[1].lock_url()).await];
    // Copy one record, because syncing each of them would take minutes.
    managers[1]
        .lock("job")
        .once(HOUR)
        .acquire_once()
        .await
        .expect("a job")
        .complete()
        .await
        .expect("a record");
    let records = directories[1].locks().join("records");
    let first_in =
        |folder| fs::read_dir(folder).expect("a folder").next().expect("a file").expect("a name").path();
    let record = fs::read(first_in(first_in(records.clone()))).expect("the record");
    for number in 0..RECORDS {
        let folder = records.join(format!("{:02x}", number % 256));
        fs::create_dir_all(&folder).expect("a folder");
        fs::write(folder.join(format!("{number:040x}")), &record).expect("a copy");
    }
    std::process::Command::new("sync").arg("-f").arg(&records).status().expect("sync");

    let labels = ["no records", "100,000 records"];
    println!("\nAn uncontended lock beside completion records:");
    compare(labels, &managers, rounds, |locks| locks.lock("k"), false).await;
    println!("\nAn uncontended lock with a fencing token:");
    compare(labels, &managers, rounds, |locks| locks.lock("k").fenced(), false).await;
    println!("\nA job with `once`, which stores a record:");
    let job =
        |locks: &LockManager| locks.lock(NEXT_JOB.fetch_add(1, Ordering::Relaxed).to_string()).once(HOUR);
    compare(labels, &managers, rounds, job, true).await;
}

pub(crate) async fn crowds(rounds: usize) {
    let permit: fn(&LockManager) -> LockRequest = |locks| locks.lock("k").permits(MAX_BUILT_IN_PERMITS);
    let reader: fn(&LockManager) -> LockRequest = |locks| locks.lock("k").shared();
    let directories = [TempDir::new(), TempDir::new()];
    let memory = || ["memory://"; 2].map(str::to_owned);
    for (title, [few, many], request) in [
        ("A permit in memory", memory(), permit),
        ("A reader in memory", memory(), reader),
        ("A permit in files", directories.each_ref().map(TempDir::lock_url), permit),
    ] {
        let (managers, mut guards) = ([connect(few).await, connect(many).await], Vec::new());
        for (locks, holders) in managers.iter().zip([100, MAX_BUILT_IN_PERMITS - 1]) {
            guards.extend(try_join_all((0..holders).map(|_| request(locks).acquire())).await.expect("room"));
        }
        println!("\n{title}:");
        compare(["beside 100 holders", "beside 9,999 holders"], &managers, rounds, request, false).await;
        for locks in &managers {
            locks.shutdown().await;
        }
    }
}

//! The advice of `docs/monitoring.md` on inspecting and force-unlocking keys, on each kind of store.

use std::time::Duration;

use distlock::{LockError, LockManager};
use test_support::{PostgresServer, RedisServer, TempDir};

use crate::long_timeouts;

const DAY: Duration = Duration::from_secs(24 * 3600);

async fn on_each_store(test: impl AsyncFn(&LockManager)) {
    let (redis, postgres, directory) = (RedisServer::start(), PostgresServer::start(), TempDir::new());
    for url in ["memory://".to_owned(), redis.url(), postgres.url(), directory.lock_url()] {
        println!("on {url}");
        test(&long_timeouts::connect(url).await.unwrap()).await;
    }
}

/// Returns whether the job has run.
async fn run_job(locks: &LockManager) -> bool {
    match locks.lock("job").once(DAY).run_once(async { Ok::<_, ()>(()) }).await {
        Err(LockError::AlreadyDone { .. }) => false,
        result => result.unwrap().is_ok(),
    }
}

mod is_locked {
    use super::{on_each_store, run_job};

    include!("short/is_locked.rs");

    #[tokio::test]
    async fn a_finished_job_is_not_locked_and_a_semaphore_with_any_holder_is() {
        on_each_store(async |locks| {
            assert!(run_job(locks).await);
            assert!(!is_locked(locks, "job").await.unwrap());

            let permit = async || locks.lock("provider").permits(2).acquire().await.unwrap();
            let mut permits = vec![permit().await, permit().await];
            permits.sort_by_key(distlock::LockGuard::permit);
            for permit in permits {
                assert!(is_locked(locks, "provider").await.unwrap());
                permit.release().await.unwrap();
            }
            assert!(!is_locked(locks, "provider").await.unwrap());

            let _reader = locks.lock("catalog").shared().acquire().await.unwrap();
            assert!(is_locked(locks, "catalog").await.unwrap());
        })
        .await;
    }
}

mod force_unlock {
    use super::{DAY, on_each_store, run_job};

    include!("short/force_unlock.rs");

    #[tokio::test]
    async fn a_job_that_hangs_is_unlocked_and_one_that_has_finished_does_not_run_again() {
        on_each_store(async |locks| {
            let _hangs = locks.lock("job").once(DAY).acquire_once().await.unwrap();
            assert!(force_unlock(locks, "job").await.unwrap());
            assert!(run_job(locks).await);

            let is_broken = force_unlock(locks, "job").await.unwrap();
            assert!(!run_job(locks).await, "the job ran again");
            assert!(!is_broken);
        })
        .await;
    }
}

//! The manual's short recipes. Each module includes a page's code verbatim.

#[test]
fn the_page_has_the_code_that_is_tested() {
    let locks = ("docs/locks.md", include_str!("../../../docs/locks.md"));
    let jobs = ("docs/jobs.md", include_str!("../../../docs/jobs.md"));
    for ((name, page), code) in [
        (locks, include_str!("changing_limit.rs")),
        (jobs, include_str!("leader_address.rs")),
        (locks, include_str!("rate_limit.rs")),
        (locks, include_str!("several_permits.rs")),
    ] {
        assert!(page.contains(&format!("```rust\n{code}```\n")), "{name} lacks:\n{code}");
    }
}

mod changing_limit {
    use std::{cell::Cell, time::Duration};

    use distlock::{LockManager, with_manager};
    use futures_util::future::try_join_all;

    include!("changing_limit.rs");

    /// Makes twice as many calls as the limit allows, and returns how many ran at the same time.
    async fn concurrency_with(limit: usize) -> usize {
        LIMIT.store(limit, Ordering::Relaxed);
        let (running, peak) = (Cell::new(0), Cell::new(0));
        let request = async || {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            tokio::time::sleep(Duration::from_secs(1)).await;
            running.set(running.get() - 1);
        };
        try_join_all((0..2 * limit).map(|_| call_provider(request()))).await.unwrap();
        peak.get()
    }

    #[tokio::test(start_paused = true)]
    async fn each_call_uses_the_current_limit() {
        with_manager(LockManager::in_memory(), async {
            for limit in [5, 40, 2] {
                assert_eq!(concurrency_with(limit).await, limit);
            }
            LIMIT.store(0, Ordering::Relaxed);
            assert!(matches!(call_provider(async {}).await, Err(LockError::Busy { .. })));
        })
        .await;
    }
}

mod leader_address {
    use test_support::{RedisServer, eventually};

    use crate::recipes::instance::EVENTUALLY;

    include!("leader_address.rs");

    #[tokio::test]
    async fn every_instance_finds_the_current_leader() {
        let server = RedisServer::start();
        let observer = LockManager::connect(server.url()).await.unwrap();
        for address in ["10.0.0.1:8080", "[2001:db8::2]:8080"] {
            eventually(EVENTUALLY, async || leader_address(&observer).await.unwrap().is_none()).await;
            let address = address.parse().unwrap();
            let mut election = connect(&server.url(), address).await.unwrap().lock("scheduler").election();
            let _term = election.campaign().await.unwrap();
            assert_eq!(leader_address(&observer).await.unwrap(), Some(address));
        }
    }
}

mod rate_limit {
    use distlock::{LockManager, with_manager};
    use futures_util::future::join_all;
    use tokio::time::Instant;

    include!("rate_limit.rs");

    #[tokio::test(start_paused = true)]
    async fn ten_calls_run_in_each_second() {
        let start = Instant::now();
        let calls = (0..35).map(async |_| {
            send_sms("+1 555 0100").await.unwrap();
            start.elapsed().as_secs()
        });
        let mut seconds = with_manager(LockManager::in_memory(), join_all(calls)).await;
        seconds.sort_unstable();
        assert_eq!(seconds, (0..35).map(|call| call / 10).collect::<Vec<_>>());
    }
}

mod several_permits {
    use distlock::MemoryStore;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    include!("several_permits.rs");

    #[tokio::test(start_paused = true)]
    async fn jobs_that_each_need_most_of_the_permits_all_finish() {
        let store = MemoryStore::new();
        let job = async |count| {
            let locks = LockManager::builder().store(store.clone()).build().unwrap();
            let gpus = reserve_gpus(&locks, count).await.unwrap();
            assert_eq!(gpus.len(), count);
            // The permits become free one by one, so that each waiting job could get some.
            for gpu in gpus {
                sleep(Duration::from_secs(1)).await;
                gpu.release().await.unwrap();
            }
        };
        join_all([8, 5, 6, 7, 1, 8].map(job)).await;
    }
}

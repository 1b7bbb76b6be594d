//! The semaphore of `docs/locks.md` for work that outlives its call, through a deployment.

/// Two instances share a Redis server, and the old one gets SIGTERM.
#[cfg(unix)]
mod processes {
    use std::{env, future::ready};

    use distlock::{LockGuard, LockManager, fail_if_draining};
    use futures_util::future::join_all;
    use test_support::{RedisServer, eventually};
    use tokio::signal::unix::{SignalKind, signal};

    use crate::recipes::instance::{EVENTUALLY, INSTANCE, Instance, start};

    include!("short/remote_work.rs");

    const LICENCES: usize = 4;
    const STARTED: &str = "the partner starts video";

    /// The partner's transcodes last for as long as the test holds this key.
    const GATE: &str = "gate";

    async fn connect() -> LockManager {
        LockManager::connect(env::var("DISTLOCK_URL").unwrap()).await.unwrap()
    }

    async fn request_transcode(id: u64) -> Result<(), BoxError> {
        println!("{STARTED} {id}");
        let observer = connect().await;
        eventually(EVENTUALLY, async || observer.inspect(GATE).await.unwrap().is_none()).await;
        Ok(())
    }

    /// The old instance has one call more than there are licences, and the new one has a single call.
    async fn run_instance(name: &str, grace_period: Duration) {
        let locks = connect().await;
        distlock::set_default(locks.clone());
        let mut sigterm = signal(SignalKind::terminate()).unwrap();
        let videos = if name == "old" { 1..=5 } else { 6..=6 };
        let deployment = async {
            sigterm.recv().await;
            locks.drain(grace_period).await;
        };
        let report = async {
            while fail_if_draining().is_ok() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            println!("{name} drains");
        };
        tokio::join!(join_all(videos.map(transcode)), deployment, report);
    }

    /// Returns when the old instance uses every licence, and its last call waits. Release the guard to finish the transcodes.
    async fn start_old_instance(server: &RedisServer, test: &str) -> (Instance, LockGuard) {
        let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
        let gate = locks.lock(GATE).ttl(Duration::from_secs(600)).acquire().await.unwrap();
        let old = start(server, test, "old");
        eventually(EVENTUALLY, || ready(old.count(STARTED) == LICENCES)).await;
        eventually(EVENTUALLY, async || has_waiter(server).await).await;
        (old, gate)
    }

    async fn has_waiter(server: &RedisServer) -> bool {
        server.waiters_of("lock:transcoder").await > 0
    }

    #[tokio::test]
    async fn work_that_outlasts_the_grace_period_keeps_its_permit() {
        const TEST: &str =
            "recipes::remote_work::processes::work_that_outlasts_the_grace_period_keeps_its_permit";
        if let Ok(name) = env::var(INSTANCE) {
            return run_instance(&name, Duration::from_millis(100)).await;
        }
        let server = RedisServer::start();
        let (old, _gate) = start_old_instance(&server, TEST).await;
        old.terminate().await;
        eventually(EVENTUALLY, async || !has_waiter(&server).await).await;

        let new = start(&server, TEST, "new");
        eventually(EVENTUALLY, async || has_waiter(&server).await || new.count(STARTED) > LICENCES).await;
        assert_eq!(new.count(STARTED), LICENCES, "the partner is still working on the old instance's videos");
    }

    #[tokio::test]
    async fn a_call_that_gets_its_permit_during_the_drain_starts_no_work() {
        const TEST: &str =
            "recipes::remote_work::processes::a_call_that_gets_its_permit_during_the_drain_starts_no_work";
        if let Ok(name) = env::var(INSTANCE) {
            return run_instance(&name, EVENTUALLY).await;
        }
        let server = RedisServer::start();
        let (old, gate) = start_old_instance(&server, TEST).await;

        let new = start(&server, TEST, "new");
        let (output, ()) = tokio::join!(old.terminate(), async {
            new.wait_for("old drains").await;
            gate.release().await.unwrap();
        });
        let by_old = (1..=5).filter(|id| output.contains(&format!("{STARTED} {id}")));
        assert_eq!(by_old.count(), LICENCES, "{output}");
        new.wait_for(&format!("{STARTED} 6")).await;
    }
}

/// The recipe's own durations, with the manual's grace period.
mod paused_clock {
    use distlock::{LockManager, store::MemoryStore, with_manager};
    use futures_util::future::{join_all, try_join_all};
    use tokio::time::sleep;

    use crate::recipes::other_service::{self, counts};

    include!("short/remote_work.rs");

    const GRACE_PERIOD: Duration = Duration::from_secs(10);
    const SLOWEST: Duration = Duration::from_millis(44_900);

    async fn request_transcode(_id: u64) -> Result<(), BoxError> {
        other_service::request_with_latency(SLOWEST).await;
        Ok(())
    }

    /// A call that has waited for longer than it has run gets a shorter lock delay, which is shortest if the drain begins
    /// just after its start.
    #[tokio::test(start_paused = true)]
    async fn the_limit_holds_whenever_the_deployment_begins() {
        for seconds in (1..90).step_by(2) {
            other_service::reset();
            let store = MemoryStore::new();
            let [old, new] = [(); 2].map(|()| LockManager::builder().store(store.clone()).build().unwrap());
            let deployment = async {
                sleep(Duration::from_secs(seconds)).await;
                old.drain(GRACE_PERIOD).await;
                with_manager(new, try_join_all((8..12).map(transcode))).await.unwrap();
            };
            tokio::join!(with_manager(old.clone(), join_all((0..8).map(transcode))), deployment);
            assert_eq!(counts().peak, 4, "SIGTERM after {seconds} s");
        }
    }
}

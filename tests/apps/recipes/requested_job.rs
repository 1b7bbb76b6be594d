//! The job that a request starts, in `docs/jobs.md`.

use std::{cell::RefCell, sync::Arc, time::Duration};

use distlock::{LockManager, store::MemoryStore, with_manager};
use test_support::{PostgresServer, eventually};
use tokio::sync::Semaphore;

use super::instance::EVENTUALLY;

include!("short/requested_job.rs");

/// Each sync of a negative tenant fails.
const FAILING_TENANTS: std::ops::Range<i64> = -20..0;

thread_local! {
    static PAGES: RefCell<Vec<i32>> = const { RefCell::new(Vec::new()) };
    static FAILURES: RefCell<Vec<i64>> = const { RefCell::new(Vec::new()) };
    /// A step takes one permit to finish.
    static MAY_FINISH: Arc<Semaphore> = Arc::new(Semaphore::new(0));
}

/// A sync has three pages.
async fn sync_page(tenant: i64, page: i32) -> Result<bool, BoxError> {
    if FAILING_TENANTS.contains(&tenant) {
        FAILURES.with_borrow_mut(|failures| failures.push(tenant));
        return Err("a bad tenant".into());
    }
    PAGES.with_borrow_mut(|pages| pages.push(page));
    MAY_FINISH.with(Arc::clone).acquire().await?.forget();
    Ok(page < 2)
}

fn finish_steps(count: usize) {
    MAY_FINISH.with(|steps| steps.add_permits(count));
}

async fn wait_for_pages(expected: &[i32]) {
    eventually(EVENTUALLY, async || PAGES.with_borrow(Vec::len) >= expected.len()).await;
    PAGES.with_borrow(|pages| assert_eq!(pages, expected));
}

struct Service {
    server: PostgresServer,
    store: MemoryStore,
    db: PgPool,
}

impl Service {
    async fn new() -> Self {
        let server = PostgresServer::start();
        let table =
            include_str!("short/requested_job.rs").lines().filter_map(|line| line.strip_prefix("// "));
        server.execute(&table.collect::<String>()).await;
        Self { db: PgPool::connect(&server.url()).await.unwrap(), server, store: MemoryStore::new() }
    }

    async fn start_instance(&self) -> LockManager {
        let (locks, db) =
            (LockManager::builder().store(self.store.clone()).build().unwrap(), self.db.clone());
        let start = async { locks.spawn_loop(Duration::from_millis(20), move || run_syncs(db.clone())) };
        with_manager(locks.clone(), start).await;
        locks
    }

    async fn request(&self, tenant: i64) {
        assert_eq!(request_sync(State(self.db.clone()), Path(tenant)).await, StatusCode::ACCEPTED);
    }

    async fn pass_a_minute(&self) {
        self.server.execute("UPDATE syncs SET retry_at = retry_at - interval '1 min'").await;
    }

    async fn wait_until_finished(&self) {
        let is_finished = "SELECT NOT EXISTS (SELECT FROM syncs WHERE tenant > 0)";
        eventually(EVENTUALLY, || self.server.value::<bool>(is_finished)).await;
    }
}

#[tokio::test]
async fn requests_during_a_sync_get_202_and_cause_one_more_sync() {
    let service = Service::new().await;
    let _instances = [service.start_instance().await, service.start_instance().await];
    service.request(1).await;
    wait_for_pages(&[0]).await;
    for _ in 0..3 {
        service.request(1).await;
        // The other instance picks the row, and is skipped.
        service.pass_a_minute().await;
    }
    finish_steps(100);
    service.wait_until_finished().await;
    wait_for_pages(&[0, 1, 2, 0, 1, 2]).await;
}

#[tokio::test]
async fn the_step_of_a_cancelled_sync_does_not_advance_the_next_sync() {
    let service = Service::new().await;
    service.start_instance().await;
    service.request(1).await;
    finish_steps(1);
    wait_for_pages(&[0, 1]).await;
    service.server.execute("DELETE FROM syncs WHERE tenant = 1").await;
    service.request(1).await;
    finish_steps(100);
    service.wait_until_finished().await;
    wait_for_pages(&[0, 1, 0, 1, 2]).await;
}

#[tokio::test]
async fn tenants_that_always_fail_do_not_stop_the_others() {
    let service = Service::new().await;
    for tenant in FAILING_TENANTS.chain([1]) {
        service.request(tenant).await;
    }
    finish_steps(100);
    service.start_instance().await;
    service.wait_until_finished().await;
    assert_eq!(FAILURES.take(), FAILING_TENANTS.collect::<Vec<_>>());
    service.pass_a_minute().await;
    eventually(EVENTUALLY, async || FAILURES.with_borrow(Vec::len) == FAILING_TENANTS.count()).await;
}

#[tokio::test]
async fn a_deployment_resumes_a_sync_after_its_step() {
    let service = Service::new().await;
    let old = service.start_instance().await;
    service.request(1).await;
    wait_for_pages(&[0]).await;
    tokio::join!(biased; old.drain(EVENTUALLY), async { finish_steps(100) });
    wait_for_pages(&[0]).await;
    service.start_instance().await;
    service.pass_a_minute().await;
    service.wait_until_finished().await;
    wait_for_pages(&[0, 1, 2]).await;
}

#[tokio::test]
async fn two_holders_after_a_loss_of_the_lock_servers_data_skip_no_page() {
    let mut service = Service::new().await;
    service.start_instance().await;
    service.request(1).await;
    wait_for_pages(&[0]).await;
    service.store = MemoryStore::new();
    service.start_instance().await;
    service.pass_a_minute().await;
    wait_for_pages(&[0, 0]).await;
    // The first holder can be cancelled in page 1, so the second holder must not move past that page.
    finish_steps(1);
    wait_for_pages(&[0, 0, 1]).await;
    finish_steps(1);
    wait_for_pages(&[0, 0, 1, 1]).await;
}

//! The recipe for each customer of `docs/jobs.md`, with its rows in PostgreSQL and its lock on Redis.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::pending,
};

use distlock::with_manager;
use test_support::{PostgresServer, RedisServer, eventually};
use tokio::time::sleep;

use super::instance::EVENTUALLY;

include!("short/each_customer.rs");

const CUSTOMERS: i64 = 500;
const BAD: i64 = 6;

#[derive(Clone, Copy)]
enum Fault {
    None,
    Error,
    Panic,
    Hang,
}

thread_local! {
    static WEEK: Cell<i64> = const { Cell::new(1) };
    /// What happens to the report of the customer `BAD`.
    static FAULT: Cell<Fault> = const { Cell::new(Fault::None) };
    static FAULTS: Cell<u32> = const { Cell::new(0) };
    static MAILED: RefCell<Vec<i64>> = const { RefCell::new(Vec::new()) };
}

#[expect(clippy::unnecessary_wraps, reason = "the page's signature")]
fn latest(_schedule: &str) -> Result<i64, BoxError> {
    Ok(WEEK.get())
}

async fn send_report(id: i64, due: i64) -> Result<(), BoxError> {
    assert_eq!(due, WEEK.get());
    FAULTS.set(FAULTS.get() + u32::from(id == BAD && !matches!(FAULT.get(), Fault::None)));
    match FAULT.get() {
        Fault::Error if id == BAD => return Err("the mailer has rejected the address".into()),
        Fault::Panic if id == BAD => panic!("a bad row"),
        Fault::Hang if id == BAD => pending().await,
        _ => MAILED.with_borrow_mut(|mailed| mailed.push(id)),
    }
    sleep(Duration::from_millis(1)).await;
    Ok(())
}

struct Service {
    data: PostgresServer,
    redis: RedisServer,
    db: PgPool,
}

impl Service {
    async fn new() -> Self {
        let data = PostgresServer::start();
        data.execute("CREATE TABLE customers (id bigint PRIMARY KEY)").await;
        data.execute(&format!("INSERT INTO customers SELECT generate_series(1, {CUSTOMERS})")).await;
        let (_, columns) = include_str!("short/each_customer.rs").split_once("// ").unwrap();
        data.execute(columns.lines().next().unwrap()).await;
        data.execute("UPDATE customers SET served = 0").await;
        Self { db: PgPool::connect(&data.url()).await.unwrap(), data, redis: RedisServer::start() }
    }

    async fn start_instance(&self) -> LockManager {
        let (locks, db) =
            (LockManager::connect(self.redis.url_with_long_timeouts()).await.unwrap(), self.db.clone());
        let job = move || {
            let db = db.clone();
            async move { send_reports(&db, WEEK.get()).await }
        };
        with_manager(locks.clone(), async { locks.spawn_loop(Duration::from_millis(50), job) }).await;
        locks
    }

    /// Waits until `count` customers are served, and the loops have called the job a few more times. Returns who was mailed.
    async fn mailed_once_served(&self, count: i64) -> Vec<i64> {
        let served = format!("SELECT count(*) FROM customers WHERE served = {}", WEEK.get());
        let served = async || {
            sqlx::query_scalar::<_, i64>(sqlx::AssertSqlSafe(&*served)).fetch_one(&self.db).await.unwrap()
        };
        eventually(4 * EVENTUALLY, async || served().await == count).await;
        let before = self.redis.calls(&["set"]).await;
        eventually(EVENTUALLY, async || self.redis.calls(&["set"]).await >= before + 6).await;
        let mut mailed = MAILED.take();
        mailed.sort_unstable();
        mailed
    }
}

async fn wait_for_mails(count: usize) {
    eventually(EVENTUALLY, async || MAILED.with_borrow(Vec::len) >= count).await;
}

fn all_but_bad() -> Vec<i64> {
    (1..=CUSTOMERS).filter(|&id| id != BAD).collect()
}

#[tokio::test]
async fn a_customer_that_fails_or_panics_delays_nobody_and_is_retried_later() {
    let service = Service::new().await;
    FAULT.set(Fault::Error);
    let _instances = [service.start_instance().await, service.start_instance().await];
    for (week, fault) in [(1, Fault::Error), (2, Fault::Panic)] {
        WEEK.set(week);
        FAULT.set(fault);
        assert_eq!(service.mailed_once_served(CUSTOMERS - 1).await, all_but_bad());
        assert_eq!(FAULTS.take(), 1);

        FAULT.set(Fault::None);
        service.data.execute("UPDATE customers SET retry_at = retry_at - interval '10 min'").await;
        assert_eq!(service.mailed_once_served(CUSTOMERS).await, [BAD]);
    }
}

#[tokio::test]
async fn the_next_instance_gets_past_a_customer_that_hangs() {
    let service = Service::new().await;
    FAULT.set(Fault::Hang);
    let old = service.start_instance().await;
    eventually(EVENTUALLY, async || FAULTS.get() == 1).await;
    service.start_instance().await;
    old.drain(Duration::ZERO).await;
    assert_eq!(service.mailed_once_served(CUSTOMERS - 1).await, all_but_bad());
}

#[tokio::test]
async fn a_deployment_repeats_nothing_and_a_lost_lock_at_most_one_mail() {
    let service = Service::new().await;
    let old = service.start_instance().await;
    wait_for_mails(50).await;
    let instances = [service.start_instance().await, service.start_instance().await];
    old.drain(EVENTUALLY).await;
    assert!(MAILED.with_borrow(Vec::len) < 500, "the drain has waited for the whole run");
    wait_for_mails(200).await;
    MAILED.with_borrow(|mailed| assert_eq!(mailed.iter().collect::<BTreeSet<_>>().len(), mailed.len()));

    // If the holder notices this loss during a step, it is cancelled, and that customer waits for the retry.
    service.redis.command::<()>(&["FLUSHALL"]).await;
    let is_due = "SELECT EXISTS (SELECT FROM customers WHERE served = 0 AND retry_at <= now())";
    eventually(4 * EVENTUALLY, async || !service.data.value::<bool>(is_due).await).await;
    for locks in instances {
        locks.drain(EVENTUALLY).await;
    }
    service.data.execute("UPDATE customers SET retry_at = retry_at - interval '10 min'").await;
    service.start_instance().await;
    let mut mailed = service.mailed_once_served(CUSTOMERS).await;
    assert!(mailed.len() <= 501, "{} mails", mailed.len());
    mailed.dedup();
    assert_eq!(mailed, (1..=CUSTOMERS).collect::<Vec<_>>());

    service.redis.command::<()>(&["FLUSHALL"]).await;
    assert_eq!(service.mailed_once_served(CUSTOMERS).await, [0; 0]);
}

#[tokio::test]
async fn a_new_customer_starts_with_the_next_period() {
    let service = Service::new().await;
    WEEK.set(jiff::Timestamp::now().as_second() - 60);
    service.data.execute("DELETE FROM customers WHERE id > 2; INSERT INTO customers (id) VALUES (3)").await;
    let locks = LockManager::connect(service.redis.url_with_long_timeouts()).await.unwrap();
    with_manager(locks.clone(), async { start_reports(&locks, service.db.clone()) }).await;
    wait_for_mails(2).await;
    locks.drain(EVENTUALLY).await;
    let run_job =
        async || with_manager(LockManager::in_memory(), send_reports(&service.db, WEEK.get())).await.unwrap();
    run_job().await;
    assert_eq!(MAILED.take().len(), 2);
    WEEK.set(WEEK.get() + 7 * 24 * 3600);
    run_job().await;
    assert_eq!(MAILED.take().len(), 3);
}

/// The page describes this variant in a sentence.
mod every_period {
    use std::{cell::RefCell, future::ready};

    use super::{BoxError, LockManager, PgPool, Service, distributed_lock, query, with_manager};

    include!("short/every_period.rs");

    thread_local! {
        static INVOICES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    }

    fn send_report(_id: i64, due: i64) -> impl Future<Output = Result<(), BoxError>> {
        INVOICES.with_borrow_mut(|sent| sent.push(jiff::Timestamp::from_second(due).unwrap().to_string()));
        ready(Ok(()))
    }

    #[tokio::test]
    async fn each_missed_month_gets_one_invoice_with_its_own_key() {
        let service = Service::new().await;
        let seconds = |time: &str| time.parse::<jiff::Timestamp>().unwrap().as_second();
        service.data.execute("DELETE FROM customers WHERE id > 1").await;
        service
            .data
            .execute(&format!("UPDATE customers SET served = {}", seconds("2026-02-14T12:00Z")))
            .await;
        for _ in 0..2 {
            let job = send_invoices(&service.db, seconds("2026-05-01T02:00Z"));
            with_manager(LockManager::in_memory(), job).await.unwrap();
        }
        assert_eq!(INVOICES.take(), ["2026-03-01T03:00:00Z", "2026-04-01T02:00:00Z", "2026-05-01T02:00:00Z"]);
    }
}

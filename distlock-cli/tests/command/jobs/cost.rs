//! Other completion records cost a listing of the jobs no command and no row.

use distlock_core::LockManager;
use serde_json::Value;
use test_support::{PostgresServer, RedisServer};

use super::service::Service;
use crate::ui::Ui;

#[tokio::test]
async fn redis_gets_no_command_for_another_record() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    let reads_of_a_listing = async || {
        server.command::<()>(&["CONFIG", "RESETSTAT"]).await;
        assert_eq!(service.jobs("").await.len(), 1);
        server.calls(&["get", "getrange", "pttl"]).await
    };
    let alone = reads_of_a_listing().await;
    // With a hash tag, a record's name has no suffix for its slot.
    let add = "for i = 1, 5000 do redis.call('SET', 'lock:{payment}:' .. i .. '\\31d', 'x') end";
    server.command::<()>(&["EVAL", add, "0"]).await;
    assert_eq!(service.succeeds(&["ls", "--done", "{payment}:5000"]).await.lines().count(), 2);
    assert_eq!(reads_of_a_listing().await, alone);
}

#[tokio::test]
async fn postgres_sends_no_row_for_another_record_and_misses_no_page() {
    let server = PostgresServer::start();
    let service = Service::with_missed_run(&server.url(), "nightly").await;
    // Every hundredth key could be a job's.
    let add = "INSERT INTO distlock.completions
        SELECT now() + interval '1 hour', gen_random_uuid(), sha256(key), key, 'x', ''
        FROM generate_series(1, 5000) AS n,
            convert_to('lock:user:' || n || CASE WHEN n % 100 = 0 THEN ':schedule' ELSE '' END, 'UTF8') AS key";
    server.execute(add).await;
    let locks = LockManager::connect(server.url()).await.unwrap();
    let (mut rows, mut count) = (locks.list_schedule_keys("user:"), 0);
    while let Some(row) = rows.next().await {
        assert!(row.unwrap().key.ends_with("00:schedule"));
        count += 1;
    }
    assert_eq!(count, 50);
    assert_eq!(service.jobs("").await.len(), 1);
}

#[tokio::test]
async fn an_open_page_follows_a_job_without_scanning_again() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    let page = Ui::start(&service.url, &[]).await;
    let is = |state: &'static str| move |view: &Value| view["rows"][0]["state"] == state;
    page.view_at("view?show=jobs", is("late")).await;
    server.command::<()>(&["CONFIG", "RESETSTAT"]).await;
    let mut instance = service.start();
    page.view_at("view?show=jobs", is("running")).await;
    instance.finish_run().await;
    page.view_at("view?show=jobs&filter=night", is("idle")).await;
    assert_eq!(server.calls(&["scan"]).await, 0);
}

//! A provider that fails, for all customers or for some.
//!
//! The quick tests skip the pauses of the run by moving the timestamps in the database.

use std::{
    future::ready,
    time::{Duration, Instant},
};

use reqwest::StatusCode;
use sqlx::{query, query_scalar};
use test_support::eventually;
use tokio::time::sleep;

use crate::{
    provider::Outage,
    service::{BASIC, Change, EVENTUALLY, Instance, PRO, Service, upgrade},
};

/// With this latency, a healthy provider gets six calls a second from the run.
const LATENCY: Duration = Duration::from_millis(300);

/// Subscribes the customers from 1, and starts the run during an outage.
async fn start_run<const N: usize>(service: &Service, customers: i64, outage: Outage) -> [Instance; N] {
    service.subscribe(1..=customers, BASIC).await;
    service.provider.log().outage = Some(outage);
    let mut instances = Vec::new();
    for _ in 0..N {
        instances.push(service.start().await);
    }
    instances.try_into().ok().unwrap()
}

async fn count(service: &Service, status: &str) -> usize {
    service.customers_with(status).await.len()
}

/// Lets `duration` pass by skipping each pause of the run, and asserts that at most `limit` charges are pending.
async fn fast_forward(service: &Service, duration: Duration, limit: usize) {
    let pause_left = async || -> f64 {
        let select = "SELECT coalesce(extract(epoch FROM max(until) - now()), 0)::float8 FROM pauses";
        query_scalar(select).fetch_one(&service.db).await.unwrap()
    };
    let mut left = duration.as_secs_f64();
    while left > 0.0 {
        eventually(EVENTUALLY, async || pause_left().await > 0.0 || count(service, "pending").await > limit)
            .await;
        let pending = count(service, "pending").await;
        assert!(pending <= limit, "{pending} charges are pending, {left} s before the end of the outage");
        let seconds = pause_left().await.clamp(0.0, left);
        let skip = "
            WITH older AS (UPDATE charges SET created = created - $1 * interval '1 second')
            UPDATE pauses SET until = until - $1 * interval '1 second'";
        query(skip).bind(seconds).execute(&service.db).await.unwrap();
        left -= seconds;
    }
}

/// A slow host only lowers the rate, so this cannot fail by chance.
fn assert_at_most_half_the_healthy_rate(service: &Service, start: Instant) {
    let (calls, seconds) = (service.provider.log().rejections, start.elapsed().as_secs() + 1);
    assert!(calls as u64 <= 3 * seconds, "{calls} failed calls in {seconds} s");
}

#[tokio::test]
async fn three_minutes_of_errors_leave_few_charges_pending() {
    let (_redis, service) = Service::on_redis().await;
    let start = Instant::now();
    // Each instance has its own loop, so a backoff in memory would not pass.
    let _instances: [_; 4] = start_run(&service, 400, Outage::Status(StatusCode::TOO_MANY_REQUESTS)).await;
    fast_forward(&service, Duration::from_mins(3), 15).await;
    assert_at_most_half_the_healthy_rate(&service, start);

    service.provider.log().outage = None;
    service.audit((1..=400).map(|customer| (customer, BASIC))).await;
}

#[tokio::test]
async fn a_day_of_errors_blocks_few_customers_and_the_logged_remedy_frees_them() {
    let service = Service::on_postgres().await;
    let instances: [_; 2] = start_run(&service, 200, Outage::Status(StatusCode::UNAUTHORIZED)).await;
    fast_forward(&service, Duration::from_hours(24), 20).await;
    let blocked = service.customers_with("pending").await;
    let cancel = |customer| Change { customer, key: "cancel", plan: "free" };
    let leaver = (1..=200).find(|customer| !blocked.contains(customer)).unwrap();
    assert_eq!(service.change(&instances[0], &cancel(leaver)).await, 0);

    // The run resumes without an operator, but does not resend the charges whose keys may have expired.
    service.provider.log().outage = None;
    eventually(EVENTUALLY, async || count(&service, "paid").await >= 180).await;
    let oldest = "SELECT customer FROM charges ORDER BY created LIMIT 1";
    let oldest: i64 = service.postgres.value(oldest).await;
    assert_eq!(service.try_change(instances[0].port, &cancel(oldest)).await.unwrap().0, 503);

    let remedy = "Otherwise, set its `created` to now()";
    assert!(instances[0].output().contains(remedy));
    service.postgres.execute("UPDATE charges SET created = now() WHERE status = 'pending'").await;
    assert_eq!(service.change(&instances[0], &cancel(oldest)).await, 0);
    service.audit((1..=200).filter(|customer| *customer != leaver).map(|customer| (customer, BASIC))).await;
}

#[tokio::test]
async fn the_logged_remedy_books_an_expired_charge_that_was_paid() {
    let (_redis, service) = Service::on_redis().await;
    service.provider.log().failing.insert(1);
    let instance = service.start().await;
    assert_eq!(service.try_change(instance.port, &upgrade(1)).await.unwrap().0, 503);
    service.postgres.execute("UPDATE charges SET created = now() - interval '1 day'").await;

    let remedy = "If it was paid, set its `status` to 'paid', and copy its `price` to the subscription";
    eventually(EVENTUALLY, || ready(instance.output().contains(remedy))).await;
    let book = "
        UPDATE subscriptions SET price = (SELECT price FROM charges WHERE status = 'pending');
        UPDATE charges SET status = 'paid' WHERE status = 'pending'";
    service.postgres.execute(book).await;
    assert_eq!(service.change(&instance, &upgrade(1)).await, PRO);
    service.audit([(1, PRO)]).await;
    assert_eq!(service.price_of(1).await, PRO);
}

/// A free renewal succeeds without the provider, so it must not count as a recovery.
#[tokio::test]
async fn free_plans_do_not_hide_an_outage() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe(101..=500, 0).await;
    let _instances: [_; 2] = start_run(&service, 100, Outage::Status(StatusCode::BAD_GATEWAY)).await;
    fast_forward(&service, Duration::from_mins(1), 10).await;
    service.provider.log().outage = None;
    service.audit((1..=100).map(|customer| (customer, BASIC))).await;
}

#[tokio::test]
async fn five_seconds_of_saved_errors_leave_few_charges_pending() {
    let (_redis, service) = Service::on_redis().await;
    let start = Instant::now();
    let _instances: [_; 2] = start_run(&service, 160, Outage::SavedErrors).await;
    service.wait_for_provider(|log| log.rejections > 0).await;
    sleep(Duration::from_secs(5)).await;
    service.provider.log().outage = None;

    let saved = service.provider.log().saved_errors.len();
    assert!(saved <= 10, "{saved} charges stay pending");
    eventually(EVENTUALLY, async || count(&service, "paid").await == 160 - saved).await;
    assert_at_most_half_the_healthy_rate(&service, start);
    service.provider.log().saved_errors.clear();
    service.audit((1..=160).map(|customer| (customer, BASIC))).await;
}

/// Each pending charge keeps getting its saved error, so none of them can end the pause.
#[tokio::test]
async fn the_logged_remedy_ends_a_pause_that_saved_errors_keep_up() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe([1], BASIC).await;
    service.provider.log().outage = Some(Outage::SavedErrors);
    let instance = service.start().await;
    let has_pause = "SELECT EXISTS (SELECT FROM pauses)";
    eventually(EVENTUALLY, async || service.postgres.value::<bool>(has_pause).await).await;
    service.postgres.execute("UPDATE pauses SET until = until + interval '18 hours'").await;
    service.provider.log().outage = None;
    service.subscribe(2..=5, BASIC).await;

    eventually(EVENTUALLY, || ready(instance.output().contains("renewals are paused"))).await;
    assert_eq!(count(&service, "paid").await, 0);
    let output = instance.output();
    let remedy = output.split_once("to resume, run `").and_then(|(_, rest)| rest.split('`').next());
    service.postgres.execute(remedy.expect("a remedy")).await;
    eventually(EVENTUALLY, async || service.customers_with("paid").await == [2, 3, 4, 5]).await;
}

#[tokio::test]
async fn a_redirect_to_a_maintenance_page_is_no_payment() {
    let (_redis, service) = Service::on_redis().await;
    let [instance] = start_run(&service, 2, Outage::Maintenance).await;
    service.wait_for_provider(|log| log.rejections >= 2).await;
    assert_eq!(service.try_change(instance.port, &upgrade(1000)).await.unwrap().0, 503);
    assert_eq!(count(&service, "paid").await, 0);
    service.provider.log().outage = None;
    service.audit([(1, BASIC), (2, BASIC), (1000, PRO)]).await;
}

#[tokio::test]
async fn customers_who_always_fail_do_not_stop_the_run() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe(1..=80, BASIC).await;
    // In the table's order, these would look like an outage. Half of them are still blocked from an earlier month.
    service.provider.log().rejected.extend(1..=24);
    let earlier = "INSERT INTO charges SELECT n, n, '2020-01', 1000, 1000 FROM generate_series(1, 12) n";
    service.postgres.execute(earlier).await;
    let _instances = [service.start().await, service.start().await];
    eventually(EVENTUALLY, async || service.customers_with("paid").await == (25..=80).collect::<Vec<_>>())
        .await;

    service.provider.log().rejected.clear();
    service.audit((1..=80).map(|customer| (customer, if customer <= 12 { 2 * BASIC } else { BASIC }))).await;
}

#[tokio::test]
async fn a_dispute_does_not_wait_for_failing_charges_and_is_not_undone_by_one() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe([1], BASIC).await;
    let instance = service.start().await;
    service.wait_for_the_jobs().await;
    let renewal = service.provider.log().requests[0].key.clone();
    service.provider.log().rejected.extend((1001..=1400).chain([1]));
    let others = "INSERT INTO charges SELECT n, n, '2020-01', 1000, 1000 FROM generate_series(1001, 1400) n";
    service.postgres.execute(others).await;
    service.wait_for_provider(|log| log.rejections > 0).await;
    assert_eq!(service.try_change(instance.port, &upgrade(1)).await.unwrap().0, 503);

    assert_eq!(service.dispute(&instance, "secret", "opened", &renewal).await, 200);
    let before = service.provider.log().rejections;
    let calls = || service.provider.log().rejections - before;
    // Even if each of these calls timed out, they would take less than two minutes.
    eventually(EVENTUALLY, async || service.price_of(1).await == 0 || calls() > 30).await;
    assert_eq!(service.price_of(1).await, 0, "after {} calls", calls());

    service.postgres.execute("DELETE FROM charges WHERE customer > 1000").await;
    service.provider.log().rejected.remove(&1);
    service.audit([(1, PRO)]).await;
    assert_eq!(service.price_of(1).await, 0);
}

#[tokio::test]
#[ignore = "long"]
async fn long_outage_at_stock_timers() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe(1..=400, BASIC).await;
    service.provider.log().latency = LATENCY;
    let mut instances = Vec::new();
    for _ in 0..8 {
        instances.push(service.start().await);
    }
    let before = service.provider.log().requests.len();
    sleep(Duration::from_secs(10)).await;
    let healthy = service.provider.log().requests.len() - before;

    service.provider.log().outage = Some(Outage::Status(StatusCode::INTERNAL_SERVER_ERROR));
    sleep(Duration::from_mins(3)).await;
    let (pending, failed) = (count(&service, "pending").await, service.provider.log().rejections);
    let (recovery, before) = (Instant::now(), service.provider.log().renewals());
    service.provider.log().outage = None;
    service.wait_for_provider(|log| log.renewals() > before + pending).await;
    println!(
        "three minutes of errors: {pending} of 400 charges pending, {failed} calls (healthy: {healthy} in 10 s), \
         run resumed after {:.1} s",
        recovery.elapsed().as_secs_f64()
    );
    assert!(pending <= 15 && failed / 18 < healthy);
    service.audit((1..=400).map(|customer| (customer, BASIC))).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_rate_limit_at_stock_timers() {
    let (_redis, service) = Service::on_redis().await;
    service.provider.log().latency = LATENCY;
    let [instance, _other] = start_run(&service, 400, Outage::RateLimit(4)).await;
    let mut failed = 0;
    for customer in 1000..1030 {
        sleep(Duration::from_secs(1)).await;
        failed += usize::from(service.try_change(instance.port, &upgrade(customer)).await.unwrap().0 != 200);
    }
    let pending = count(&service, "pending").await;
    println!("limit of four calls a second: {failed} of 30 sign-ups need a retry, {pending} charges pending");
    assert!(failed < 15);
    service.provider.log().outage = None;
    let renewed = (1..=400).map(|customer| (customer, BASIC));
    service.audit(renewed.chain((1000..1030).map(|customer| (customer, PRO)))).await;
}

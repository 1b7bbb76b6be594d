//! Instances that start on a database which is in use, and rows that arrive later.

use sqlx::query;

use crate::service::{BASIC, PRO, Service, upgrade};

async fn starts_during_maintenance(service: &Service) {
    // These are the table locks of a `VACUUM` and of a backfill.
    let mut maintenance = service.db.begin().await.unwrap();
    for lock in [
        "LOCK subscriptions, charges, disputes IN SHARE UPDATE EXCLUSIVE MODE",
        "LOCK subscriptions, charges, disputes IN ROW EXCLUSIVE MODE",
    ] {
        query(lock).execute(&mut *maintenance).await.unwrap();
    }
    let instance = tokio::select! {
        instance = service.start() => instance,
        () = service.wait_for_a_blocked_statement() => panic!("the instance queues for a table lock"),
    };
    assert_eq!(service.change(&instance, &upgrade(1000)).await, PRO);
    service.wait_for_the_jobs().await;
}

#[tokio::test]
async fn an_instance_starts_during_a_vacuum_or_a_backfill() {
    let (_redis, service) = Service::on_redis().await;
    starts_during_maintenance(&service).await;
    service.audit([(1000, PRO)]).await;
}

#[tokio::test]
async fn a_database_of_an_earlier_release_keeps_working() {
    let (_redis, service) = Service::on_redis().await;
    service.postgres.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public").await;
    service.postgres.execute(include_str!("previous_schema.sql")).await;
    service.subscribe(1..=3, BASIC).await;
    // That release has left customer 1's renewal pending, and customer 2's was declined.
    let renewals = "
        INSERT INTO charges SELECT 'renewal:' || month || ':' || customer, customer, month, 1000, 1000, status
        FROM to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM') month,
             (VALUES (1, 'pending'), (2, 'declined')) renewals (customer, status)";
    service.postgres.execute(renewals).await;
    starts_during_maintenance(&service).await;
    service.audit([(1, BASIC), (3, BASIC), (1000, PRO)]).await;
}

#[tokio::test]
async fn subscriptions_that_are_imported_after_the_run_are_renewed() {
    let (_redis, service) = Service::on_redis().await;
    service.subscribe([1], BASIC).await;
    let instance = service.start().await;
    service.wait_for_the_jobs().await;
    // A customer who signs up has paid for this month, and must not be charged again.
    assert_eq!(service.change(&instance, &upgrade(2)).await, PRO);
    service.subscribe(3..=4, BASIC).await;
    service.audit([(1, BASIC), (2, PRO), (3, BASIC), (4, BASIC)]).await;
}

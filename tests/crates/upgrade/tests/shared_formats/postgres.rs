//! An upgrade of the PostgreSQL schema, while a process of the previous release is running.

use crate::{Version, service::Service, setup::used_database};

/// With `create_schema=false`, the old process fails if it takes the upgraded schema for outdated or damaged.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_keeps_its_lock_commits_and_reconnects_across_the_upgrade() {
    let server = used_database();
    let old_url = format!("{}?create_schema=false", server.url());
    let mut old = Service::start(Version::Old, &old_url);
    old.send("a ticket").await;
    let line = old.next_line().await;
    let ticket = line.strip_prefix("a ticket ").expect(&line);
    old.next_grant().await;
    let transaction = server.client().await;
    transaction.batch_execute("BEGIN").await.unwrap();
    transaction.execute("SELECT distlock.check($1)", &[&ticket]).await.unwrap();

    let mut new = Service::start(Version::New, &server.url());
    new.returns("try-permits 1", "Busy").await;
    let managers = "pg_stat_activity WHERE application_name LIKE 'distlock%'";
    server.execute(&format!("SELECT pg_terminate_backend(pid) FROM {managers}")).await;
    transaction.execute("SELECT distlock.done($1)", &[&ticket]).await.unwrap();
    transaction.batch_execute("COMMIT").await.unwrap();
    old.succeed("a").await;

    let mut restarted = Service::start(Version::Old, &old_url);
    for service in [&mut old, &mut new, &mut restarted] {
        service.returns("once", "AlreadyDone").await;
    }
}

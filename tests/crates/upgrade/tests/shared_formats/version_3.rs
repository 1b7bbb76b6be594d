//! What only applies to a44b3ae0, which uses version 3 of the PostgreSQL schema.

use distlock::PostgresStore;
use test_support::{PostgresServer, VERSION_3};

use crate::{
    Version::{New, Old},
    postgres::{ROUTINES, assert_exclude_each_other, was_current},
    service::Service,
    setup::used_database,
};

/// Version 3 recognises `distlock.check` and `distlock.done` by words in their source.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_reconnects_after_the_upgrade_without_create_schema() {
    let server = used_database();
    let url = server.url() + "?create_schema=false";
    let mut running = Service::start(Old, &url);
    running.acquire("a fenced").await;
    running.succeed("a").await;

    assert!(!was_current(&server).await, "the old process does not install this version");
    let upgraded: String = server.value(ROUTINES).await;
    let disconnect = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
        WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    assert!(server.value::<i64>(disconnect).await > 0);
    let [mut restarted, mut new] = [Old, New].map(|version| Service::start(version, &url));
    assert_exclude_each_other(&mut running, &mut new).await;
    assert_exclude_each_other(&mut restarted, &mut new).await;
    assert!(upgraded == server.value::<String>(ROUTINES).await);
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_adds_its_routines_to_a_new_database_and_replaces_nothing() {
    let server = PostgresServer::start();
    server.execute(PostgresStore::SCHEMA).await;
    let [mut old, mut new] = [Old, New].map(|version| Service::start(version, &server.url()));
    assert_exclude_each_other(&mut old, &mut new).await;
    assert!(was_current(&server).await);
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_still_warns_if_it_records_work_whose_transaction_is_open() {
    for is_open in [true, false] {
        // Without `fsync`, there would be another warning.
        let server = PostgresServer::start_with(&["fsync=on"], &[]);
        server.execute(&format!("{VERSION_3}; {}", PostgresStore::SCHEMA)).await;
        let mut old = Service::with_arguments(Old, &[&server.url(), "--warnings"]);
        old.acquire("a once").await;
        let (transaction, ticket) = (server.client().await, old.ticket("a").await);
        assert!(ticket.contains('!'), "{ticket}");
        let end = if is_open { "" } else { "COMMIT" };
        transaction.batch_execute(&format!("BEGIN; SELECT distlock.check('{ticket}'); {end}")).await.unwrap();

        old.send("a succeed").await;
        if is_open {
            let warning = old.next_line().await;
            assert!(warning.contains("while its transaction is open"), "{warning}");
        }
        old.prints("a result of a").await;
    }
}

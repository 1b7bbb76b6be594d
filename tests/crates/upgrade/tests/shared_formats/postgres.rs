//! Processes with an earlier version of the schema keep working while this version upgrades it, and so do their tickets.
//!
//! The tests run the application's transactions themselves, with the tickets that the processes print.

use std::{error::Error, process::Stdio, time::Duration};

use distlock::{LockManager, PostgresStore, distributed_lock};
use test_support::{PostgresServer, eventually, in_time};
use tokio::process::Command;

use crate::{
    DIRECTIONS, TIMEOUT,
    Version::{New, Old},
    service::Service,
    setup::{released_program, setting, used_database},
};

pub(crate) const ROUTINES: &str =
    "SELECT string_agg(pg_get_functiondef(oid), '' ORDER BY proname) FROM pg_proc
    WHERE pronamespace = 'distlock'::regnamespace";

/// Returns whether the routines were what this version's script installs. Afterwards they are.
pub(crate) async fn was_current(server: &PostgresServer) -> bool {
    let before: String = server.value(ROUTINES).await;
    server.execute(PostgresStore::SCHEMA).await;
    before == server.value::<String>(ROUTINES).await
}

pub(crate) async fn assert_exclude_each_other(one: &mut Service, other: &mut Service) {
    let first = one.acquire("a fenced").await;
    other.returns("try-permits 1", "Busy").await;
    one.succeed("a").await;
    let second = other.acquire("a fenced").await;
    one.returns("try-permits 1", "Busy").await;
    other.succeed("a").await;
    assert!(second.token > first.token, "{second:?} after {first:?}");
}

/// Starts an old process on a database without its routines, and asserts that it cannot connect.
async fn assert_old_process_fails(server: &PostgresServer) {
    let (parameters, reason) = match setting("DISTLOCK_RELEASED").as_str() {
        "265176f0" => ("", "update distlock"),
        "c6f732a7" => ("", "is damaged"),
        // Otherwise, version 3 would add its routines.
        _ => ("?create_schema=false", "needs an upgrade"),
    };
    let mut command = Command::new(released_program("scripted"));
    command.arg(server.url() + parameters).stdin(Stdio::null());
    let output = in_time(TIMEOUT, command.output()).await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(reason), "{error}");
}

fn old_uses_version_1() -> bool {
    setting("DISTLOCK_RELEASED") == "265176f0"
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn old_processes_keep_working_and_can_restart_after_the_upgrade() {
    let server = PostgresServer::start();
    let mut old = Service::start(Old, &server.url());
    old.acquire("a fenced").await;
    old.succeed("a").await;
    let mut new = Service::start(New, &server.url());
    assert_exclude_each_other(&mut old, &mut new).await;
    let mut restarted = Service::start(Old, &server.url());
    assert_exclude_each_other(&mut restarted, &mut new).await;
    assert!(was_current(&server).await);
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_fails_on_a_new_database_and_changes_nothing() {
    let server = PostgresServer::start();
    let mut new = Service::start(New, &server.url());
    new.acquire("a fenced").await;
    new.succeed("a").await;
    let before: String = server.value(ROUTINES).await;
    assert_old_process_fails(&server).await;
    assert!(before == server.value::<String>(ROUTINES).await);
    new.acquire("a fenced").await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_fails_and_changes_nothing_after_its_routines_were_dropped() {
    let server = used_database();
    server.execute(PostgresStore::SCHEMA).await;
    let manual = include_str!("../../../../../UPGRADING.md");
    let (_, section) = manual.split_once("### Dropping the routines of old versions").expect("the section");
    let (_, block) = section.split_once("```sql").expect("its SQL");
    server.execute(block.split_once("```").expect("the end of the SQL").0).await;
    server.execute(PostgresStore::SCHEMA).await;
    assert_old_process_fails(&server).await;
    assert!(was_current(&server).await);
}

/// Both processes have found the database empty, so each is about to run its own script.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_schema_ends_up_current_if_both_versions_start_together() {
    for versions in DIRECTIONS {
        let server = PostgresServer::start();
        let url = format!("{}?connect_timeout=60", server.url());
        let installer = server.client().await;
        installer.batch_execute("SELECT pg_advisory_lock(1684824939, -1)").await.unwrap();
        let blocked = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        let mut first = Service::start(versions[0], &url);
        eventually(TIMEOUT, async || server.value::<i64>(blocked).await == 1).await;
        let mut second = Service::start(versions[1], &url);
        eventually(TIMEOUT, async || server.value::<i64>(blocked).await == 2).await;

        drop(installer);
        if matches!(versions[0], New) && old_uses_version_1() {
            second.exits_with_an_error().await;
            first.acquire("a fenced").await;
        } else {
            // If version 2 or 3 is second, its script only adds its own routines.
            assert_exclude_each_other(&mut first, &mut second).await;
        }
        assert!(was_current(&server).await, "{versions:?}");
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_upgrade_neither_waits_for_a_checked_transaction_nor_takes_its_key() {
    let server = PostgresServer::start();
    let mut old = Service::start(Old, &server.url());
    old.acquire("a fenced").await;
    let (transaction, ticket) = (server.client().await, old.ticket("a").await);
    transaction.batch_execute(&format!("BEGIN; SELECT distlock.check('{ticket}')")).await.unwrap();

    let mut new = Service::start(New, &server.url());
    new.returns("try-permits 1", "Busy").await;
    transaction.execute("SELECT distlock.check($1)", &[&ticket]).await.unwrap();
    old.succeed("a").await;
    new.returns("try-permits 1", "Busy").await;

    transaction.batch_execute("COMMIT").await.unwrap();
    assert_exclude_each_other(&mut new, &mut old).await;
    assert!(was_current(&server).await);
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_transaction_that_called_done_before_the_upgrade_decides_whether_the_work_is_repeated() {
    for commits in [true, false] {
        let server = PostgresServer::start();
        let mut old = Service::start(Old, &server.url());
        old.acquire("a replay 7").await;
        let (transaction, ticket) = (server.client().await, old.ticket("a").await);
        let done = format!(r#"BEGIN; SELECT distlock.done('{ticket}', '"committed"')"#);
        transaction.batch_execute(&done).await.unwrap();
        old.fail("a").await;

        let mut new = Service::start(New, &server.url());
        new.send("b replay 7").await;
        eventually(TIMEOUT, || server.value("SELECT EXISTS (SELECT FROM distlock.waiters)")).await;
        if commits {
            transaction.batch_execute("COMMIT").await.unwrap();
            new.prints("b committed").await;
        } else {
            transaction.batch_execute("ROLLBACK").await.unwrap();
            new.next_grant().await;
        }
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_ticket_passes_the_current_check_until_its_lock_is_released() {
    let server = used_database();
    server.execute(PostgresStore::SCHEMA).await;
    let (mut old, sql) = (Service::start(Old, &server.url()), server.client().await);
    for kind in ["fenced", "permits 3", "reader", "replay 7"] {
        old.acquire(&format!("a {kind}")).await;
        let ticket = old.ticket("a").await;
        sql.execute("SELECT distlock.check($1)", &[&ticket]).await.expect(kind);
        old.succeed("a").await;
        let error = sql.execute("SELECT distlock.check($1)", &[&ticket]).await.expect_err(kind);
        assert_eq!(error.code().unwrap().code(), "DL001", "{kind}");
    }
    assert!(was_current(&server).await);
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_result_that_the_current_done_stored_for_either_version_is_replayed_by_both() {
    for versions in DIRECTIONS {
        for succeeds in [true, false] {
            let server = used_database();
            server.execute(PostgresStore::SCHEMA).await;
            let [mut one, mut other] = versions.map(|version| Service::start(version, &server.url()));
            one.acquire("a replay 7").await;
            let ticket = one.ticket("a").await;
            server.execute(&format!(r#"SELECT distlock.done('{ticket}', '"result of a"')"#)).await;
            if succeeds {
                one.succeed("a").await;
            } else {
                one.fail("a").await;
            }
            for service in [&mut other, &mut one] {
                service.returns("replay 7", "result of a").await;
                service.returns("replay 8", "KeyReused").await;
            }
        }
    }
}

/// The `replay` call of the `scripted` program, after its author has moved to `commit_done`.
#[distributed_lock(key = "k", locks = locks, once = Duration::from_secs(1000), replay = "{amount}", guard = lock)]
async fn pay(locks: &LockManager, server: &PostgresServer, amount: usize) -> Result<String, Box<dyn Error>> {
    let mut client = server.client().await;
    let transaction = client.transaction().await?;
    Ok(lock.commit_done(transaction, format!("paid {amount}")).await?)
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_old_process_replays_the_result_of_commit_done() {
    let server = used_database();
    let locks = LockManager::connect(&server.url()).await.unwrap();
    pay(&locks, &server, 7).await.unwrap();
    let mut old = Service::start(Old, &server.url());
    old.returns("replay 7", "paid 7").await;
    old.returns("replay 8", "KeyReused").await;
}

/// An old process refuses to connect unless its role may execute every routine, including those that it never calls.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn old_processes_still_connect_after_an_upgrade_where_new_routines_are_not_public() {
    let server = PostgresServer::start_with(&[], &[("pg_hba.conf", "host all all 127.0.0.1/32 trust")]);
    server.execute("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC").await;
    let mut installer = Service::start(Old, &server.url());
    installer.acquire("a fenced").await;
    installer.succeed("a").await;
    let grants = "CREATE ROLE app LOGIN;
        GRANT USAGE ON SCHEMA distlock TO app;
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA distlock TO app;
        GRANT EXECUTE ON ALL ROUTINES IN SCHEMA distlock TO app";
    server.execute(grants).await;

    assert!(!was_current(&server).await, "the old process does not install this version");
    let url = format!("postgres://app@127.0.0.1:{}/postgres", server.port());
    let [mut old, mut new] = [Old, New].map(|version| Service::start(version, &url));
    assert_exclude_each_other(&mut old, &mut new).await;
    old.acquire("b once").await;
    server.execute(&format!("SET ROLE app; SELECT distlock.done('{}')", old.ticket("b").await)).await;
}

//! A database that never had the earlier versions of the schema, or has dropped them. `tests/crates/upgrade` also runs
//! the programs of those versions.

use distlock::PostgresStore;
use test_support::{PostgresServer, VERSION_1, VERSION_2, VERSION_3};

use super::{
    assert_mentions, assert_works, connect,
    upgrades::{definitions, of_routines, server_with},
    url_as,
};

/// Acquires a lock as a process of version 1 does.
const CALL_VERSION_1: &str = "CALL distlock.run_1(
    '{acquire}', '{lock:old}', '{018f3a52-0000-8000-8000-00000000000a old:1}', '{600000}', '{1}', '{NULL}', '{NULL}',
    NULL, NULL, NULL
)";

async fn error_of(server: &PostgresServer, statements: &str) -> String {
    let error = server.client().await.batch_execute(statements).await.unwrap_err();
    error.as_db_error().unwrap().to_string()
}

async fn assert_has_only_the_stub(server: &PostgresServer) {
    let mut earlier = of_routines(server, "proname").await;
    earlier.retain(|name| ["_1", "_2", "_3"].iter().any(|suffix| name.ends_with(suffix)));
    assert_eq!(earlier, ["run_1"]);
    assert_mentions(&error_of(server, CALL_VERSION_1).await, "update distlock");
}

#[tokio::test]
async fn a_new_database_only_gets_a_stub_of_version_1() {
    assert_has_only_the_stub(&server_with(PostgresStore::SCHEMA).await).await;
}

#[tokio::test]
async fn an_upgrade_keeps_the_routines_of_earlier_versions() {
    let earlier = "CASE WHEN proname ~ '_[123]$' THEN pg_get_functiondef(oid) ELSE '' END";
    for script in [VERSION_1, VERSION_2, &format!("{VERSION_2}; {VERSION_3}")] {
        let server = server_with(script).await;
        let before = of_routines(&server, earlier).await;
        connect(&server.url()).await;
        assert_eq!(of_routines(&server, earlier).await, before);
        server.execute(CALL_VERSION_1).await;
    }
}

/// Otherwise, a process of version 2 would fail with "needs an upgrade" unless its role owns the schema.
#[tokio::test]
async fn version_2_takes_the_current_done_for_its_own() {
    let server = server_with(PostgresStore::SCHEMA).await;
    let is_current = "SELECT prosrc ~ 'advisory' FROM pg_proc WHERE oid = 'distlock.done'::regproc";
    assert!(server.value::<bool>(is_current).await);
}

/// Otherwise, a process of version 3 would fail with "needs an upgrade" whenever it connects.
#[tokio::test]
async fn version_3_takes_the_current_check_and_done_for_its_own() {
    let server = server_with(VERSION_3).await;
    connect(&server.url()).await;
    let is_current = "SELECT count(*) = 3 FROM pg_proc WHERE pronamespace = 'distlock'::regnamespace AND (
        proname = 'run_3'
        OR (proname = 'check' AND prosrc ~ 'pg_advisory_xact_lock_shared')
        OR (proname = 'done' AND prosrc ~ 'advisory')
    )";
    assert!(server.value::<bool>(is_current).await);
}

#[tokio::test]
async fn a_late_migration_with_version_1_replaces_the_stub_and_the_next_connect_keeps_that_version() {
    let server = server_with(PostgresStore::SCHEMA).await;
    let public = "CASE WHEN proname IN ('check', 'done') THEN prosrc ELSE '' END";
    let current = of_routines(&server, public).await;
    server.execute(VERSION_1).await;
    // These scripts do not repair the public interface, because they find a later version.
    server.execute(VERSION_2).await;
    server.execute(VERSION_3).await;
    connect(&server.url()).await;
    assert_eq!(of_routines(&server, public).await, current);
    server.execute(CALL_VERSION_1).await;
}

#[tokio::test]
async fn a_late_migration_with_version_2_or_3_replaces_nothing_and_locks_no_role_out() {
    let only_app = "REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA distlock FROM PUBLIC;
        GRANT EXECUTE ON ALL ROUTINES IN SCHEMA distlock TO app";
    let view = "SELECT pg_get_viewdef('distlock.holders')";
    for script in [VERSION_2, VERSION_3] {
        let server = server_with(PostgresStore::SCHEMA).await;
        server.execute(only_app).await;
        let (routines, current_view) = (definitions(&server).await, server.value::<String>(view).await);

        server.execute(script).await;
        let after = definitions(&server).await;
        assert!(routines.iter().all(|routine| after.contains(routine)));
        assert_eq!(server.value::<String>(view).await, current_view);
        connect(&url_as(&server, "app", "postgres")).await;
    }
}

#[tokio::test]
async fn the_next_connect_replaces_the_check_of_version_2() {
    let server = server_with(VERSION_2).await;
    let old_check: String = server.value("SELECT pg_get_functiondef('distlock.check'::regproc)").await;
    connect(&server.url()).await;
    let current = definitions(&server).await;
    server.execute(&old_check).await;
    connect(&server.url()).await;
    assert_eq!(definitions(&server).await, current);
}

#[tokio::test]
async fn a_restored_stub_gets_the_grants_of_the_other_routines() {
    let server = server_with(PostgresStore::SCHEMA).await;
    let setup = "REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA distlock FROM PUBLIC;
        GRANT EXECUTE ON ALL ROUTINES IN SCHEMA distlock TO app; DROP PROCEDURE distlock.run_1";
    server.execute(&format!("{setup}; {}", PostgresStore::SCHEMA)).await;
    assert_eq!(of_routines(&server, "has_function_privilege('public', oid, 'EXECUTE')").await, ["false"]);
    connect(&url_as(&server, "app", "postgres")).await;
}

/// Returns the manual's SQL that drops the earlier versions.
fn drop_old_versions() -> &'static str {
    let manual = include_str!("../../../UPGRADING.md");
    let (_, section) = manual.split_once("### Dropping the routines of old versions").expect("the section");
    let (_, block) = section.split_once("```sql").expect("its SQL");
    block.split_once("```").expect("the end of the SQL").0
}

#[tokio::test]
async fn the_manuals_steps_drop_the_earlier_versions_and_keep_the_stub_and_the_locks() {
    for script in [VERSION_1, VERSION_2, VERSION_3, PostgresStore::SCHEMA] {
        let server = server_with(script).await;
        connect(&server.url()).await;
        let url = url_as(&server, "app", "postgres");
        let locks = connect(&url).await;
        let lock = locks.lock("report").acquire().await.unwrap();

        server.execute(&format!("SET ROLE owner; {}", drop_old_versions())).await;
        assert_works(&locks).await;
        connect(&url).await;
        server.execute(&format!("SET ROLE owner; {}", PostgresStore::SCHEMA)).await;
        assert_has_only_the_stub(&server).await;
        assert_eq!(server.value::<String>("SELECT key FROM distlock.holders").await, "lock:report");
        connect(&url).await;
        lock.release().await.unwrap();
    }
}

#[tokio::test]
async fn the_manuals_steps_drop_nothing_before_the_upgrade_or_while_the_view_needs_an_old_version() {
    for script in [VERSION_2, VERSION_3] {
        let server = server_with(script).await;
        assert_mentions(&error_of(&server, drop_old_versions()).await, "run_4");

        // The upgrade keeps the old view, because this transaction has read it.
        let report = server.client().await;
        report.batch_execute("BEGIN; SELECT * FROM distlock.holders").await.unwrap();
        connect(&server.url()).await;
        report.batch_execute("COMMIT").await.unwrap();
        let before = definitions(&server).await;
        assert_mentions(&error_of(&server, drop_old_versions()).await, "view distlock.holders depends on");
        assert_eq!(definitions(&server).await, before);

        server.execute(&format!("{}; {}", PostgresStore::SCHEMA, drop_old_versions())).await;
    }
}

#[tokio::test]
async fn the_manuals_steps_can_keep_version_3() {
    let server = server_with(&format!("{VERSION_2}; {VERSION_3}")).await;
    connect(&server.url()).await;
    let mut kept = definitions(&server).await;
    kept.retain(|routine| !routine.contains("_1 ") && !routine.contains("_2 "));
    server.execute(&drop_old_versions().replace("_[123]$", "_[12]$")).await;
    server.execute(PostgresStore::SCHEMA).await;
    let mut left = definitions(&server).await;
    left.retain(|routine| !routine.starts_with("run_1 "));
    assert_eq!(left, kept);
}

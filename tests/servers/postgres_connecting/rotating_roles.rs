//! Dynamic roles, as Vault has them: an expired role loses its privileges, but its sessions stay open.

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
    time::Instant,
};

use distlock::{LockManager, PostgresLogin, StoreErrorKind};
use test_support::{PgBouncer, PostgresServer, eventually};

use super::{SOON, assert_mentions, assert_works, kind, patient, trusting_server};

struct Vault {
    role: &'static str,
    logins: usize,
}

async fn server_with_roles() -> PostgresServer {
    let server = trusting_server(&[]);
    let roles = "CREATE ROLE app; ALTER DATABASE postgres OWNER TO app;
        CREATE ROLE v1 LOGIN IN ROLE app; CREATE ROLE v2 LOGIN IN ROLE app";
    server.execute(roles).await;
    server
}

async fn connect_as_v1(url: &str) -> (LockManager, Arc<Mutex<Vault>>) {
    let vault = Arc::new(Mutex::new(Vault { role: "v1", logins: 0 }));
    let shared = Arc::clone(&vault);
    let builder = patient(url).password_callback(move || {
        let mut vault = shared.lock().unwrap();
        vault.logins += 1;
        ready(Ok::<_, Infallible>(PostgresLogin::new("unused").username(vault.role)))
    });
    (builder.connect().await.unwrap(), vault)
}

/// Revokes the first role before an acquire, and the second before a renewal. The third can still read afterwards,
/// and the fourth can still write.
async fn assert_survives_rotations(server: &PostgresServer, url: &str) {
    let (locks, vault) = connect_as_v1(url).await;
    let held = locks.lock("held").acquire().await.unwrap();

    vault.lock().unwrap().role = "v2";
    server.execute("DROP ROLE v1").await;
    assert_works(&locks).await;
    held.renew().await.unwrap();

    vault.lock().unwrap().role = "v3";
    server.execute("CREATE ROLE v3 LOGIN IN ROLE app; REVOKE app FROM v2").await;
    held.renew().await.unwrap();

    vault.lock().unwrap().role = "v4";
    // PostgreSQL 13 does not have this role.
    let reads = if server.value("SELECT to_regrole('pg_read_all_data') IS NOT NULL").await {
        "GRANT pg_read_all_data TO v3"
    } else {
        "GRANT USAGE ON SCHEMA distlock TO v3; GRANT SELECT ON ALL TABLES IN SCHEMA distlock TO v3"
    };
    server.execute(&format!("CREATE ROLE v4 LOGIN IN ROLE app; {reads}; REVOKE app FROM v3")).await;
    held.renew().await.unwrap();

    vault.lock().unwrap().role = "v5";
    let writes = if server.value("SELECT to_regrole('pg_write_all_data') IS NOT NULL").await {
        "GRANT pg_write_all_data TO v4"
    } else {
        "GRANT USAGE ON SCHEMA distlock TO v4; GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA distlock TO v4"
    };
    server.execute(&format!("CREATE ROLE v5 LOGIN IN ROLE app; {writes}; REVOKE app FROM v4")).await;
    held.renew().await.unwrap();

    // The fifth keeps its access to the tables, but only `app` may execute the routines.
    vault.lock().unwrap().role = "v6";
    let tables = "GRANT USAGE ON SCHEMA distlock TO v5; GRANT ALL ON ALL TABLES IN SCHEMA distlock TO v5;
        REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA distlock FROM PUBLIC";
    server.execute(&format!("CREATE ROLE v6 LOGIN IN ROLE app; {tables}; REVOKE app FROM v5")).await;
    held.renew().await.unwrap();
    held.release().await.unwrap();
    assert_eq!(vault.lock().unwrap().logins, 6);
}

#[tokio::test]
async fn a_dropped_or_revoked_role_costs_no_call_and_no_lease() {
    let server = server_with_roles().await;
    assert_survives_rotations(&server, &server.url()).await;
}

/// The usual pool logs in as one fixed role. This one has server connections for each client's role.
fn pooler_for_roles(server: &PostgresServer) -> (PgBouncer, String) {
    let users = server.socket_directory().join("users.txt");
    std::fs::write(&users, [1, 2, 3, 4, 5, 6].map(|number| format!("\"v{number}\" \"\"\n")).concat())
        .unwrap();
    let settings = format!(
        "auth_type = trust\nauth_file = {}\n[databases]\nroles = host=127.0.0.1 port={} dbname=postgres",
        users.display(),
        server.port()
    );
    let pooler = PgBouncer::start_with(server, 2, &settings);
    let url = format!("postgres://v1@127.0.0.1:{}/roles", pooler.port());
    (pooler, url)
}

#[tokio::test]
async fn a_dropped_or_revoked_role_costs_no_call_and_no_lease_through_pgbouncer() {
    let server = server_with_roles().await;
    let (_pooler, url) = pooler_for_roles(&server);
    assert_survives_rotations(&server, &url).await;
}

/// Runs `denial`, which makes fenced calls fail with `cause`, under a direct and a pooled manager.
async fn assert_only_fenced_calls_fail(denial: &str, cause: &str) {
    let server = server_with_roles().await;
    let (_pooler, pooled) = pooler_for_roles(&server);
    let managers = [connect_as_v1(&server.url()).await, connect_as_v1(&pooled).await];
    server.execute(denial).await;
    for (locks, vault) in managers {
        let held = locks.lock("held").acquire().await.unwrap();
        let error = locks.lock("fenced").fenced().acquire().await.unwrap_err();
        assert_mentions(&error, cause);
        assert_eq!(kind(&error), StoreErrorKind::Refused);
        locks.lock("plain").run(async {}).await.unwrap();
        held.renew().await.unwrap();
        held.release().await.unwrap();
        assert_eq!(vault.lock().unwrap().logins, 1);
    }
}

#[tokio::test]
async fn one_missing_grant_fails_no_later_call_that_works_without_it() {
    let denial = "REVOKE INSERT ON distlock.fences FROM app";
    assert_only_fenced_calls_fail(denial, "permission denied for table fences").await;
}

#[tokio::test]
async fn a_denying_trigger_fails_no_later_call_that_it_allows() {
    let denial = "CREATE FUNCTION deny() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE insufficient_privilege USING MESSAGE = 'frozen for an audit'; END $$;
        CREATE TRIGGER deny BEFORE INSERT ON distlock.fences FOR EACH ROW EXECUTE FUNCTION deny()";
    assert_only_fenced_calls_fail(denial, "frozen for an audit").await;
}

#[tokio::test]
async fn row_level_security_is_named_and_not_retried() {
    let denial = "ALTER TABLE distlock.fences ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    assert_only_fenced_calls_fail(denial, "row-level security").await;
}

#[tokio::test]
async fn a_grant_that_is_really_missing_is_named_and_logins_back_off() {
    let server = server_with_roles().await;
    let (locks, vault) = connect_as_v1(&server.url()).await;
    let held = locks.lock("held").acquire().await.unwrap();
    server.execute("REVOKE app FROM v1").await;

    let began = Instant::now();
    while vault.lock().unwrap().logins < 12 {
        let error = locks.lock("next").acquire().await.unwrap_err();
        assert_mentions(&error, "GRANT USAGE ON SCHEMA distlock TO v1");
        assert_eq!(kind(&error), StoreErrorKind::Refused);
    }
    // The delays double up to a second, and jitter at most halves them. A busy host can only add to that.
    assert!(began.elapsed().as_secs() >= 2);

    server.execute("GRANT app TO v1").await;
    eventually(SOON, async || held.renew().await.is_ok()).await;
}

#[tokio::test]
async fn a_role_that_may_not_notify_keeps_its_login() {
    let server = server_with_roles().await;
    server.execute("REVOKE EXECUTE ON FUNCTION pg_notify FROM PUBLIC").await;
    let ((locks, vault), (other, _)) =
        (connect_as_v1(&server.url()).await, connect_as_v1(&server.url()).await);
    let held = locks.lock("k").acquire().await.unwrap();
    let waiter = tokio::spawn(other.lock("k").wait(SOON).run(async {}));
    eventually(SOON, || server.value("SELECT EXISTS (SELECT FROM distlock.waiters)")).await;
    held.release().await.unwrap();
    waiter.await.unwrap().unwrap();
    assert_works(&locks).await;
    assert_eq!(vault.lock().unwrap().logins, 1);
}

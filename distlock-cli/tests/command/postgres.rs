//! The subcommands on PostgreSQL.

use std::process::Stdio;

use distlock_core::PostgresStore;
use reqwest::StatusCode;
use serde_json::Value;
use test_support::{PgBouncer, PostgresServer, VERSION_1, VERSION_2, VERSION_3, VERSION_4, eventually};

use crate::{
    SOON,
    doctor::{check, report},
    process::{Outcome, Running, distlock, distlock_at, outcome, refusing_port},
    terminal::Screen,
    ui::Ui,
};

const GRANTS: &str = "GRANT USAGE ON SCHEMA distlock TO app;
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA distlock TO app";

const HAS_SCHEMA: &str = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'distlock')";

/// Runs a command line whose arguments have no spaces.
pub(crate) async fn call(url: &str, line: &str) -> Outcome {
    outcome(&mut distlock_at(url, &line.split(' ').collect::<Vec<_>>())).await
}

#[tokio::test]
async fn a_run_that_gives_up_or_is_stopped_leaves_no_backend_waiting_for_the_standby() {
    const IS_WAITING: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')";
    // Creating the schema does not wait for the standby.
    let server = PostgresServer::start_with(&["synchronous_standby_names=gone"], &[]);
    let timed_out = call(&format!("{}?response_timeout=2s", server.url()), "run first -- true").await;
    assert_eq!(timed_out.status, 69, "{}", timed_out.stderr);
    eventually(SOON, || async { !server.value::<bool>(IS_WAITING).await }).await;

    let url = format!("{}?response_timeout=10m", server.url());
    let mut stopped =
        Running::start_without_waiting(&mut distlock_at(&url, &["run", "second", "--", "true"]));
    eventually(SOON, || server.value(IS_WAITING)).await;
    stopped.signal("TERM").await;
    stopped.exited().await;
    eventually(SOON, || async { !server.value::<bool>(IS_WAITING).await }).await;
}

/// Holds `order:42` as `pod-7`, until [`release`] closes the command's input.
async fn hold(url: &str, ttl: &str) -> Running {
    let arguments = ["run", "order:42", "--ttl", ttl, "--", "sh", "-c", "echo ready; exec cat"];
    Running::start(distlock_at(&format!("{url}?owner=pod-7"), &arguments).stdin(Stdio::piped())).await
}

async fn release(mut holder: Running) {
    drop(holder.child.stdin.take());
    assert_eq!(holder.exited().await, (0, String::new()));
}

/// Returns a URL for the server's Unix socket, where no role needs a password.
fn socket_url(server: &PostgresServer, login: &str) -> String {
    format!(
        "postgres://{login}@/postgres?host={}&port={}",
        server.socket_directory().display(),
        server.port()
    )
}

#[tokio::test]
async fn schema_prints_the_script_without_a_url() {
    let Outcome { status, stdout, stderr } = outcome(&mut distlock(&["schema"])).await;
    assert_eq!((status, &*stdout, &*stderr), (0, PostgresStore::SCHEMA, ""));
}

#[tokio::test]
async fn psql_can_run_the_printed_schema_twice_on_an_empty_database_and_on_earlier_versions() {
    let script = outcome(&mut distlock(&["schema"])).await.stdout;
    let server = PostgresServer::start();
    server.execute("CREATE ROLE app LOGIN").await;
    // This role cannot install what the script has left out.
    let url = socket_url(&server, "app");
    for earlier_version in ["", VERSION_1, VERSION_2, VERSION_3, VERSION_4] {
        for options in [&["--single-transaction"][..], &[]] {
            server.execute(&format!("DROP SCHEMA IF EXISTS distlock CASCADE; {earlier_version}")).await;
            for round in 0..2 {
                server.psql(options, &script);
                server.execute(GRANTS).await;
                let run = call(&url, &format!("run job:{round} --fenced --once 1h -- true")).await;
                assert_eq!((run.status, &*run.stderr), (0, ""), "{options:?}, round {round}");
            }
            let records = call(&url, "ls --done").await.stdout;
            assert!(records.contains("job:0") && records.contains("job:1"), "{options:?}: {records}");
        }
    }
}

#[tokio::test]
async fn run_and_doctor_name_the_migration_if_the_role_may_not_upgrade_version_1() {
    let server = PostgresServer::start();
    server.execute(&format!("CREATE ROLE app LOGIN; {VERSION_1}; {GRANTS}")).await;
    let url = socket_url(&server, "app");
    let (status, outdated) = report(&url).await;
    let (state, finding) = check(&outdated, "schema");
    assert_eq!((status, state), (1, "broken"), "{outdated}");
    assert!(finding.contains("needs an upgrade") && finding.contains("`distlock schema`"), "{finding}");
    let denied = call(&url, "run order:42 --wait forever -- true").await;
    assert_eq!(denied.status, 69);
    assert!(denied.stderr.contains(finding), "{}", denied.stderr);

    server.execute(&outcome(&mut distlock(&["schema"])).await.stdout).await;
    assert_eq!(report(&url).await.0, 0);
    assert_eq!(call(&url, "run order:42 -- true").await.status, 0);
}

#[tokio::test]
async fn run_excludes_other_runs_directly_and_through_a_pooler() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, 2);
    for url in [server.url(), pooler.url()] {
        let holder = hold(&url, "30s").await;
        let busy = call(&url, "run order:42 -- echo started").await;
        assert_eq!((busy.status, &*busy.stdout), (75, ""), "{}", busy.stderr);
        assert!(busy.stderr.contains("held by pod-7"), "{}", busy.stderr);

        let arguments = ["run", "order:42", "--wait", "forever", "--", "sh", "-c", "exit 3"];
        let mut waiter = Running::start_without_waiting(&mut distlock_at(&url, &arguments));
        eventually(SOON, async || server.value::<i64>("SELECT waiters FROM distlock.holders").await == 1)
            .await;
        release(holder).await;
        assert_eq!(waiter.exited().await, (3, String::new()));
        assert_eq!(server.value::<i64>("SELECT count(*) FROM distlock.leases").await, 0);
    }
}

#[tokio::test]
async fn doctor_warns_of_locks_inside_transactions_only_behind_a_pooler() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::start(&server, 1);
    for (url, state, has_warning) in [(server.url(), "ok", false), (pooler.url(), "weak", true)] {
        let (status, report) = report(&url).await;
        let checks = report["checks"].as_array().unwrap();
        let waiters = checks.iter().find(|row| row["check"] == "waiters").unwrap();
        assert_eq!((status, waiters["state"].as_str()), (0, Some(state)), "{report}");
        let finding = waiters["finding"].as_str().unwrap();
        assert_eq!(finding.contains("a direct URL or a separate pool"), has_warning, "{finding}");
    }
}

#[tokio::test]
async fn run_passes_rising_fencing_tokens() {
    let server = PostgresServer::start();
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let run = call(&server.url(), "run ledger --fenced -- printenv DISTLOCK_FENCE").await;
        tokens.push(run.stdout.trim().parse::<u64>().expect(&run.stderr));
    }
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

#[tokio::test]
async fn run_forwards_a_signal_and_then_releases_the_lock() {
    let server = PostgresServer::start();
    let mut holder = hold(&server.url(), "30s").await;
    // Keep the input open, so that only the signal can end the command.
    let _input = holder.child.stdin.take();
    holder.signal("TERM").await;
    assert_eq!(holder.exited().await.0, 128 + 15);
    assert_eq!(server.value::<i64>("SELECT count(*) FROM distlock.leases").await, 0);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_command_inherits_no_descriptor_and_no_signal_mask_from_the_store() {
    let server = PostgresServer::start();
    // No shell is involved, because a shell may reset the mask.
    for probe in [["ls", "-1", "/proc/self/fd"], ["grep", "SigBlk", "/proc/self/status"]] {
        let mut direct = tokio::process::Command::new(probe[0]);
        let direct = outcome(direct.args(&probe[1..]).stdout(Stdio::piped())).await;
        let locked = call(&server.url(), &format!("run probe -- {}", probe.join(" "))).await;
        assert_eq!((locked.status, locked.stdout), (0, direct.stdout), "{}", locked.stderr);
    }
}

#[tokio::test]
async fn a_completed_job_is_listed_and_skipped_until_it_is_forgotten() {
    let server = PostgresServer::start();
    let (url, job) = (server.url(), "run nightly --once 20h -- echo ran");
    assert_eq!(call(&url, job).await.stdout, "ran\n");
    let skipped = call(&url, job).await;
    assert_eq!((skipped.status, &*skipped.stdout), (75, ""));
    assert!(skipped.stderr.contains("already completed"), "{}", skipped.stderr);
    assert!(call(&url, "ls --done").await.stdout.contains("nightly"));
    assert!(!call(&url, "ls").await.stdout.contains("nightly"));
    assert_eq!(call(&url, "forget nightly").await.status, 0);
    assert_eq!(call(&url, "forget nightly").await.status, 1);
    assert_eq!(call(&url, job).await.stdout, "ran\n");
}

#[tokio::test]
async fn ls_who_and_wait_report_the_holder_until_it_releases() {
    let server = PostgresServer::start();
    let url = server.url();
    let holder = hold(&url, "30s").await;
    for line in ["ls", "ls order:", "who order:42"] {
        let Outcome { status, stdout, stderr } = call(&url, line).await;
        assert!(
            status == 0 && stdout.contains("order:42") && stdout.contains("pod-7"),
            "{line}: {stdout}{stderr}"
        );
    }
    assert_eq!(call(&url, "ls --json invoice:").await.stdout, "");
    let timed_out = call(&url, "wait order:42 --timeout 10ms").await;
    assert_eq!(timed_out.status, 75);
    assert!(timed_out.stderr.contains("still held by pod-7"), "{}", timed_out.stderr);

    let mut waiter = Running::start_without_waiting(&mut distlock_at(&url, &["wait", "order:42"]));
    release(holder).await;
    assert_eq!(waiter.exited().await, (0, String::new()));
    assert_eq!(call(&url, "who order:42").await.status, 1);
}

#[tokio::test]
async fn break_frees_the_key_and_the_holder_terminates_its_command() {
    let server = PostgresServer::start();
    let url = server.url();
    let mut holder = hold(&url, "6s").await;
    let _input = holder.child.stdin.take();
    let shown: Value = serde_json::from_str(&call(&url, "who order:42 --json").await.stdout).expect("JSON");
    let id = shown["id"].as_str().expect("an ID");
    assert_eq!(call(&url, &format!("break order:42 --yes --id {}", "0".repeat(40))).await.status, 75);
    assert_eq!(call(&url, &format!("break order:42 --yes --id {id}")).await.status, 0);
    assert_eq!(call(&url, "run order:42 -- true").await.status, 0);
    let (status, messages) = holder.exited().await;
    assert_eq!(status, 74);
    assert!(messages.contains("lock on `order:42` was lost"), "{messages}");
}

#[tokio::test]
async fn top_shows_the_holder_and_the_database() {
    let server = PostgresServer::start();
    let holder = hold(&server.url(), "30s").await;
    let mut screen = Screen::distlock(&["top"], &server.url(), 24, 120);
    let name = format!("127.0.0.1:{}/postgres", server.port());
    screen.wait_for(|text| text.contains("order:42") && text.contains("pod-7") && text.contains(&name)).await;
    release(holder).await;
    screen.wait_for(|text| text.contains("holders 0")).await;
    screen.press("q").await;
    assert_eq!(screen.exited().await, 0);
}

#[tokio::test]
async fn ui_shows_the_holder_and_breaks_its_lock() {
    let server = PostgresServer::start();
    let _holder = hold(&server.url(), "30s").await;
    let page = Ui::start(&server.url(), &["--allow-break"]).await;
    let view = page.first_view().await;
    let row = &view["rows"][0];
    assert_eq!((&row["key"], &row["label"]), (&"order:42".into(), &"pod-7".into()), "{view}");
    assert_eq!(page.post("break", row).await.status(), StatusCode::OK);
    assert_eq!(server.value::<i64>("SELECT count(*) FROM distlock.holders").await, 0);
}

#[tokio::test]
async fn doctor_checks_an_empty_database_without_creating_the_schema() {
    let server = PostgresServer::start();
    let (status, report) = report(&server.url()).await;
    assert_eq!(status, 0, "{report}");
    assert_eq!(check(&report, "schema").0, "ok", "{report}");
    assert!(check(&report, "version").1.contains("PostgreSQL"), "{report}");
    // The test servers run with `fsync=off`.
    assert_eq!(check(&report, "persistence").0, "weak", "{report}");
    assert!(!server.value::<bool>(HAS_SCHEMA).await);
}

#[tokio::test]
async fn the_printed_schema_and_the_grants_from_doctor_set_up_a_restricted_role() {
    let server = PostgresServer::start();
    server.execute("CREATE ROLE app LOGIN").await;
    let url = socket_url(&server, "app");
    let denied = call(&url, "run order:42 -- true").await;
    assert_eq!(denied.status, 69);
    assert!(denied.stderr.contains("`distlock schema`"), "{}", denied.stderr);

    server.execute(&outcome(&mut distlock(&["schema"])).await.stdout).await;
    let (status, without_grants) = report(&url).await;
    let (state, finding) = check(&without_grants, "schema");
    assert_eq!((status, state), (1, "broken"), "{without_grants}");
    server.execute(finding.split('`').find(|part| part.starts_with("GRANT")).expect(finding)).await;

    assert_eq!(report(&url).await.0, 0);
    let run = call(&url, "run order:42 --fenced --once 1h -- true").await;
    assert_eq!((run.status, &*run.stderr), (0, ""));
}

#[tokio::test]
async fn the_password_can_come_from_the_environment() {
    let server = PostgresServer::start();
    server.execute("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'se?cr@et'").await;
    let url = format!("postgres://app@127.0.0.1:{}/postgres", server.port());
    let missing = outcome(distlock_at(&url, &["ls"]).env_remove("PGPASSWORD")).await;
    assert_eq!(missing.status, 69);
    assert!(missing.stderr.contains("set DISTLOCK_PASSWORD or PGPASSWORD"), "{}", missing.stderr);
    for variable in ["DISTLOCK_PASSWORD", "PGPASSWORD"] {
        let listed = outcome(distlock_at(&url, &["ls"]).env(variable, "se?cr@et")).await;
        assert_eq!(listed.status, 0, "{variable}: {}", listed.stderr);
    }
}

#[tokio::test]
async fn a_free_key_names_the_server_but_not_the_password() {
    let server = PostgresServer::start();
    let (login, port) = ("postgres:tiger?lion@zebra", server.port());
    let socket = format!("{}/.s.PGSQL.{port} (database postgres)", server.socket_directory().display());
    for (url, name) in [
        (format!("postgres://{login}@127.0.0.1:{port}/postgres"), format!("127.0.0.1:{port}/postgres")),
        (socket_url(&server, login), socket),
    ] {
        let Outcome { status, stderr, .. } = call(&url, "who order:42").await;
        assert_eq!(status, 1, "{stderr}");
        assert!(stderr.contains(&format!(" at {name};")), "{stderr}");
        assert!(!["tiger", "lion", "zebra"].iter().any(|part| stderr.contains(part)), "{stderr}");
    }
}

#[tokio::test]
async fn a_redis_tls_flag_is_rejected_with_the_url_parameters_to_use() {
    let (_socket, port) = refusing_port();
    let Outcome { status, stderr, .. } = call(&PostgresServer::url_at(port), "ls --sni db.internal").await;
    assert_eq!(status, 64, "{stderr}");
    assert!(stderr.contains("`--sni` only apply to Redis") && stderr.contains("`sslrootcert`"), "{stderr}");
}

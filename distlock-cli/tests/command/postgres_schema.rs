//! The subcommands that take no lock leave PostgreSQL's schema as it is.

use distlock_core::PostgresStore;
use test_support::{PostgresServer, VERSION_1, VERSION_3};

use crate::{postgres::call, terminal::Screen, ui::Ui};

const ROUTINES: &str = "SELECT count(*) FROM pg_proc WHERE pronamespace = to_regnamespace('distlock')";

#[tokio::test]
async fn without_a_schema_every_key_is_free_and_nothing_is_created() {
    let server = PostgresServer::start();
    let url = server.url();
    for (line, status, stdout) in [
        ("ls --json", 0, ""),
        ("who order:42", 1, "`order:42` is free\n"),
        ("wait order:42", 0, ""),
        ("break order:42 --yes", 1, "`order:42` is free\n"),
        ("forget order:42", 1, "`order:42` has no completion record\n"),
    ] {
        let outcome = call(&url, line).await;
        assert_eq!((outcome.status, &*outcome.stdout), (status, stdout), "{line}: {}", outcome.stderr);
    }
    let page = Ui::start(&url, &[]).await;
    assert_eq!(page.first_view().await["rows"], serde_json::json!([]));
    let mut screen = Screen::distlock(&["top"], &url, 24, 120);
    screen.wait_for(|text| text.contains("holders 0")).await;
    assert!(server.value::<bool>("SELECT to_regnamespace('distlock') IS NULL").await);

    // A live view notices when a service sets the database up.
    assert_eq!(call(&url, "run order:42 --at-least 10m --ttl 10m -- true").await.status, 0);
    screen.wait_for(|text| text.contains("order:42")).await;
}

#[tokio::test]
async fn a_subcommand_that_takes_no_lock_neither_upgrades_an_earlier_version_nor_calls_its_keys_free() {
    for script in [VERSION_1, VERSION_3] {
        let server = PostgresServer::start();
        let url = server.url();
        server.execute(script).await;
        let routines: i64 = server.value(ROUTINES).await;
        for line in
            ["ls", "who order:42", "wait order:42 --timeout 10ms", "forget job", "break order:42 --yes"]
        {
            let outcome = call(&url, line).await;
            let (status, stderr) = (outcome.status, outcome.stderr);
            assert!(status == 69 && stderr.contains("needs an upgrade"), "{line}: {status} {stderr}");
        }
        let doctor = call(&url, "doctor").await;
        assert!(doctor.status == 0 && doctor.stdout.contains("upgrades"), "{}", doctor.stdout);
        assert_eq!(server.value::<i64>(ROUTINES).await, routines);
    }
}

#[tokio::test]
async fn a_damaged_schema_is_an_error_and_not_a_free_key() {
    let server = PostgresServer::start();
    server.execute(&format!("{}; DROP TABLE distlock.fences", PostgresStore::SCHEMA)).await;
    for line in ["ls", "who order:42", "wait order:42", "run order:42 -- true"] {
        let outcome = call(&server.url(), line).await;
        assert_eq!(outcome.status, 69, "{line}");
        assert!(outcome.stderr.contains("`distlock schema`"), "{line}: {}", outcome.stderr);
    }
}

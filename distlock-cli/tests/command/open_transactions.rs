//! The subcommands on a key that an open PostgreSQL transaction keeps.

use distlock_core::{LockGuard, LockManager};
use reqwest::StatusCode;
use serde_json::{Value, json};
use test_support::PostgresServer;

use crate::{
    process::{Outcome, Running, distlock_at, outcome},
    terminal::Screen,
    ui::Ui,
};

/// Runs a command line whose arguments have no spaces.
async fn call(server: &PostgresServer, line: &str) -> Outcome {
    outcome(&mut distlock_at(&server.url(), &line.split(' ').collect::<Vec<_>>())).await
}

async fn manager(server: &PostgresServer) -> LockManager {
    LockManager::connect(format!("{}?owner=pod-7&ttl=10m&response_timeout=60s", server.url())).await.unwrap()
}

/// Checks the lock in a transaction, which stays open until the first value is dropped. Also returns the process ID of
/// its backend.
async fn check(server: &PostgresServer, lock: &LockGuard) -> (impl Sized + use<>, i32) {
    let client = server.client().await;
    client.batch_execute("BEGIN").await.unwrap();
    let row = client.query_one("SELECT pg_backend_pid() WHERE distlock.check($1)", &[&lock.ticket()]).await;
    (client, row.unwrap().get(0))
}

#[tokio::test]
async fn all_subcommands_agree_that_the_key_is_held_and_say_how_to_free_it() {
    let server = PostgresServer::start();
    let lock = manager(&server).await.lock("order:42").acquire().await.unwrap();
    let (_transaction, pid) = check(&server, &lock).await;
    lock.release().await.unwrap();
    let (holder, remedy) =
        (format!("pod-7 (open transaction: backend {pid})"), format!("SELECT pg_terminate_backend({pid})"));

    for line in ["ls", "who order:42"] {
        let Outcome { status, stdout, .. } = call(&server, line).await;
        assert!(status == 0 && stdout.contains(&holder) && stdout.contains("in tx"), "{line}: {stdout}");
    }
    for line in ["ls --json", "who order:42 --json"] {
        let shown: Value = serde_json::from_str(&call(&server, line).await.stdout).expect("JSON");
        assert_eq!(shown["open_transactions"], json!([{ "backend_pid": pid, "prepared_xid": null }]));
        assert_eq!((&shown["label"], &shown["remaining_ms"]), (&json!("pod-7"), &Value::Null));
    }
    for (line, expected) in [
        ("who order:42", 0),
        ("wait order:42 --timeout 10ms", 75),
        ("run order:42 -- true", 75),
        ("break order:42", 75),
        ("break order:42 --yes", 75),
    ] {
        let Outcome { status, stderr, .. } = call(&server, line).await;
        assert_eq!(status, expected, "{line}: {stderr}");
        assert!(stderr.contains(&remedy) && !stderr.contains("distlock break"), "{line}: {stderr}");
    }

    let mut waiter = Running::start_without_waiting(&mut distlock_at(&server.url(), &["wait", "order:42"]));
    server.execute(&remedy).await;
    assert_eq!(waiter.exited().await, (0, String::new()));
    assert_eq!(call(&server, "who order:42").await.status, 1);
}

#[tokio::test]
async fn break_warns_if_a_transaction_keeps_the_broken_permit() {
    let server = PostgresServer::start();
    let locks = manager(&server).await;
    let request = locks.lock("backup").permits(2);
    let (_first, second) = (request.clone().acquire().await.unwrap(), request.acquire().await.unwrap());
    let (_transaction, pid) = check(&server, &second).await;
    let id = locks.inspect_all("backup").await.unwrap()[1].id().unwrap();

    let Outcome { status, stderr, .. } = call(&server, &format!("break backup --yes --id {id}")).await;
    assert!(status == 0 && stderr.contains(&format!("pg_terminate_backend({pid})")), "{status}: {stderr}");
    let listing = call(&server, "ls").await.stdout;
    assert!(listing.contains(&format!("2 held (open transaction: backend {pid})")), "{listing}");
}

#[tokio::test]
async fn top_and_ui_show_the_transaction() {
    let server = PostgresServer::start();
    let lock = manager(&server).await.lock("order:42").acquire().await.unwrap();
    let (_transaction, pid) = check(&server, &lock).await;
    lock.release().await.unwrap();

    let mut screen = Screen::distlock(&["top"], &server.url(), 24, 120);
    screen.wait_for(|text| text.contains(&format!("(open transaction: backend {pid})"))).await;

    let page = Ui::start(&server.url(), &["--allow-break"]).await;
    let row = page.first_view().await["rows"][0].clone();
    assert_eq!(row["open_transactions"][0]["backend_pid"], pid);
    let response = page.post("break", &row).await;
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert!(response.text().await.unwrap().contains(&format!("pg_terminate_backend({pid})")));
}

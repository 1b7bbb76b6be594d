//! Tests the example with real processes, real HTTP and a real server.
//!
//! The example has no test hooks. Instead, a trigger blocks its transaction at a chosen point, and the test
//! sends its signal there. Ids come from a sequence, so a receipt for payment 2 shows that payment 1 was
//! rolled back.

mod instance;

use std::{process::Command, time::Duration};

use instance::{Instance, PROGRAM};
use reqwest::StatusCode;
use serde_json::{Value, json};
use test_support::{PostgresServer, eventually, in_time};
use tokio::task::JoinHandle;
use tokio_postgres::Client;

const SOON: Duration = Duration::from_secs(20);

// The points at which a trigger can block the transaction.
const BEFORE_DONE: &str = "CREATE TRIGGER gate AFTER INSERT ON payments";
const AFTER_DONE: &str = "CREATE TRIGGER gate AFTER INSERT ON distlock.completions";
/// The server has received `COMMIT`, and completes it whatever happens to the client.
const IN_THE_COMMIT: &str = "CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON payments INITIALLY DEFERRED";

type Reply = (StatusCode, String);

impl Instance {
    /// Sends a request in the background.
    fn send(&self, token: &str, key: &str, cents: u32) -> JoinHandle<reqwest::Result<Reply>> {
        let client = reqwest::Client::builder().no_proxy().timeout(SOON).build().unwrap();
        let request = client.post(format!("{}/payments", self.address)).bearer_auth(token);
        let request = request.header("idempotency-key", key).json(&json!({ "cents": cents }));
        tokio::spawn(async {
            let response = request.send().await?;
            Ok((response.status(), response.text().await?))
        })
    }

    /// Sends the payment that most tests repeat.
    fn pay(&self) -> JoinHandle<reqwest::Result<Reply>> {
        self.send("token-7", "7d3c6ee4", 995)
    }
}

/// Two instances on one database.
struct Service {
    /// The instance that gets the first request and the signals. Its TTL is short.
    victim: Instance,
    survivor: Instance,
    database: Client,
    _server: PostgresServer,
}

impl Service {
    async fn start() -> Self {
        let server = PostgresServer::start();
        let victim = Instance::start(&[("DATABASE_URL", format!("{}?ttl=2s", server.url()))]);
        let survivor = Instance::start(&[("DATABASE_URL", server.url())]);
        Self { victim, survivor, database: server.client().await, _server: server }
    }

    /// Sends the payment to the victim, and waits until a trigger has blocked its transaction.
    async fn pay_until(&self, trigger: &str) -> JoinHandle<reqwest::Result<Reply>> {
        let gate = format!(
            "SELECT pg_advisory_lock(1);
            CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
            {trigger} FOR EACH ROW EXECUTE FUNCTION pass_gate()"
        );
        self.database.batch_execute(&gate).await.unwrap();
        let request = self.victim.pay();
        self.wait_for("SELECT FROM pg_stat_activity WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))")
            .await;
        request
    }

    async fn unblock(&self) {
        self.database.batch_execute("SELECT pg_advisory_unlock(1)").await.unwrap();
    }

    /// Waits until a query returns a row.
    async fn wait_for(&self, query: &str) {
        eventually(SOON, || async { !self.database.query(query, &[]).await.unwrap().is_empty() }).await;
    }

    async fn payments(&self) -> Vec<i64> {
        let rows = self.database.query("SELECT id FROM payments ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    /// Asserts that retries get the receipt for this payment, and that no other payment exists.
    async fn assert_paid_once(&self, instance: &Instance, payment: i64) {
        for _ in 0..2 {
            assert_eq!(receipt(instance.pay()).await, json!({ "payment": payment, "cents": 995 }));
        }
        assert_eq!(self.payments().await, [payment]);
    }
}

async fn status(request: JoinHandle<reqwest::Result<Reply>>) -> StatusCode {
    request.await.unwrap().unwrap().0
}

async fn receipt(request: JoinHandle<reqwest::Result<Reply>>) -> Value {
    let (status, body) = request.await.unwrap().unwrap();
    assert_eq!(status, StatusCode::CREATED, "{body}");
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn concurrent_retries_make_one_payment_and_get_one_receipt() {
    let service = Service::start().await;
    let requests: Vec<_> = (0..4).flat_map(|_| [service.victim.pay(), service.survivor.pay()]).collect();
    for request in requests {
        assert_eq!(receipt(request).await, json!({ "payment": 1, "cents": 995 }));
    }
    assert_eq!(service.payments().await, [1]);
}

#[tokio::test]
async fn a_key_belongs_to_one_customer_and_one_amount() {
    let service = Service::start().await;
    let instance = &service.survivor;
    assert_eq!(receipt(instance.send("token-7", "a", 995)).await["payment"], 1);
    assert_eq!(receipt(instance.send("token-8", "a", 995)).await["payment"], 2);
    assert_eq!(receipt(instance.send("token-7", "\"a\"", 995)).await["payment"], 1);
    assert_eq!(status(instance.send("token-7", "a", 5)).await, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(status(instance.send("token-7", "", 995)).await, StatusCode::BAD_REQUEST);
    assert_eq!(status(instance.send("token-9", "a", 995)).await, StatusCode::UNAUTHORIZED);
    assert_eq!(service.payments().await, [1, 2]);
}

#[tokio::test]
async fn after_a_kill_before_the_commit_the_retry_makes_the_payment() {
    let mut service = Service::start().await;
    let first = service.pay_until(AFTER_DONE).await;
    service.victim.kill();
    first.await.unwrap().unwrap_err();
    service.unblock().await;
    service.assert_paid_once(&service.survivor, 2).await;
}

#[tokio::test]
async fn after_a_kill_between_the_commit_and_the_return_the_retry_gets_the_first_receipt() {
    let mut service = Service::start().await;
    let first = service.pay_until(IN_THE_COMMIT).await;
    // The pause keeps the function from returning, so only the transaction can have stored the receipt.
    service.victim.pause().await;
    service.unblock().await;
    service.wait_for("SELECT FROM payments").await;
    service.victim.kill();
    first.await.unwrap().unwrap_err();
    service.assert_paid_once(&service.survivor, 1).await;
    let other_amount = service.survivor.send("token-7", "7d3c6ee4", 5);
    assert_eq!(status(other_amount).await, StatusCode::UNPROCESSABLE_ENTITY);
}

#[tokio::test]
async fn a_retry_waits_for_a_commit_that_outlasts_its_process_and_the_ttl() {
    let mut service = Service::start().await;
    let first = service.pay_until(IN_THE_COMMIT).await;
    service.victim.kill();
    first.await.unwrap().unwrap_err();
    let retry = service.survivor.pay();
    // The survivor has found the lease expired, but could not delete it.
    service.wait_for("SELECT FROM distlock.leases WHERE is_released").await;
    service.unblock().await;
    assert_eq!(receipt(retry).await["payment"], 1);
    service.assert_paid_once(&service.survivor, 1).await;
}

/// Pauses the victim at `trigger` until its lease has expired and the survivor has served a retry.
async fn assert_paid_once_after_a_pause(trigger: &str, payment: i64) {
    let service = Service::start().await;
    let first = service.pay_until(trigger).await;
    service.victim.pause().await;
    service.unblock().await;
    service.wait_for("SELECT WHERE NOT EXISTS (SELECT FROM distlock.holders)").await;
    service.assert_paid_once(&service.survivor, payment).await;
    service.victim.signal("-CONT");
    assert_eq!(status(first).await, StatusCode::INTERNAL_SERVER_ERROR);
    // A late commit would be visible once no transaction is open.
    let open = "SELECT FROM pg_stat_activity WHERE backend_xid IS NOT NULL";
    service.wait_for(&format!("SELECT WHERE NOT EXISTS ({open})")).await;
    service.assert_paid_once(&service.victim, payment).await;
}

#[tokio::test]
async fn an_instance_that_is_paused_before_done_makes_no_second_payment() {
    assert_paid_once_after_a_pause(BEFORE_DONE, 2).await;
}

#[tokio::test]
async fn an_instance_that_is_paused_after_done_neither_keeps_the_key_nor_makes_a_second_payment() {
    assert_paid_once_after_a_pause(AFTER_DONE, 2).await;
}

#[tokio::test]
async fn the_payment_of_an_instance_that_is_paused_in_its_commit_is_replayed() {
    assert_paid_once_after_a_pause(IN_THE_COMMIT, 1).await;
}

#[tokio::test]
async fn sigterm_lets_a_running_payment_finish() {
    let mut service = Service::start().await;
    let first = service.pay_until(BEFORE_DONE).await;
    service.victim.signal("-TERM");
    let address = service.victim.address.trim_start_matches("http://");
    eventually(SOON, || async { tokio::net::TcpStream::connect(address).await.is_err() }).await;
    service.unblock().await;
    assert_eq!(receipt(first).await["payment"], 1);
    let exit = async {
        loop {
            match service.victim.process.try_wait().unwrap() {
                Some(status) => break status,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    assert!(in_time(SOON, exit).await.success());
    service.assert_paid_once(&service.survivor, 1).await;
}

#[tokio::test]
async fn only_with_the_variable_does_the_layer_replay_a_response() {
    let server = PostgresServer::start();
    let client = reqwest::Client::builder().no_proxy().timeout(SOON).build().unwrap();
    for (value, is_replayed) in [("0", false), ("1", true)] {
        let instance =
            Instance::start(&[("DATABASE_URL", server.url()), ("IDEMPOTENCY_LAYER", value.into())]);
        assert_eq!(receipt(instance.send("token-7", "a", 995)).await["payment"], 1);
        assert_eq!(receipt(instance.send("token-8", "a", 995)).await["payment"], 2);
        assert_eq!(status(instance.send("token-9", "a", 995)).await, StatusCode::UNAUTHORIZED);
        let retry = client.post(format!("{}/payments", instance.address)).bearer_auth("token-7");
        let retry = retry.header("idempotency-key", "a").json(&json!({ "cents": 995 })).send().await.unwrap();
        assert_eq!(retry.headers().contains_key("idempotent-replayed"), is_replayed);
    }
}

#[tokio::test]
async fn the_example_does_not_start_if_the_locks_are_in_another_database() {
    let server = PostgresServer::start();
    server.execute("CREATE DATABASE postgres_locks TEMPLATE template0").await;
    let mut command = tokio::process::Command::new(PROGRAM);
    command.env("DATABASE_URL", server.url()).env("LOCKS_URL", server.url() + "_locks").env("PORT", "0");
    let output = in_time(SOON, command.kill_on_drop(true).output()).await.unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(message.contains("the locks are in another database"), "{message}");
}

#[test]
fn without_a_database_url_the_example_explains_how_to_get_a_server() {
    let output = Command::new(PROGRAM).env_remove("DATABASE_URL").output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(message.starts_with("DATABASE_URL is not set") && message.contains("docker run"), "{message}");
}

#[tokio::test]
async fn a_repeated_or_missing_key_is_not_a_new_payment() {
    let service = Service::start().await;
    receipt(service.survivor.send("token-7", "k", 995)).await;
    for key in ["k, k", "k, k, k", "undefined"] {
        assert_eq!(
            status(service.survivor.send("token-7", key, 995)).await,
            StatusCode::BAD_REQUEST,
            "{key}"
        );
    }
    assert_eq!(service.payments().await.len(), 1);
}

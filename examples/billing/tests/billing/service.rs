//! The service's database, provider and instances, and its clients.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    future::ready,
    path::PathBuf,
    process::{Child, Command},
    time::Duration,
};

use reqwest::{Client, StatusCode};
use serde_json::{Value, json};
use sqlx::{PgPool, PgTransaction, query, query_as, query_scalar};
use test_support::{PostgresServer, RedisServer, TempDir, eventually, free_port};
use tokio::{net::TcpStream, time::sleep};

use crate::provider::{Charge, Log, Provider};

pub(crate) const BASIC: i64 = 1000;
pub(crate) const PRO: i64 = 3000;

/// How long a test waits for a condition.
pub(crate) const EVENTUALLY: Duration = Duration::from_mins(3);

pub(crate) struct Service {
    pub(crate) provider: Provider,
    pub(crate) db: PgPool,
    pub(crate) locks_url: String,
    pub(crate) postgres: PostgresServer,
    pub(crate) directory: TempDir,
    http: Client,
}

impl Service {
    /// Starts the database and the provider, but no instance.
    pub(crate) async fn new(locks_url: String) -> Self {
        let postgres = PostgresServer::start();
        postgres.execute(include_str!("../../src/schema.sql")).await;
        let db = PgPool::connect(&postgres.url()).await.unwrap();
        let http = Client::builder().no_proxy().timeout(Duration::from_secs(30)).build().unwrap();
        let provider = Provider::start().await;
        Self { provider, db, locks_url, postgres, directory: TempDir::new(), http }
    }

    pub(crate) async fn on_redis() -> (RedisServer, Self) {
        let redis = RedisServer::start();
        let service = Self::new(redis.url_with_long_timeouts()).await;
        (redis, service)
    }

    /// Keeps the locks in the service's own database.
    pub(crate) async fn on_postgres() -> Self {
        let mut service = Self::new(String::new()).await;
        service.locks_url = format!("{}?connect_timeout=4&response_timeout=4s", service.postgres.url());
        service
    }

    pub(crate) async fn subscribe(&self, customers: impl IntoIterator<Item = i64>, price: i64) {
        let insert = "INSERT INTO subscriptions SELECT unnest($1), $2";
        query(insert).bind(Vec::from_iter(customers)).bind(price).execute(&self.db).await.unwrap();
    }

    /// Starts an instance, and waits until it listens.
    pub(crate) async fn start(&self) -> Instance {
        let port = free_port();
        let log = self.directory.path().join(format!("{port}.log"));
        let file = File::create(&log).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_billing"));
        command.env("DISTLOCK_URL", &self.locks_url).env("DATABASE_URL", self.postgres.url());
        command.env("PROVIDER_URL", &self.provider.url).env("NO_PROXY", "127.0.0.1");
        command.env("WEBHOOK_TOKEN", "secret").env("PORT", port.to_string());
        let process = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        let mut instance = Instance { port, process, log };
        eventually(EVENTUALLY, || {
            assert_eq!(instance.process.try_wait().unwrap(), None);
            async move { TcpStream::connect(("127.0.0.1", port)).await.is_ok() }
        })
        .await;
        instance
    }

    /// Sends one request, and returns the response's status and body.
    pub(crate) async fn try_change(
        &self,
        port: u16,
        change: &Change,
    ) -> reqwest::Result<(StatusCode, Value)> {
        let request = self.http.post(format!("http://127.0.0.1:{port}/plan")).json(change.plan);
        let request = request.header("x-customer", change.customer).header("idempotency-key", change.key);
        let response = request.send().await?;
        Ok((response.status(), serde_json::from_slice(&response.bytes().await?).unwrap_or_default()))
    }

    /// Retries after a broken connection, a 409 or a 5xx, as a client should. `port` picks each attempt's instance.
    pub(crate) async fn change_through(
        &self,
        port: impl Fn() -> u16,
        change: &Change,
    ) -> (StatusCode, Value) {
        let attempts = async {
            loop {
                match self.try_change(port(), change).await {
                    Ok((status, body)) if status != 409 && !status.is_server_error() => {
                        return (status, body);
                    }
                    _ => sleep(Duration::from_millis(250)).await,
                }
            }
        };
        test_support::in_time(EVENTUALLY, attempts).await
    }

    /// Changes a plan, with retries, and returns the amount on the receipt.
    pub(crate) async fn change(&self, instance: &Instance, change: &Change) -> i64 {
        let (status, receipt) = self.change_through(|| instance.port, change).await;
        assert_eq!(status, 200, "{receipt}");
        receipt["cents"].as_i64().unwrap()
    }

    /// Delivers an event once, like a sender that never retries.
    pub(crate) async fn dispute(
        &self,
        instance: &Instance,
        token: &str,
        event: &str,
        charge: &str,
    ) -> StatusCode {
        let request = self.http.post(format!("http://127.0.0.1:{}/disputes", instance.port));
        let request =
            request.header("x-webhook-token", token).json(&json!({ "id": event, "charge": charge }));
        request.send().await.unwrap().status()
    }

    pub(crate) async fn price_of(&self, customer: i64) -> i64 {
        let select = query_scalar("SELECT price FROM subscriptions WHERE customer = $1");
        select.bind(customer).fetch_one(&self.db).await.unwrap()
    }

    pub(crate) async fn customers_with(&self, status: &str) -> Vec<i64> {
        let select = query_scalar("SELECT DISTINCT customer FROM charges WHERE status = $1 ORDER BY 1");
        select.bind(status).fetch_all(&self.db).await.unwrap()
    }

    pub(crate) async fn wait_for_a_blocked_statement(&self) {
        let is_blocked = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)";
        eventually(EVENTUALLY, async || query_scalar(is_blocked).fetch_one(&self.db).await.unwrap()).await;
    }

    /// Commits a transaction as soon as another one waits for it.
    pub(crate) async fn commit_once_it_blocks(&self, transaction: PgTransaction<'_>) {
        self.wait_for_a_blocked_statement().await;
        transaction.commit().await.unwrap();
    }

    pub(crate) async fn wait_for_provider(&self, condition: impl Fn(&Log) -> bool) {
        eventually(EVENTUALLY, || ready(condition(&self.provider.log()))).await;
    }

    /// Waits until each paying customer is renewed, and no charge is pending. Customers who keep signing up
    /// during a test have numbers from 1,000, and this does not wait for their renewals.
    pub(crate) async fn wait_for_the_jobs(&self) {
        let is_idle = "
            SELECT NOT EXISTS (SELECT FROM charges WHERE status = 'pending') AND NOT EXISTS (
                SELECT customer FROM subscriptions WHERE customer < 1000
                EXCEPT SELECT customer FROM charges WHERE key LIKE 'renewal:%')";
        eventually(EVENTUALLY, async || {
            sleep(Duration::from_millis(100)).await;
            query_scalar(is_idle).fetch_one(&self.db).await.unwrap()
        })
        .await;
    }

    /// Asserts that the books have exactly the provider's charges, and that each customer has paid the `expected` total.
    pub(crate) async fn audit(&self, expected: impl IntoIterator<Item = (i64, i64)>) {
        self.wait_for_the_jobs().await;
        let booked =
            "SELECT key, customer, cents FROM charges WHERE cents > 0 AND status IN ('paid', 'disputed')";
        let rows: Vec<(String, i64, i64)> = query_as(booked).fetch_all(&self.db).await.unwrap();
        let books = rows.into_iter().map(|(key, customer, cents)| (key, Charge { customer, cents }));
        let log = self.provider.log();
        assert_eq!(books.collect::<BTreeMap<_, _>>(), log.charges());

        let mut totals = BTreeMap::new();
        for charge in log.charges().values() {
            *totals.entry(charge.customer).or_default() += charge.cents;
        }
        assert_eq!(totals, BTreeMap::from_iter(expected));
        assert!(log.most_calls <= 3, "{} concurrent calls", log.most_calls);
    }
}

pub(crate) struct Change {
    pub(crate) customer: i64,
    pub(crate) key: &'static str,
    pub(crate) plan: &'static str,
}

/// All customers use the same idempotency key here, which must not make them share a charge.
pub(crate) fn upgrade(customer: i64) -> Change {
    Change { customer, key: "upgrade", plan: "pro" }
}

/// A process that is killed on drop.
pub(crate) struct Instance {
    pub(crate) port: u16,
    process: Child,
    log: PathBuf,
}

impl Instance {
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) async fn terminate(&mut self) {
        assert!(Command::new("kill").arg(self.process.id().to_string()).status().unwrap().success());
        eventually(EVENTUALLY, || ready(self.process.try_wait().unwrap().is_some())).await;
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.output());
        }
    }
}

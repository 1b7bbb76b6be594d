//! A database that loses its latest commits.
//!
//! Both faults strike directly after a commit. Its function is then still running and its lease is still valid,
//! which is when a library could record a payment that no longer exists.

use std::time::Duration;

use test_support::{PostgresServer, Proxy, eventually, in_time};
use tokio::time::sleep;
use tokio_postgres::Client;

use crate::{
    LIMIT,
    clients::CARDS,
    judge::{Account, Payment, Payments},
};

/// These are in a file, so that each standby inherits them. The slow WAL writer leaves commits in memory for longer.
const SETTINGS: &str = "
synchronous_commit = off
wal_writer_delay = 10s
wal_keep_size = 64MB
";

/// The tables of `service.rs`. The example creates its own.
const ACCOUNT_TABLES: &str = "
CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL DEFAULT 0);
CREATE TABLE cards (id bigint PRIMARY KEY, account bigint NOT NULL);
CREATE TABLE payments (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer bigint NOT NULL,
    idempotency_key text NOT NULL,
    cents bigint NOT NULL,
    account bigint NOT NULL
);
";

pub(crate) struct Database {
    /// The instances' address for the current primary.
    endpoint: Proxy,
    primary: PostgresServer,
}

impl Database {
    pub(crate) async fn start() -> Self {
        let primary = PostgresServer::start_with(&[], &[("postgresql.auto.conf", SETTINGS)]);
        Self { endpoint: Proxy::to(primary.port()).await, primary }
    }

    pub(crate) fn port(&self) -> u16 {
        self.endpoint.port()
    }

    pub(crate) async fn rows(&self) -> Payments {
        let query = "SELECT customer, idempotency_key, cents, id FROM payments";
        let rows = self.primary.client().await.query(query, &[]).await.unwrap();
        rows.iter()
            .map(|row| Payment { customer: row.get(0), key: row.get(1), cents: row.get(2), id: row.get(3) })
            .collect()
    }

    /// Creates the tables of `service.rs`, with an account for each card. The commit is synchronous, so no crash loses it.
    pub(crate) async fn create_accounts(&self) {
        let script = format!(
            "SET synchronous_commit = on;
            {ACCOUNT_TABLES}
            INSERT INTO cards SELECT card, 100 + card FROM generate_series(0, {CARDS} - 1) AS card;
            INSERT INTO accounts SELECT account FROM cards"
        );
        self.primary.client().await.batch_execute(&script).await.unwrap();
    }

    pub(crate) async fn accounts(&self) -> Vec<Account> {
        let query = "SELECT balance, (SELECT coalesce(sum(cents), 0)::bigint FROM payments WHERE account = accounts.id)
            FROM accounts ORDER BY id";
        let rows = self.primary.client().await.query(query, &[]).await.unwrap();
        rows.iter().map(|row| Account { balance: row.get(0), paid: row.get(1) }).collect()
    }

    /// Kills the server after `commits` more payments, and starts it again. Returns the lost rows.
    pub(crate) async fn crash(&mut self, commits: i64) -> Payments {
        let observer = self.primary.client().await;
        let committed = self.kill_after(commits, &observer).await;
        self.primary.start_again();
        self.reopen(&committed).await
    }

    /// Promotes a standby that lacks at least the last `commits` payments. Returns the lost rows.
    pub(crate) async fn fail_over(&mut self, commits: i64) -> Payments {
        let replication = Proxy::to(self.primary.port()).await;
        let standby = PostgresServer::start_standby_of(replication.port());
        let observer = self.primary.client().await;
        let caught_up =
            "SELECT FROM pg_stat_replication WHERE state = 'streaming' AND application_name = 'walreceiver'";
        wait_for(&observer, caught_up).await;
        replication.let_replies_flow(false);
        let committed = self.kill_after(commits, &observer).await;
        drop(replication);
        assert!(standby.value::<bool>("SELECT pg_promote()").await);
        self.primary = standby;
        self.reopen(&committed).await
    }

    /// Kills the primary after `commits` more payments. Returns the rows that it had.
    async fn kill_after(&mut self, commits: i64, observer: &Client) -> Payments {
        let count = observer.prepare("SELECT count(*) FROM payments").await.unwrap();
        let count = async || observer.query_one(&count, &[]).await.unwrap().get::<_, i64>(0);
        let target = count().await + commits;
        // `eventually` backs off, and would miss the moment.
        in_time(LIMIT, async {
            while count().await < target {
                sleep(Duration::from_millis(2)).await;
            }
        })
        .await;
        // Killing all of the server's processes takes a while, so disconnect the instances first.
        self.endpoint.let_requests_flow(false);
        self.endpoint.cut();
        let others =
            "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        wait_for(observer, &format!("SELECT WHERE NOT EXISTS ({others})")).await;
        let committed = self.rows().await;
        self.primary.kill();
        committed
    }

    /// Lets the instances connect again. Returns the `committed` rows that the primary no longer has.
    async fn reopen(&self, committed: &Payments) -> Payments {
        let lost = committed - &self.rows().await;
        self.endpoint.redirect(self.primary.port());
        self.endpoint.cut();
        self.endpoint.let_requests_flow(true);
        lost
    }
}

/// Waits until a query returns a row.
async fn wait_for(client: &Client, query: &str) {
    eventually(LIMIT, || async { !client.query(query, &[]).await.unwrap().is_empty() }).await;
}

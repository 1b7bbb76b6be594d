//! A table of shipments with slow commits, for tests in which a client disconnects during its `COMMIT`.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::sleep;

use crate::{PostgresServer, eventually, in_time};

const SOON: Duration = Duration::from_secs(30);

/// A deferred trigger runs inside `COMMIT`. This one waits for the order's advisory lock.
const SCHEMA: &str = "
    CREATE TABLE shipments (order_id bigint NOT NULL);
    CREATE FUNCTION wait_for_test() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        PERFORM pg_advisory_xact_lock(NEW.order_id);
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER slow_commit AFTER INSERT ON shipments INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION wait_for_test();
";

/// The database, as a test sees it.
pub struct Shipments(Arc<PostgresServer>);

/// The database, as a handler sees it. It does not keep the server running, because a worker of actix-web outlives its test.
#[derive(Clone)]
pub struct Warehouse(Weak<PostgresServer>);

impl Shipments {
    /// Starts a server with the table.
    pub async fn start() -> Self {
        let database = PostgresServer::start();
        database.execute(SCHEMA).await;
        Self(Arc::new(database))
    }

    /// Returns a handle for the code under test.
    pub fn warehouse(&self) -> Warehouse {
        Warehouse(Arc::downgrade(&self.0))
    }

    /// Lets a client disconnect during the commit of `order`, and returns the order's shipments after its retries.
    ///
    /// `send` starts the request, and `hang_up` returns once the server has dropped it. The commit then takes `commit`
    /// longer. Meanwhile, `retry` is called until it returns `true`.
    ///
    /// # Panics
    ///
    /// If a step does not finish in time.
    pub async fn after_hang_up<Client>(
        &self,
        (order, commit): (i64, Duration),
        send: impl Future<Output = Client>,
        hang_up: impl AsyncFnOnce(Client),
        retry: impl AsyncFn() -> bool,
    ) -> i64 {
        let session = self.0.client().await;
        let count =
            async |query: &str| session.query_one(query, &[&order]).await.expect("a row").get::<_, i64>(0);
        let blocked = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid::bigint = $1 AND NOT granted";
        session.execute("SELECT pg_advisory_lock($1)", &[&order]).await.expect("the lock is free");
        let client = send.await;
        eventually(SOON, async || count(blocked).await == 1).await;
        in_time(SOON, hang_up(client)).await;

        // Taking the lock again waits for the commits that were queued for it.
        let finish = format!(
            "SELECT pg_sleep({}); SELECT pg_advisory_unlock({order}); SELECT pg_advisory_xact_lock({order})",
            commit.as_secs_f64()
        );
        let retries = async {
            while !retry().await {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let (finished, ()) = tokio::join!(session.batch_execute(&finish), in_time(SOON, retries));
        finished.expect("the commit finishes");
        count("SELECT count(*) FROM shipments WHERE order_id = $1").await
    }
}

impl Warehouse {
    /// Ships the order unless it has a shipment. Only a lock keeps two such transactions apart.
    pub async fn ship_if_needed(&self, order: i64) {
        self.commit(
            "INSERT INTO shipments SELECT $1 WHERE NOT EXISTS (SELECT FROM shipments WHERE order_id = $1)",
            order,
        )
        .await;
    }

    /// Ships the order, even if it has a shipment. Only `once` keeps a retry from repeating this.
    pub async fn ship(&self, order: i64) {
        self.commit("INSERT INTO shipments VALUES ($1)", order).await;
    }

    async fn commit(&self, statement: &str, order: i64) {
        let mut client = self.0.upgrade().expect("the test is running").client().await;
        let transaction = client.transaction().await.expect("a transaction");
        transaction.execute(statement, &[&order]).await.expect("the statement succeeds");
        transaction.commit().await.expect("the commit succeeds");
    }
}

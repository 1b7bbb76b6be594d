//! Owners that use the store directly, so that a test controls every request.

use distlock::store::{Acquired, Enqueue, Key, OwnerToken, PostgresStore, Store};
use futures_util::FutureExt;
use tokio::time::Instant;

use super::{
    LONG,
    database::{Database, key},
};

/// A database, and one store for all owners.
pub(super) struct Owners {
    pub(super) db: Database,
    pub(super) store: PostgresStore,
}

impl Owners {
    pub(super) async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Returns a database for each way to send a request: alone, which needs READ COMMITTED, and in a batch.
    pub(super) async fn alone_and_batched() -> [Self; 2] {
        [Self::start().await, Self::start_with(&["default_transaction_isolation=serializable"]).await]
    }

    async fn start_with(settings: &[&str]) -> Self {
        let db = Database::start_with(settings).await;
        Self { store: db.store().await, db }
    }

    pub(super) fn owner(&self, key: &Key) -> Owner<'_> {
        Owner { owners: self, key: key.clone(), token: OwnerToken::random() }
    }

    pub(super) async fn holder(&self, key: &Key) -> Owner<'_> {
        let mut holder = self.owner(key);
        let permit = holder.acquire().await.expect("a free permit");
        holder.key = key.at_permit(permit);
        holder
    }

    /// Takes every permit, and returns the holders in the order of their permits.
    pub(super) async fn fill(&self, key: &Key) -> Vec<Owner<'_>> {
        let mut holders = Vec::new();
        for _ in 0..key.permits() {
            holders.push(self.holder(key).await);
        }
        holders.sort_by_key(|holder| holder.key.permit());
        holders
    }

    pub(super) async fn waiter(&self, key: &Key) -> Owner<'_> {
        let waiter = self.owner(key);
        waiter.join().await;
        waiter
    }
}

/// Returns a separate key for each number of permits. Above 64, a semaphore has its own routines.
pub(super) fn semaphore(permits: usize) -> Key {
    key(&format!("pool:{permits}")).with_permits(permits)
}

pub(super) struct Owner<'a> {
    owners: &'a Owners,
    pub(super) key: Key,
    pub(super) token: OwnerToken,
}

impl Owner<'_> {
    /// Sends the request of a call without `wait`, and returns the permit that it got.
    pub(super) async fn acquire(&self) -> Option<usize> {
        permit(&self.owners.store.acquire(&self.key, &self.token, LONG, false).await.unwrap())
    }

    /// Sends the request of a call with `wait`, and returns the permit that it got.
    pub(super) async fn wait(&self) -> Option<usize> {
        let enqueue = Enqueue::new(Instant::now());
        let request = self.owners.store.acquire_or_enqueue(&self.key, &self.token, LONG, false, enqueue);
        permit(&request.await.unwrap())
    }

    /// Joins the wait queue, and stays there without heartbeats.
    pub(super) async fn join(&self) {
        assert_eq!(self.wait().await, None, "the key is not busy");
        self.keep_waiting().await;
    }

    /// Stands in for a waiter's heartbeats. A notification shortens the entry again.
    pub(super) async fn keep_waiting(&self) {
        self.move_expiry("waiters", "1 h").await;
    }

    /// Expires the lease or the place in the wait queue, as if the owner's process had died.
    pub(super) async fn expire(&self) {
        self.move_expiry("leases", "-1 min").await;
        self.move_expiry("waiters", "-1 min").await;
    }

    async fn move_expiry(&self, table: &str, from_now: &str) {
        let update =
            format!("UPDATE distlock.{table} SET expires_at = now() + '{from_now}' WHERE owner = $1");
        self.owners.db.sql.execute(&update, &[&self.stored_token()]).await.unwrap();
    }

    pub(super) fn stored_token(&self) -> String {
        self.token.encode(&mut [0; OwnerToken::MAX_BYTES]).to_owned()
    }

    pub(super) async fn renew(&self) -> bool {
        self.owners.store.renew(&self.key, &self.token, LONG).await.unwrap()
    }

    pub(super) async fn release(&self) -> bool {
        self.owners.store.release(&self.key, &self.token).await.unwrap()
    }

    /// Ends the lease as `at_least` does.
    pub(super) async fn keep_taken(&self) -> bool {
        self.owners.store.keep_taken(&self.key, &self.token, LONG).await.unwrap()
    }

    pub(super) async fn mark_done(&self, result: &str) -> bool {
        self.owners.store.mark_done(&self.key, &self.token, LONG, LONG, result).await.unwrap()
    }

    /// Returns whether the waiter has been notified. A store wakes its own waiters before a release returns.
    pub(super) fn is_woken(&self) -> bool {
        self.owners.store.hint(&self.key, &self.token).now_or_never().is_some()
    }
}

fn permit(acquired: &Acquired) -> Option<usize> {
    match acquired {
        Acquired::Granted { permit, .. } => Some(*permit),
        _ => None,
    }
}

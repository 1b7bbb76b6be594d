//! What a grant carries if the application's transactions can verify it. Only PostgreSQL has such grants.
//!
//! The grant leads back to its store, so tickets keep working through a wrapper that only forwards the public
//! methods of [`Store`](super::Store).
#![cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only PostgreSQL issues grants"))]

use std::{fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use uuid::Uuid;

use super::server_run::{RunCondition, ServerRun};
use crate::types::{error::StoreError, key::Key, token::OwnerToken};

type Reply<T> = futures_util::future::BoxFuture<'static, Result<T, StoreError>>;

/// One grant of a key. It differs from all other grants of that key, even from those to the same owner.
#[doc(hidden)]
pub struct Grant {
    pub(crate) id: Uuid,
    /// The assertion keeps the public types that contain a grant unwind safe.
    pub(crate) database: AssertUnwindSafe<Arc<dyn Database>>,
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Grant").field(&self.id).finish()
    }
}

/// The store behind a grant, and the operations for work that is in that store's database.
pub(crate) trait Database: Send + Sync {
    /// Does what [`Store::end_requests`](super::Store::end_requests) does, which a wrapper may not forward.
    fn end_requests(self: Arc<Self>) -> Reply<()>;

    /// Returns the run of the server that responded last. The server may have restarted since.
    fn latest_run(&self) -> ServerRun;

    /// Returns the server's run if the owner's lease with this grant still exists. Does not extend the lease, and fails
    /// after the response timeout, which includes any time for connecting.
    fn find_lease(self: Arc<Self>, key: &Key, owner: &OwnerToken, grant: Uuid) -> Reply<Option<ServerRun>>;

    /// Stores a record like [`Store::mark_done`](super::Store::mark_done), if the server's run meets `condition`.
    fn create_record(
        self: Arc<Self>,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        window: Duration,
        result: &str,
        condition: &RunCondition,
    ) -> Reply<Created>;

    /// Finds the record that the owner's transaction has committed, and sets its result if one is given. With
    /// `must_release`, also releases the key.
    fn correct_record(
        self: Arc<Self>,
        key: &Key,
        owner: &OwnerToken,
        result: Option<&str>,
        must_release: bool,
    ) -> Reply<Corrected>;
}

/// The result of [`Database::create_record`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Created {
    Yes,
    /// The record is stored, but a transaction that has checked the lease is still open and can roll back.
    BeforeCommit,
    NotOwner,
    /// An open transaction has stored the record, and decides whether it stays.
    InTransaction,
    /// The server has restarted or changed, so the work may be lost.
    Restarted,
}

/// The result of [`Database::correct_record`].
pub(crate) struct Corrected {
    pub(crate) record: RecordState,
    /// The committed result, if it was different.
    pub(crate) replaced: Option<String>,
    pub(crate) is_released: bool,
}

/// What has become of a record that was left to a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordState {
    Committed,
    /// The transaction is still open, as it is after the commit of a savepoint.
    InTransaction,
    Missing,
}

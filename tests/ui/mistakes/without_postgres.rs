//! The guard's PostgreSQL methods in a build without the `postgres` feature.
//!
//! These files are compiled against a `distlock` with all features, so this file includes the stand-ins itself.

use distlock::LockError;

pub struct LockGuard;

#[path = "../../../distlock-core/src/guard/without_postgres.rs"]
mod without_postgres;

pub async fn pay(lock: &LockGuard, first: (), second: ()) -> Result<u64, LockError> {
    lock.ticket();
    lock.done_ticket();
    lock.commit(first).await?;
    Ok(lock.commit_done(second, 7).await?)
}

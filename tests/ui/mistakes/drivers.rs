//! The types of a driver that distlock does not know, such as sqlx 0.8 or deadpool-postgres.

use distlock::{LockGuard, LockManager};

pub struct Pool;
pub struct Transaction;

pub async fn start(locks: &LockManager, pool: &Pool) {
    let _ = locks.check_database(pool).await;
}

pub async fn pay(lock: &LockGuard, tx: Transaction) {
    let _ = lock.commit(tx).await;
}

//! Functions that return a future.

use std::{future::Future, pin::Pin};

use distlock::{LockManager, distributed_lock};

use super::{AppResult, with_fresh_manager};

#[distributed_lock(key = "r:{id}", guard = lock)]
fn returns_by_the_word(id: u64) -> Pin<Box<dyn Future<Output = AppResult<String>> + Send>> {
    return Box::pin(async move { Ok(format!("{} {id}", lock.key())) });
}

#[tokio::test]
async fn a_future_may_be_returned_by_the_word() {
    with_fresh_manager(|_| async {
        assert_eq!(returns_by_the_word(1).await.unwrap(), "r:1 1");
    })
    .await;
}

struct Desk {
    locks: LockManager,
}

/// The futures own what they need, as those of tower's `Service` do.
impl Desk {
    #[distributed_lock(key = "call:{id}", guard = lock)]
    fn call(&mut self, id: u64, _trace: &str) -> Pin<Box<dyn Future<Output = AppResult<String>> + Send>> {
        Box::pin(async move { Ok(format!("{} {id}", lock.key())) })
    }

    #[distributed_lock(key = "own:{id}", locks = self.locks, guard = lock)]
    fn with_its_own_locks(&mut self, id: u64) -> Pin<Box<dyn Future<Output = AppResult<String>> + Send>> {
        Box::pin(async move { Ok(format!("{} {id}", lock.key())) })
    }

    #[distributed_lock(key = "borrows", locks = self.locks)]
    fn borrows(&self) -> impl Future<Output = AppResult<&LockManager>> {
        async move { Ok(&self.locks) }
    }
}

/// Only the key names the reference, as in the extractors of actix-web.
#[distributed_lock(key = "path:{path}", guard = lock)]
fn of_a_path(path: &str) -> Pin<Box<dyn Future<Output = AppResult<String>> + Send>> {
    Box::pin(async move { Ok(lock.key().to_owned()) })
}

#[tokio::test]
async fn a_returned_future_borrows_only_what_its_body_names() {
    with_fresh_manager(|locks| async move {
        let mut desk = Desk { locks: locks.clone() };
        let (one, two) = (desk.call(1, "trace"), desk.with_its_own_locks(2));
        desk.borrows().await.unwrap();
        drop(desk);
        let path = "a/b".to_owned();
        let three = of_a_path(&path);
        drop(path);
        assert_eq!(three.await.unwrap(), "path:a/b");
        assert_eq!(tokio::spawn(distlock::with_manager(locks, one)).await.unwrap().unwrap(), "call:1 1");
        assert_eq!(tokio::spawn(two).await.unwrap().unwrap(), "own:2 2");
    })
    .await;
}

#[tokio::test]
async fn a_function_with_the_manuals_boxed_error_can_be_spawned() {
    #[distributed_lock(key = "boxed", locks = locks)]
    async fn work(locks: LockManager) -> Result<u8, Box<dyn std::error::Error + Send + Sync>> {
        Ok("7".parse()?)
    }
    assert_eq!(tokio::spawn(work(LockManager::in_memory())).await.unwrap().unwrap(), 7);
}

use std::{sync::Arc, time::Duration};

use distlock::{LockError, LockManager, distributed_lock};

fn start_jobs(locks: &LockManager, shop: Arc<Shop>) {
    locks.spawn_loop(Duration::from_secs(5), move || {
        let shop = shop.clone();
        async move { shop.restock().await }
    });
    let state = locks.clone();
    locks.spawn_loop(Duration::from_secs(30), move || lead(state.clone()));
}

impl Shop {
    #[distributed_lock(key = "restock", on_busy = skip, max_hold = "10m")]
    async fn restock(&self) -> Result<(), LockError> {
        self.order_missing_items().await
    }
}

//! Tasks that take one key in turn, for as long as a test lets them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use test_support::{RedisCluster, eventually, in_time};
use tokio::task::JoinSet;

use super::{MINUTE, connect, resource::Resource};

/// Half a lease, and more than a few sections take. A waiter that nobody serves waits for the whole lease.
const GOES_ON: Duration = Duration::from_secs(15);

/// Six tasks with a manager each. They fail if two of them hold the key, or a fencing token falls.
pub(super) struct Load {
    resource: Arc<Resource>,
    ends: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts the tasks. `fenced` says which of them draw fencing tokens.
    pub(super) async fn start(cluster: &RedisCluster, name: &str, fenced: fn(usize) -> bool) -> Self {
        let (resource, ends) = (Arc::<Resource>::default(), Arc::<AtomicBool>::default());
        let mut tasks = JoinSet::new();
        for number in 0..6 {
            let (locks, name, fenced) = (connect(cluster).await, name.to_owned(), fenced(number));
            let (resource, ends) = (Arc::clone(&resource), Arc::clone(&ends));
            tasks.spawn(async move {
                while !ends.load(Ordering::Relaxed) {
                    let until = Instant::now() + Duration::from_millis(100);
                    Arc::clone(&resource).use_it(locks.clone(), name.clone(), fenced, until).await;
                }
            });
        }
        let load = Self { resource, ends, tasks };
        load.goes_on().await;
        load
    }

    /// Waits until the key was taken some more times.
    pub(super) async fn goes_on(&self) {
        let before = self.resource.holds();
        eventually(GOES_ON, async || self.resource.holds() > before + 6).await;
    }

    /// Ends the tasks. Fails if one of them has failed.
    pub(super) async fn end(self) {
        self.ends.store(true, Ordering::Relaxed);
        in_time(MINUTE, self.tasks.join_all()).await;
    }
}

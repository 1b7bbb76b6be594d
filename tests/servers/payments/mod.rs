//! Steady traffic of calls with `once`, which shows whether a failover loses completion records.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use distlock::{LockError, LockManager};
use test_support::{eventually, in_time};
use tokio::{task::JoinSet, time::sleep};

/// Longer than a failover plus the default TTL, for which a grant that got no response can block its key.
const TIMEOUT: Duration = Duration::from_secs(90);
const WINDOW: Duration = Duration::from_secs(3600);

/// Four clients that make one payment after another, each with a new key.
pub(crate) struct Payments {
    url: String,
    clients: JoinSet<()>,
    paid: Arc<Mutex<Vec<String>>>,
    is_stopping: Arc<AtomicBool>,
}

impl Payments {
    /// Starts the clients, and waits until payments succeed.
    pub(crate) async fn start(url: &str) -> Self {
        let mut payments = Self {
            url: url.to_owned(),
            clients: JoinSet::new(),
            paid: Arc::default(),
            is_stopping: Arc::default(),
        };
        for client in 0..4 {
            let locks = manager(url);
            let (paid, is_stopping) = (Arc::clone(&payments.paid), Arc::clone(&payments.is_stopping));
            payments.clients.spawn(async move {
                for number in (0..u32::MAX).take_while(|_| !is_stopping.load(Relaxed)) {
                    let key = format!("payment:{client}:{number}");
                    assert!(pay(&locks, &key).await, "{key} is new");
                    paid.lock().unwrap().push(key);
                }
            });
        }
        payments.continue_for_a_while().await;
        payments
    }

    /// Waits until some more payments have succeeded.
    pub(crate) async fn continue_for_a_while(&self) {
        let count = || self.paid.lock().unwrap().len();
        let before = count();
        eventually(TIMEOUT, async || count() > before + 20).await;
    }

    /// Stops the clients, retries every payment on the current primary, and asserts that none is charged again.
    pub(crate) async fn assert_none_is_repeated(self) {
        self.is_stopping.store(true, Relaxed);
        in_time(TIMEOUT, self.clients.join_all()).await;
        let locks = manager(&self.url);
        let paid = self.paid.lock().unwrap().clone();
        let mut repeated = 0;
        for key in &paid {
            repeated += usize::from(pay(&locks, key).await);
        }
        assert_eq!(repeated, 0, "{repeated} of {} payments were charged again", paid.len());
    }
}

/// Returns a manager that connects in its first call, whose `wait` covers a slow start.
fn manager(url: &str) -> LockManager {
    LockManager::builder().url(url).build().unwrap()
}

/// Returns whether the payment was charged by this call.
async fn pay(locks: &LockManager, key: &str) -> bool {
    let guard = match locks.lock(key).once(WINDOW).wait(TIMEOUT).acquire_once().await {
        Ok(guard) => guard,
        Err(LockError::AlreadyDone { .. }) => return false,
        Err(error) => panic!("{key}: {error}"),
    };
    sleep(Duration::from_millis(10)).await;
    // As in a service, the customer gets the receipt even if the record was not confirmed.
    let _ = guard.complete().await;
    true
}

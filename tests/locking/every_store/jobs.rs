//! Jobs that `spawn_loop` calls, through deployments, hangs and panics.

use std::{
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use distlock::{LockError, LockManager, distributed_lock, fail_if_draining, with_manager};
use test_support::eventually;
use tokio::time::sleep;

use super::{LONG, TIMEOUT, fixture::Fixture};

const PAUSE: Duration = Duration::from_millis(20);
const CUSTOMERS: usize = 500;
/// The customer whose step is running when the first instance is drained.
const INTERRUPTED: usize = 99;

/// The customers that have got their mail, in order.
type Served = Arc<Mutex<Vec<usize>>>;

async fn serve(customer: usize, served: &Served, locks: &LockManager) -> Result<(), LockError> {
    fail_if_draining()?;
    served.lock().unwrap().push(customer);
    if customer == INTERRUPTED {
        // A spawned task is not a part of this function, so the drain rejects its call.
        let probe = || tokio::spawn(locks.lock("probe").run(async {}));
        eventually(TIMEOUT, async || probe().await.unwrap().is_err()).await;
    }
    Ok(())
}

/// Ignores each customer's error, including that of the drain.
#[distributed_lock(key = "mail:week-1", once = LONG, on_busy = skip, detach = false)]
#[distributed_lock(key = "mail", on_busy = skip)]
async fn mail_everybody(served: Served, locks: LockManager) -> Result<(), LockError> {
    let first = served.lock().unwrap().len();
    for customer in first..CUSTOMERS {
        _ = serve(customer, &served, &locks).await;
    }
    Ok(())
}

async fn start_mail(locks: &LockManager, served: &Served) {
    let (state, served) = (locks.clone(), Arc::clone(served));
    let job = move || mail_everybody(Arc::clone(&served), state.clone());
    with_manager(locks.clone(), async { locks.spawn_loop(PAUSE, job) }).await;
}

async fn is_done(locks: &LockManager, key: &str) -> bool {
    locks
        .lock(key)
        .once(LONG)
        .acquire_once()
        .await
        .is_err_and(|error| matches!(error, LockError::AlreadyDone { .. }))
}

on_every_store!(a_deployment_omits_nobody_although_the_job_ignores_the_stop);
async fn a_deployment_omits_nobody_although_the_job_ignores_the_stop(store: Fixture) {
    let ((old, new), served) = (store.two_managers().await, Served::default());
    start_mail(&old, &served).await;
    eventually(TIMEOUT, async || served.lock().unwrap().contains(&INTERRUPTED)).await;
    old.drain(LONG).await;
    assert_eq!(served.lock().unwrap().len(), INTERRUPTED + 1);
    assert!(!is_done(&new, "mail:week-1").await);

    start_mail(&new, &served).await;
    eventually(TIMEOUT, async || served.lock().unwrap().len() >= CUSTOMERS).await;
    new.drain(LONG).await;
    assert_eq!(*served.lock().unwrap(), (0..CUSTOMERS).collect::<Vec<_>>());
    assert!(is_done(&store.manager("three").await, "mail:week-1").await);
}

/// Fails, panics and hangs, and then succeeds.
#[distributed_lock(key = "import", once = LONG, on_busy = skip, detach = false, max_hold = "2s", lock_delay = 0, locks = locks)]
async fn import(
    locks: LockManager,
    runs: Arc<AtomicU32>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    match runs.fetch_add(1, SeqCst) {
        0 => Err("a bad row".into()),
        1 => panic!("a bad row"),
        2 => pending().await,
        _ => Ok(()),
    }
}

on_every_store!(a_job_is_retried_after_an_error_a_panic_and_a_hang);
async fn a_job_is_retried_after_an_error_a_panic_and_a_hang(store: Fixture) {
    let (locks, runs) = (store.manager("one").await, Arc::new(AtomicU32::new(0)));
    let (manager, counter) = (locks.clone(), Arc::clone(&runs));
    locks.spawn_loop(PAUSE, move || import(manager.clone(), Arc::clone(&counter)));
    eventually(TIMEOUT, async || runs.load(SeqCst) >= 4).await;
    sleep(10 * PAUSE).await;
    locks.drain(LONG).await;
    assert_eq!(runs.load(SeqCst), 4);
    assert!(is_done(&store.manager("two").await, "import").await);
}

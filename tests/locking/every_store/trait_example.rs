//! The wrapper in the documentation of the `Store` trait.

use distlock::LockManager;
use test_support::eventually;

use super::{LONG, TIMEOUT, await_waiters, fixture::Fixture};

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/distlock-core/docs/counted_store.rs"));

fn counted(store: &Fixture) -> Counted<Box<dyn Store>> {
    Counted { store: store.store(), renewals: Arc::default() }
}

on_every_store!(the_example_keeps_the_contract);
async fn the_example_keeps_the_contract(store: Fixture) {
    // Connecting prepares the server, which can take longer than the contract allows for one operation.
    store.manager("setup").await;
    let wrapper = counted(&store);
    distlock_store_tests::contract(&wrapper).await;
    distlock_store_tests::permits(&wrapper).await;
    distlock_store_tests::readers(&wrapper).await;
    assert!(wrapper.renewals.load(Ordering::Relaxed) > 0);
}

on_every_store!(the_example_notifies_its_waiters_in_order);
async fn the_example_notifies_its_waiters_in_order(store: Fixture) {
    store.manager("setup").await;
    distlock_store_tests::wait_queue(&counted(&store), &counted(&store)).await;
}

on_every_store!(the_example_lets_no_reader_overtake_a_waiting_writer);
async fn the_example_lets_no_reader_overtake_a_waiting_writer(store: Fixture) {
    let manager = || LockManager::builder().ttl(LONG).store(counted(&store)).build().unwrap();
    let (readers, writers) = (manager(), manager());
    let reading = readers.lock("catalog").shared().acquire().await.unwrap();
    let writer = tokio::spawn(writers.lock("catalog").wait(TIMEOUT * 2).acquire());
    await_waiters(&readers, "catalog", 1).await;
    assert!(readers.lock("catalog").shared().acquire_or_none().await.unwrap().is_none());
    reading.release().await.unwrap();
    writer.await.unwrap().unwrap().release().await.unwrap();
}

/// This manager has been granted no lease, so only the wrapper can pass the shutdown on.
#[tokio::test]
async fn the_example_passes_a_shutdown_on() {
    let store = Fixture::postgres();
    let Fixture::Postgres(server, _) = &store else { unreachable!() };
    store.manager("setup").await.shutdown().await;
    let locks = LockManager::builder().store(counted(&store)).build().unwrap();
    locks.inspect("order").await.unwrap();
    locks.shutdown().await;
    let others = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    eventually(TIMEOUT, async || server.value::<i64>(others).await == 0).await;
}

//! Mutual exclusion, and waiting for a held key.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::LockError;
use tokio::{task::JoinSet, time::sleep};

use super::{TIMEOUT, await_waiters, between_arrivals, fixture::Fixture, holder_of};

on_every_store!(only_one_call_runs_at_a_time);
async fn only_one_call_runs_at_a_time(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let (counter, mut tasks) = (Arc::new(Mutex::new(0)), JoinSet::new());
    for locks in [&one, &two, &one, &two, &one, &two] {
        let (request, counter) = (locks.lock("counter").wait(TIMEOUT), Arc::clone(&counter));
        tasks.spawn(async move {
            for _ in 0..5 {
                // Overlapping calls would lose an increment.
                let increment = async {
                    let before = *counter.lock().unwrap();
                    sleep(Duration::from_millis(2)).await;
                    *counter.lock().unwrap() = before + 1;
                };
                request.clone().run(increment).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(*counter.lock().unwrap(), 30);
}

on_every_store!(a_held_key_is_busy_with_the_label_of_its_holder);
async fn a_held_key_is_busy_with_the_label_of_its_holder(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let guard = one.lock("order").acquire().await.unwrap();
    let error = two.lock("order").acquire().await.unwrap_err();
    let LockError::Busy { holder: Some(holder), .. } = &error else { panic!("{error:?}") };
    assert_eq!((&*holder.key, holder.label.as_deref()), ("order", Some("one")));

    two.lock("another order").run(async {}).await.unwrap();
    guard.release().await.unwrap();
    two.lock("order").run(async {}).await.unwrap();
}

on_every_store!(waiters_of_different_managers_run_in_arrival_order);
async fn waiters_of_different_managers_run_in_arrival_order(store: Fixture) {
    let holder = store.manager("holder").await;
    let guard = holder.lock("order").acquire().await.unwrap();
    let (order, mut waiters) = (Arc::new(Mutex::new(Vec::new())), JoinSet::new());
    for position in 1..=4 {
        let (locks, order) = (store.manager("waiter").await, Arc::clone(&order));
        waiters.spawn(
            locks.lock("order").wait_forever().run(async move { order.lock().unwrap().push(position) }),
        );
        await_waiters(&holder, "order", position).await;
        between_arrivals().await;
    }
    guard.release().await.unwrap();
    for result in waiters.join_all().await {
        result.unwrap();
    }
    assert_eq!(*order.lock().unwrap(), [1, 2, 3, 4]);
}

on_every_store!(a_wait_that_times_out_is_busy_and_leaves_the_queue);
async fn a_wait_that_times_out_is_busy_and_leaves_the_queue(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let guard = one.lock("order").acquire().await.unwrap();
    let wait = Duration::from_millis(200);
    let error = two.lock("order").wait(wait).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Busy { waited, .. } if waited >= wait), "{error:?}");

    await_waiters(&one, "order", 0).await;
    guard.release().await.unwrap();
    assert_eq!(holder_of(&one, "order").await, None);
    one.lock("order").run(async {}).await.unwrap();
}

on_every_store!(the_wait_queue_keeps_the_contract);
async fn the_wait_queue_keeps_the_contract(store: Fixture) {
    // Connecting prepares the server, which can take longer than the contract allows for one operation.
    store.manager("setup").await;
    distlock_store_tests::wait_queue(&*store.store(), &*store.store()).await;
}

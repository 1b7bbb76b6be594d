//! Readers and writers wait in one queue, so neither side starves.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::{
    task::{JoinSet, yield_now},
    time::sleep,
};

use super::{
    TIMEOUT, assert_readers_and_writers_take_turns, await_waiters, granted, read, reader, reader_count,
    wait_for, write, writer,
};
use crate::every_store::fixture::Fixture;

on_every_store!(a_reader_behind_a_waiting_writer_waits_or_is_busy);
async fn a_reader_behind_a_waiting_writer_waits_or_is_busy(store: Fixture) {
    let (one, two) = store.two_managers().await;
    assert_readers_and_writers_take_turns(&one, &two).await;
}

on_every_store!(readers_that_always_overlap_do_not_starve_a_writer);
async fn readers_that_always_overlap_do_not_starve_a_writer(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let mut reading = read(&one).await;
    let waiting = wait_for(writer(&two));
    // Each reader stays until the next one has the key, so this only ends if a reader is refused.
    while let Some(next) = reader(&one).acquire_or_none().await.unwrap() {
        std::mem::replace(&mut reading, next).release().await.unwrap();
        yield_now().await;
    }
    reading.release().await.unwrap();
    granted(waiting).await.release().await.unwrap();
}

on_every_store!(writers_that_always_wait_do_not_starve_a_reader);
async fn writers_that_always_wait_do_not_starve_a_reader(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let writing = write(&one).await;
    let mut writers = JoinSet::new();
    for locks in [&one, &one, &two, &two].map(Clone::clone) {
        writers.spawn(async move {
            while writer(&locks).wait_forever().run(sleep(Duration::from_millis(2))).await.is_ok() {}
        });
    }
    await_waiters(&one, 2).await;
    let waiting = wait_for(reader(&one));
    await_waiters(&one, 3).await;
    writing.release().await.unwrap();
    let _reading = granted(waiting).await;
    assert!(writers.try_join_next().is_none(), "a writer failed");
}

on_every_store!(readers_that_waited_for_a_writer_hold_the_key_together);
async fn readers_that_waited_for_a_writer_hold_the_key_together(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let writing = write(&one).await;
    let waiting: Vec<_> = [&one, &two].into_iter().cycle().take(100).map(reader).map(wait_for).collect();
    await_waiters(&one, 2).await;
    writing.release().await.unwrap();
    let _guards = join_all(waiting.into_iter().map(granted)).await;
    assert_eq!(reader_count(&one).await, 100);
}

// A runtime's readers all send a request once one of them has the key, and only one of them stays in the queue.
on_every_store!(a_refused_reader_keeps_its_position_between_two_writers);
async fn a_refused_reader_keeps_its_position_between_two_writers(store: Fixture) {
    let ((one, two), three) = (store.two_managers().await, store.manager("three").await);
    // The store calculates a waiter's arrival from its latest request, so that request's latency counts against
    // the waiter. The order is only defined for arrivals that are further apart than that latency.
    let between_arrivals = || sleep(Duration::from_secs(1));
    let writing = write(&one).await;
    let first_reader = wait_for(reader(&one));
    await_waiters(&one, 1).await;
    between_arrivals().await;
    let first_writer = wait_for(writer(&two));
    await_waiters(&one, 2).await;
    between_arrivals().await;
    let second_reader = wait_for(reader(&one));
    between_arrivals().await;
    let second_writer = wait_for(writer(&three));
    await_waiters(&one, 3).await;
    let _third_reader = wait_for(reader(&one));
    sleep(Duration::from_millis(100)).await;

    writing.release().await.unwrap();
    let reading = granted(first_reader).await;
    await_waiters(&one, 3).await;
    reading.release().await.unwrap();
    let writing = granted(first_writer).await;
    await_waiters(&one, 2).await;
    writing.release().await.unwrap();
    tokio::select! {
        _ = granted(second_reader) => {}
        _ = granted(second_writer) => panic!("a later writer overtook the reader"),
    }
}

on_every_store!(a_writer_that_gives_up_lets_the_readers_behind_it_in);
async fn a_writer_that_gives_up_lets_the_readers_behind_it_in(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let _reading = read(&one).await;
    let impatient = wait_for(writer(&two));
    await_waiters(&one, 1).await;
    let behind = tokio::spawn(reader(&one).wait(TIMEOUT).acquire());
    await_waiters(&one, 2).await;
    impatient.abort();
    let _also_reading = behind.await.unwrap().unwrap();
    assert_eq!(reader_count(&one).await, 2);
}

on_every_store!(writers_that_give_up_in_turn_do_not_starve_a_reader);
async fn writers_that_give_up_in_turn_do_not_starve_a_reader(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let _reading = read(&one).await;
    let first_writer = wait_for(writer(&two));
    await_waiters(&one, 1).await;
    let behind = wait_for(reader(&one));
    await_waiters(&one, 2).await;
    // The store calculates arrivals from requests, whose latencies differ.
    sleep(Duration::from_secs(1)).await;
    let second_writer = wait_for(writer(&two));
    yield_now().await;

    // The second writer inherits the first one's entry in the store's queue.
    first_writer.abort();
    let _also_reading = granted(behind).await;
    assert!(!second_writer.is_finished());
    await_waiters(&one, 1).await;
}

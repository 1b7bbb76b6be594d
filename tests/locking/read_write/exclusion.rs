//! Readers overlap each other, and never a writer.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use distlock::{HolderKind, LockError, LockManager};
use futures_util::future::{join, join_all};
use tokio::time::sleep;

use super::{KEY, await_waiters, granted, is_busy, read, reader, reader_count, wait_for, write, writer};
use crate::every_store::fixture::Fixture;

on_every_store!(the_store_keeps_the_contract_for_readers);
async fn the_store_keeps_the_contract_for_readers(store: Fixture) {
    distlock_store_tests::readers(&*store.store()).await;
}

on_every_store!(a_hundred_readers_hold_the_key_until_the_last_one_releases);
async fn a_hundred_readers_hold_the_key_until_the_last_one_releases(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let mut guards = join_all([&one, &two].into_iter().cycle().take(100).map(read)).await;
    assert_eq!(reader_count(&one).await, 100);

    let last = guards.swap_remove(50);
    for released in join_all(guards.into_iter().map(distlock::LockGuard::release)).await {
        released.unwrap();
    }
    assert!(is_busy(writer(&two)).await);
    last.release().await.unwrap();
    let _writing = write(&two).await;
    assert!(is_busy(reader(&one)).await);
}

on_every_store!(no_writer_overlaps_another_holder_under_load);
async fn no_writer_overlaps_another_holder_under_load(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let (readers, writers) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let keep_reading = async |locks: &LockManager| {
        for _ in 0..8 {
            let work = async {
                readers.fetch_add(1, SeqCst);
                assert_eq!(writers.load(SeqCst), 0, "a reader started during a write");
                sleep(Duration::from_millis(3)).await;
                readers.fetch_sub(1, SeqCst);
            };
            reader(locks).wait_forever().run(work).await.unwrap();
        }
    };
    let keep_writing = async |locks: &LockManager| {
        for _ in 0..4 {
            let work = async {
                assert_eq!(writers.fetch_add(1, SeqCst), 0, "a writer started during a write");
                assert_eq!(readers.load(SeqCst), 0, "a writer started during a read");
                sleep(Duration::from_millis(3)).await;
                writers.fetch_sub(1, SeqCst);
            };
            writer(locks).wait_forever().run(work).await.unwrap();
        }
    };
    let managers = [&one, &two];
    let reading = join_all((0..20).map(|index| keep_reading(managers[index % 2])));
    let writing = join_all((0..4).map(|index| keep_writing(managers[index % 2])));
    join(reading, writing).await;
}

on_every_store!(readers_are_reported_as_one_holder_with_their_number);
async fn readers_are_reported_as_one_holder_with_their_number(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let _guards = [read(&one).await, read(&one).await, read(&two).await];
    let mut holders = vec![two.inspect(KEY).await.unwrap().unwrap()];
    let mut listed = two.list("");
    while let Some(holder) = listed.next().await {
        holders.push(holder.unwrap());
    }
    assert_eq!(holders.len(), 2, "one from `inspect` and one from `list`: {holders:?}");
    assert_eq!(holders[0].id(), holders[1].id());
    for holder in &holders {
        assert_eq!((&*holder.key, holder.label.as_deref()), (KEY, Some("readers")));
        assert_eq!(holder.kind, HolderKind::Shared);
        assert_eq!(holder.readers, Some(3));
    }
    let busy = writer(&two).acquire().await.unwrap_err().to_string();
    assert!(busy.contains("held by readers"), "{busy}");
}

on_every_store!(a_nested_call_is_reentrant_for_readers_and_writers);
async fn a_nested_call_is_reentrant_for_readers_and_writers(store: Fixture) {
    let locks = store.manager("one").await;
    for (outer, inner) in
        [(reader(&locks), reader(&locks)), (reader(&locks), writer(&locks)), (writer(&locks), reader(&locks))]
    {
        let nested = outer.run(async { inner.wait_forever().acquire().await }).await.unwrap();
        assert!(matches!(nested, Err(LockError::Reentrant { .. })), "{nested:?}");
    }
}

// The documented limit of the check for nested calls.
on_every_store!(a_reader_under_a_guard_is_only_detected_inside_run);
async fn a_reader_under_a_guard_is_only_detected_inside_run(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let guard = read(&one).await;
    let nested = guard.run(reader(&one).acquire()).await.unwrap();
    assert!(matches!(nested, Err(LockError::Reentrant { .. })), "{nested:?}");

    assert!(!is_busy(reader(&one)).await, "while no writer waits");
    let _waiting = wait_for(writer(&two));
    await_waiters(&one, 1).await;
    assert!(is_busy(reader(&one)).await, "behind a writer");
}

on_every_store!(a_reader_of_several_keys_shares_each_of_them);
async fn a_reader_of_several_keys_shares_each_of_them(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let first = one.lock_all(["a", "b"]).shared().acquire().await.unwrap();
    let second = two.lock_all(["b", "c"]).shared().wait_forever().acquire().await.unwrap();
    for key in ["a", "b", "c"] {
        assert!(is_busy(one.lock(key)).await, "{key}");
    }
    first.release().await.unwrap();
    assert!(!is_busy(one.lock("a")).await);
    assert!(is_busy(one.lock("b")).await);
    second.release().await.unwrap();
    one.lock_all(["b", "c"]).run(async {}).await.unwrap();
}

on_every_store!(a_writers_fencing_tokens_increase_across_readers);
async fn a_writers_fencing_tokens_increase_across_readers(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let first = writer(&one).fenced().acquire().await.unwrap();
    let earlier = first.fencing_token().unwrap();
    first.release().await.unwrap();

    let reading = read(&one).await;
    assert_eq!(reading.fencing_token(), None);
    let waiting = wait_for(writer(&two).fenced());
    await_waiters(&one, 1).await;
    reading.release().await.unwrap();
    assert!(granted(waiting).await.fencing_token().unwrap() > earlier);
}

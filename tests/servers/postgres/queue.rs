//! Who gets a free permit, and whom the server wakes. Dead waiters and expired leases count for neither.

use std::cmp::Reverse;

use distlock::store::{Acquired, Key, Store};

use super::{
    LONG,
    database::key,
    owners::{Owners, semaphore},
};

const WRITER: usize = 0;
const READER: usize = 1;

/// Returns the keys of a [`WRITER`] and of a [`READER`].
fn writer_and_reader(name: &str) -> [Key; 2] {
    [key(name), key(name).with_shared(true)]
}

#[tokio::test]
async fn a_dead_waiter_does_not_keep_a_free_permit_from_a_new_call() {
    let owners = Owners::start().await;
    for permits in [1, 2, 65] {
        let key = semaphore(permits);
        let holders = owners.fill(&key).await;
        owners.waiter(&key).await.expire().await;
        assert!(holders[0].release().await);
        assert_eq!(owners.owner(&key).acquire().await, Some(0), "{permits} permits");
    }
}

#[tokio::test]
async fn a_dead_waiter_is_not_counted() {
    let (owners, key) = (Owners::start().await, key("account"));
    owners.holder(&key).await;
    let (dead, _live) = (owners.waiter(&key).await, owners.waiter(&key).await);
    dead.expire().await;
    assert_eq!(owners.store.inspect(&key).await.unwrap().unwrap().waiters, Some(1));
    assert_eq!(owners.db.value::<i64>("SELECT waiters FROM distlock.holders").await, 1);
}

#[tokio::test]
async fn a_grant_leaves_the_other_waiters_in_the_queue() {
    let owners = Owners::start().await;
    for permits in [1, 2, 65] {
        let (key, last) = (semaphore(permits), permits - 1);
        let holders = owners.fill(&key).await;
        let (first, second) = (owners.waiter(&key).await, owners.waiter(&key).await);
        assert!(holders[last].release().await);
        first.keep_waiting().await;
        assert_eq!(first.wait().await, Some(last));
        assert_eq!(owners.store.inspect(&key).await.unwrap().unwrap().waiters, Some(1), "{permits} permits");

        assert!(first.release().await);
        second.keep_waiting().await;
        assert_eq!(owners.owner(&key).acquire().await, None, "{permits} permits");
        assert_eq!(second.wait().await, Some(last));
    }
    // The store repeats a failed statement in a batch, so only the server's log would show the failure.
    let log = owners.db.server.log();
    assert!(!log.contains("duplicate key"), "{log}");
}

#[tokio::test]
async fn a_new_waiter_does_not_overtake_although_its_token_sorts_first() {
    let owners = Owners::start().await;
    for permits in [1, 2, 65] {
        let (key, last) = (semaphore(permits), permits - 1);
        let holders = owners.fill(&key).await;
        let mut waiters = [owners.owner(&key), owners.owner(&key)];
        waiters.sort_by_key(|waiter| Reverse(waiter.stored_token()));
        let [first, second] = waiters;
        first.join().await;
        assert!(holders[last].release().await);
        first.keep_waiting().await;
        // The second request comes from inside the queue.
        for _ in 0..2 {
            assert_eq!(second.wait().await, None, "{permits} permits");
        }
        assert_eq!(first.wait().await, Some(last));
    }
}

#[tokio::test]
async fn an_expired_permit_goes_to_the_waiter_and_not_to_a_repeat_of_its_acquire() {
    let owners = Owners::start().await;
    for permits in [2, 65] {
        let key = semaphore(permits);
        let stalled = owners.fill(&key).await.pop().unwrap();
        let waiter = owners.waiter(&key).await;
        stalled.expire().await;
        let repeat = owners.store.acquire(&key, &stalled.token, LONG, false).await.unwrap();
        // The remaining time is that of the leases that are still held.
        let is_busy = matches!(repeat, Acquired::Busy { remaining, .. } if remaining > Some(LONG / 2));
        assert!(is_busy, "{permits} permits: {repeat:?}");
        assert_eq!(waiter.wait().await, Some(permits - 1));
    }
}

#[tokio::test]
async fn a_waiter_with_a_lower_limit_does_not_block_a_permit_that_it_cannot_use() {
    let (owners, key) = (Owners::start().await, semaphore(2));
    owners.holder(&key).await;
    owners.waiter(&key.clone().with_permits(1)).await;
    assert_eq!(owners.owner(&key).acquire().await, Some(1));
}

#[tokio::test]
async fn a_large_semaphore_leaves_a_low_permit_to_a_small_one_despite_the_queue() {
    let (owners, large) = (Owners::start().await, semaphore(65));
    let holders = owners.fill(&large).await;
    // None of these is ahead of `first`: one is dead, one can only use permit 0, and one arrives later.
    owners.waiter(&large).await.expire().await;
    owners.waiter(&large.clone().with_permits(1)).await;
    let (first, later) = (owners.waiter(&large).await, owners.waiter(&large).await);
    holders[1].expire().await;
    holders[64].expire().await;
    assert_eq!(first.wait().await, Some(64));
    assert!(later.release().await);
    assert_eq!(owners.owner(&large.with_permits(2)).acquire().await, Some(1));
}

#[tokio::test]
async fn a_release_wakes_the_waiter_behind_a_dead_one() {
    let owners = Owners::start().await;
    for (dead, live) in [(WRITER, WRITER), (WRITER, READER), (READER, WRITER), (READER, READER)] {
        let keys = writer_and_reader(&format!("catalog:{dead}:{live}"));
        let holder = owners.holder(&keys[WRITER]).await;
        let (dead, live) = (owners.waiter(&keys[dead]).await, owners.waiter(&keys[live]).await);
        dead.expire().await;
        assert!(holder.release().await);
        assert!(live.is_woken(), "{:?}", live.key);
    }
}

#[tokio::test]
async fn a_waiter_that_gives_up_only_wakes_the_next_one_once_the_lease_has_expired() {
    let owners = Owners::start().await;
    for kind in [WRITER, READER] {
        let keys = writer_and_reader(&format!("catalog:{kind}"));
        let holder = owners.holder(&keys[WRITER]).await;
        let (first, second) = (owners.waiter(&keys[WRITER]).await, owners.waiter(&keys[WRITER]).await);
        let next = owners.waiter(&keys[kind]).await;
        assert!(first.release().await);
        assert!(!second.is_woken() && !next.is_woken(), "{:?}", next.key);
        holder.expire().await;
        assert!(second.release().await);
        assert!(next.is_woken(), "{:?}", next.key);
    }
}

#[tokio::test]
async fn a_writer_that_gives_up_wakes_the_reader_behind_it_while_others_read() {
    let (owners, [writing, reading]) = (Owners::start().await, writer_and_reader("catalog"));
    owners.holder(&reading).await;
    let (writer, reader) = (owners.waiter(&writing).await, owners.waiter(&reading).await);
    assert!(writer.release().await);
    assert!(reader.is_woken());
}

/// The waiter would otherwise sleep until its heartbeat, although the key may expire much sooner.
#[tokio::test]
async fn at_least_wakes_the_first_waiter_to_read_the_new_expiry() {
    let owners = Owners::start().await;
    for kind in [WRITER, READER] {
        let keys = writer_and_reader(&format!("catalog:{kind}"));
        let (holder, waiter) = (owners.holder(&keys[WRITER]).await, owners.waiter(&keys[kind]).await);
        assert!(holder.keep_taken().await);
        assert!(waiter.is_woken(), "{:?}", waiter.key);
    }
}

#[tokio::test]
async fn a_release_wakes_the_first_waiter_whose_limit_includes_the_permit() {
    let owners = Owners::start().await;
    for permits in [2, 66] {
        let key = semaphore(permits);
        let holders = owners.fill(&key).await;
        let narrow = owners.waiter(&key.clone().with_permits(permits - 1)).await;
        let wide = owners.waiter(&key).await;
        assert!(holders[permits - 1].release().await);
        assert_eq!((narrow.is_woken(), wide.is_woken()), (false, true), "{permits} permits");

        assert_eq!(wide.wait().await, Some(permits - 1));
        assert!(holders[0].release().await);
        assert!(narrow.is_woken(), "{permits} permits");
    }
}

//! Checks handoffs: a release grants the key to the next waiter, which needs no further acquire request.

use std::time::Duration;

use distlock_core::Acquired;
use tokio::time::sleep;

use crate::{
    claim::{TTL, claim, complete},
    owner::Owner,
    queues::{Fixture, HEAD_START, Handles, IDEMPOTENT, LATER, LEAVES},
    waiter::{HANDS_OVER, INCREASES, Waiter},
};

const REGISTERS: &str = "Returns `false` if the store could not notify the owner of a hand-over.";
const EXPIRES: &str = "How long the lease lasts from `since` unless it is renewed.";
const NOT_THE_OWNER: &str = "Returns `false` and changes nothing if the owner does not hold the key.";

pub(crate) async fn check(handles: Handles<'_>) {
    an_unclaimed_hand_over_expires(handles).await;
    a_named_waiter_gets_a_rising_token(handles).await;
    // Test both directions, because a store may treat waiters in its own process differently.
    for handles in [handles, Handles { one: handles.two, two: handles.one, ..handles }] {
        a_named_waiter_is_served_if_it_has_waited_longest(handles).await;
        a_named_waiter_stays_behind_one_that_has_waited_longer(handles).await;
        a_release_by_another_owner_hands_nothing_over(handles).await;
    }
}

async fn an_unclaimed_hand_over_expires(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "hanging").await;
    let ttl = Duration::from_millis(100);
    let hanging = fixture.waiter_at_two("the stalled waiter").ttl(ttl);
    hanging.join().await;
    sleep(LATER).await;
    let next = fixture.waiter_at_one("the next waiter");
    next.join().await;
    fixture.holder.assert_release().await;
    hanging.await_turn().await;
    sleep(ttl * 2).await;
    hanging.claim(!hanging.owner.renew(TTL).await, EXPIRES, "an expired handoff was renewed");
    let granted = next.attempt().await;
    next.claim(granted == Acquired::granted(None), EXPIRES, granted);
    next.owner.assert_release().await;
}

async fn a_named_waiter_gets_a_rising_token(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "named and fenced").await;
    fixture.holder.assert_release().await;
    let holder = Owner::new(handles.one, &fixture.key);
    let last = holder.take_fenced().await;
    let first = fixture.waiter_at_one("the first waiter").fenced();
    first.join().await;
    sleep(LATER).await;
    let second = fixture.waiter_at_two("the second waiter").fenced();
    second.join().await;
    holder.assert_release().await;
    let last = first.assert_served_above(last).await;
    let named = fixture.waiter_at_one("the handoff candidate").fenced();
    first.claim(named.register(), REGISTERS, "`register_waiter` is false");
    release_to(&first.owner, &named).await;
    let last = second.assert_served_above(last).await;
    named.join().await;
    second.owner.assert_release().await;
    let last = named.assert_served_above(last).await;
    named.owner.assert_release().await;
    let next = Owner::new(handles.two, &fixture.key);
    let fence = next.take_fenced().await;
    claim(fence > last, INCREASES, (last, fence));
    next.assert_release().await;
}

/// Releases the key, and passes a waiter from the same process as the candidate for the handoff.
async fn release_to(owner: &Owner<'_>, next: &Waiter<'_>) {
    let release = owner.store.release_and_hand_over(&owner.key, &owner.token, next.as_next());
    let released = complete("release_and_hand_over", release).await;
    claim(released, HANDS_OVER, "returned false, although the owner holds the key");
}

/// Uses the first handle's wait queue once, so that the handle is ready to receive handoff notifications.
async fn warm_up(fixture: &Fixture<'_>) {
    let waiter = fixture.waiter_at_one("the waiter that came before");
    waiter.join().await;
    claim(waiter.owner.release().await, LEAVES, "the release of a queued owner returned false");
}

async fn a_named_waiter_is_served_if_it_has_waited_longest(handles: Handles<'_>) {
    for has_rival in [false, true] {
        let fixture = Fixture::new(handles, "named").await;
        warm_up(&fixture).await;
        let named = fixture.waiter_at_one("the handoff candidate").backdated(HEAD_START);
        claim(named.register(), REGISTERS, "`register_waiter` is false on a handle that has had waiters");
        let rival = fixture.waiter_at_two("the competing waiter");
        if has_rival {
            rival.join().await;
        }
        release_to(&fixture.holder, &named).await;
        named.assert_served().await;
        if has_rival {
            rival.assert_not_served().await;
        }
        named.owner.assert_release().await;
        if has_rival {
            rival.assert_served().await;
            rival.owner.assert_release().await;
        }
        fixture.holder.assert_free("Releases the owner's lease.").await;
    }
}

async fn a_named_waiter_stays_behind_one_that_has_waited_longer(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "behind").await;
    warm_up(&fixture).await;
    let rival = fixture.waiter_at_two("the waiter that has waited longer");
    rival.join().await;
    sleep(LATER).await;
    let named = fixture.waiter_at_one("the handoff candidate");
    claim(named.register(), REGISTERS, "`register_waiter` is false on a handle that has had waiters");
    release_to(&fixture.holder, &named).await;
    rival.assert_served().await;
    named.assert_not_served().await;
    // The release may or may not have queued this waiter. After its own request, it must be queued exactly
    // once.
    named.join().await;
    rival.owner.assert_release().await;
    named.assert_served().await;
    named.owner.assert_release().await;
    named.owner.assert_free(IDEMPOTENT).await;
}

async fn a_release_by_another_owner_hands_nothing_over(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "not the owner").await;
    let waiter = fixture.waiter_at_one("the waiter");
    waiter.join().await;
    let other = Owner::new(handles.one, &fixture.key);
    let release = handles.one.release_and_hand_over(&fixture.key, &other.token, waiter.as_next());
    let released = complete("release_and_hand_over", release).await;
    claim(!released, NOT_THE_OWNER, "returned true");
    waiter.assert_not_served().await;
    let remaining = fixture.holder.remaining().await;
    claim(remaining > TTL / 2, NOT_THE_OWNER, remaining);
    // A handoff candidate that was not served sends its own request.
    waiter.join().await;
    fixture.holder.assert_release().await;
    waiter.assert_served().await;
    waiter.owner.assert_release().await;
    fixture.holder.assert_free("Releases the owner's lease.").await;
}

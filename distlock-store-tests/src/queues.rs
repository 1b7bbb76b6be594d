//! Checks the order of wait queues: the longest-waiting waiter gets the key, regardless of its store handle.

use std::time::Duration;

use distlock_core::{Acquired, Enqueue, Key, Store};
use tokio::time::{Instant, sleep};

use crate::{
    claim::{Keys, TTL, claim},
    owner::Owner,
    waiter::{ENQUEUES, INCREASES, LONGEST, RENEW, Serving, Waiter},
};

pub(crate) const LEAVES: &str = "If the owner is queued, removes it from the wait queue and returns `true`.";
pub(crate) const IDEMPOTENT: &str =
    "An operation may be sent twice, and the repeat must have no further effect.";

/// The gap between the response to one waiter and the arrival of the next, if their order matters.
pub(crate) const LATER: Duration = Duration::from_millis(50);

/// The lead of a waiter that sends a request after a later waiter has joined. A store that converts the start of
/// the wait to its server's clock is off by the latency of that request, so the lead must exceed any latency.
pub(crate) const HEAD_START: Duration = Duration::from_secs(5);

/// Two handles to one store, and how that store may serve its waiters.
#[derive(Clone, Copy)]
pub(crate) struct Handles<'a> {
    pub(crate) one: &'a dyn Store,
    pub(crate) two: &'a dyn Store,
    pub(crate) serving: Serving,
}

/// A key that is held through the first handle.
pub(crate) struct Fixture<'a> {
    handles: Handles<'a>,
    pub(crate) key: Key,
    pub(crate) holder: Owner<'a>,
}

impl<'a> Fixture<'a> {
    pub(crate) async fn new(handles: Handles<'a>, name: &str) -> Self {
        let key = Keys::new().key(name);
        let holder = Owner::new(handles.one, &key);
        holder.take(TTL).await;
        Self { handles, key, holder }
    }

    pub(crate) fn waiter_at_one(&self, name: &'static str) -> Waiter<'a> {
        Waiter::new(name, self.handles.one, &self.key, self.handles.serving)
    }

    pub(crate) fn waiter_at_two(&self, name: &'static str) -> Waiter<'a> {
        Waiter::new(name, self.handles.two, &self.key, self.handles.serving)
    }
}

pub(crate) async fn check(handles: Handles<'_>) {
    a_free_key_is_granted(handles).await;
    the_longest_waiting_is_served_first(handles).await;
    waiters_are_ordered_by_wait_start(handles).await;
    a_release_wakes_a_pending_hint(handles).await;
    a_repeated_attempt_is_idempotent(handles).await;
    an_attempt_after_the_release_is_granted(handles).await;
    a_waiter_that_gives_up_is_not_served(handles).await;
    an_expired_key_goes_to_the_longest_waiting(handles).await;
    fenced_waiters_get_rising_tokens(handles).await;
}

async fn a_free_key_is_granted(handles: Handles<'_>) {
    for contended in [false, true] {
        let key = Keys::new().key("free");
        let first = Waiter::new("the first waiter", handles.one, &key, handles.serving);
        let second = Waiter::new("the second waiter", handles.two, &key, handles.serving);
        let granted = first.attempt_with(Enqueue::new(Instant::now()).contended(contended)).await;
        first.claim(granted == Acquired::granted(None), ENQUEUES, granted);
        first.claim(!first.is_queued(), ENQUEUES, "the owner holds the key and is queued");
        let denied = second.attempt_with(Enqueue::new(Instant::now()).contended(contended)).await;
        second.claim(matches!(denied, Acquired::Busy { .. }), ENQUEUES, denied);
        second.claim(second.is_queued(), ENQUEUES, "`is_queued` is false after a `Busy` result");
        first.owner.assert_release().await;
        second.assert_served().await;
        second.owner.assert_release().await;
        second.owner.assert_free("Releases the owner's lease.").await;
    }
}

async fn the_longest_waiting_is_served_first(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "order").await;
    let waiters = [
        fixture.waiter_at_one("the first waiter").backdated(HEAD_START * 3),
        fixture.waiter_at_two("the second waiter").backdated(HEAD_START * 2),
        fixture.waiter_at_two("the third waiter").backdated(HEAD_START),
        fixture.waiter_at_one("the last waiter"),
    ];
    for waiter in &waiters {
        waiter.join().await;
    }
    fixture.holder.assert_release().await;
    for at in 0..waiters.len() {
        if let Some(next) = waiters.get(at + 1) {
            next.assert_cannot_overtake().await;
        }
        waiters[at].assert_served().await;
        for behind in &waiters[at + 1..] {
            behind.assert_not_served().await;
        }
        waiters[at].owner.assert_release().await;
    }
    fixture.holder.assert_free("Releases the owner's lease.").await;
}

async fn waiters_are_ordered_by_wait_start(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "since").await;
    let first = fixture.waiter_at_two("the waiter that waited longer").backdated(HEAD_START);
    let second = fixture.waiter_at_one("the waiter that enqueued first");
    second.join().await;
    first.join().await;
    fixture.holder.assert_release().await;
    second.assert_cannot_overtake().await;
    first.assert_served().await;
    second.assert_not_served().await;
    first.owner.assert_release().await;
    second.assert_served().await;
    second.owner.assert_release().await;
}

async fn a_release_wakes_a_pending_hint(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "before").await;
    let waiter = fixture.waiter_at_two("the waiter");
    waiter.join().await;
    let release = async {
        sleep(LATER).await;
        fixture.holder.assert_release().await;
    };
    let ((), _) = tokio::join!(release, waiter.assert_served());
    waiter.owner.assert_release().await;
}

async fn a_repeated_attempt_is_idempotent(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "repeated").await;
    let first = fixture.waiter_at_one("the first waiter").backdated(HEAD_START);
    first.join().await;
    let second = fixture.waiter_at_two("the second waiter");
    second.join().await;
    for waiter in [&first, &second, &first] {
        waiter.join().await;
    }
    fixture.holder.assert_release().await;
    second.assert_cannot_overtake().await;
    first.assert_served().await;
    first.owner.assert_release().await;
    second.assert_served().await;
    second.owner.assert_release().await;
    second.owner.assert_free(IDEMPOTENT).await;
}

async fn an_attempt_after_the_release_is_granted(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "asked").await;
    let waiter = fixture.waiter_at_two("the waiter");
    waiter.join().await;
    fixture.holder.assert_release().await;
    // Simulate a lost hint. The key is either the waiter's already, or free for it to acquire.
    let granted = waiter.attempt().await;
    waiter.claim(granted == Acquired::granted(None), handles.serving.rule(), granted);
    let remaining = waiter.owner.remaining().await;
    waiter.claim(remaining > TTL / 2, "The owner holds the key for the requested TTL.", remaining);
    waiter.owner.assert_release().await;
    waiter.owner.assert_free(IDEMPOTENT).await;
}

async fn a_waiter_that_gives_up_is_not_served(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "given up").await;
    let leaving = fixture.waiter_at_two("the waiter that gives up");
    leaving.join().await;
    sleep(LATER).await;
    let staying = fixture.waiter_at_one("the waiter that stays");
    staying.join().await;
    claim(leaving.owner.release().await, LEAVES, "the release of a queued owner returned false");
    leaving.claim(!leaving.is_queued(), LEAVES, "`is_queued` is true after the release");
    claim(!leaving.owner.release().await, IDEMPOTENT, "a second release returned true");
    fixture.holder.assert_release().await;
    staying.assert_served().await;
    leaving.assert_not_served().await;
    staying.owner.assert_release().await;
    staying.owner.assert_free(LEAVES).await;
}

async fn an_expired_key_goes_to_the_longest_waiting(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "lapsed").await;
    let first = fixture.waiter_at_two("the first waiter").backdated(HEAD_START);
    first.join().await;
    let second = fixture.waiter_at_one("the second waiter");
    second.join().await;
    // Shorten the lease only now, so that it cannot expire before both waiters have joined.
    let ttl = Duration::from_millis(100);
    claim(fixture.holder.renew(ttl).await, RENEW, "a renewal that shortens the lease returned false");
    sleep(ttl * 2).await;
    let denied = second.attempt().await;
    second.claim(matches!(denied, Acquired::Busy { .. }), LONGEST, denied);
    let granted = first.attempt().await;
    first.claim(granted == Acquired::granted(None), LONGEST, granted);
    first.owner.assert_release().await;
    second.assert_served().await;
    second.owner.assert_release().await;
}

async fn fenced_waiters_get_rising_tokens(handles: Handles<'_>) {
    let fixture = Fixture::new(handles, "fenced").await;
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
    let again = first.attempt().await;
    first.claim(again == Acquired::granted(Some(last)), IDEMPOTENT, (last, again));
    first.owner.assert_release().await;
    let last = second.assert_served_above(last).await;
    second.owner.assert_release().await;
    let next = Owner::new(handles.two, &fixture.key);
    let fence = next.take_fenced().await;
    claim(fence > last, INCREASES, (last, fence));
    next.assert_release().await;
}

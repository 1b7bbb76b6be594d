//! What operators use: inspecting, listing, force unlock and graceful shutdown.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use distlock::{HolderKind, HolderStream, LockError, LockRequest, LostReason, StoreErrorKind};
use futures_util::future::try_join_all;

use super::{LONG, TIMEOUT, await_waiters, fixture::Fixture, holder_of};

on_every_store!(inspect_reports_the_holder_and_then_the_completion_record);
async fn inspect_reports_the_holder_and_then_the_completion_record(store: Fixture) {
    let (one, two) = store.two_managers().await;
    assert_eq!(two.inspect("job").await.unwrap(), None);
    let guard = one.lock("job").once(LONG * 10).acquire_once().await.unwrap();
    let held = two.inspect("job").await.unwrap().unwrap();
    guard.complete().await.unwrap();
    let done = two.inspect("job").await.unwrap().unwrap();

    for (holder, kind, lifetime) in [(held, HolderKind::Exclusive, LONG), (done, HolderKind::Done, LONG * 10)]
    {
        assert_eq!((&*holder.key, holder.label.as_deref(), holder.kind), ("job", Some("one"), kind));
        assert!(holder.remaining.is_some_and(|left| left > lifetime / 2 && left <= lifetime), "{holder:?}");
    }
}

on_every_store!(the_time_that_a_holder_has_waited_does_not_count_as_held);
async fn the_time_that_a_holder_has_waited_does_not_count_as_held(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let waited = Duration::from_secs(2);
    let take_over = async |key: &str, request: LockRequest| {
        let held = one.lock(key).acquire().await.unwrap();
        let waiter = tokio::spawn(request.wait(LONG).acquire());
        await_waiters(&one, key, 1).await;
        tokio::time::sleep(waited).await;
        let released = SystemTime::now();
        held.release().await.unwrap();
        let _guard = waiter.await.unwrap().unwrap();
        let since = one.inspect(key).await.unwrap().unwrap().since.unwrap();
        assert!(
            (released - waited / 2..SystemTime::now() + waited / 2).contains(&since),
            "{key}: {since:?}, {released:?}"
        );
    };
    tokio::join!(
        take_over("plain", two.lock("plain")),
        take_over("unfair", two.lock("unfair").fair(false)),
        take_over("reader", two.lock("reader").shared()),
    );
}

/// Reads all pages. A key may be listed more than once.
async fn kinds_by_key(mut holders: HolderStream) -> BTreeMap<String, HolderKind> {
    let mut kinds = BTreeMap::new();
    while let Some(holder) = holders.next().await {
        let holder = holder.unwrap();
        kinds.insert(holder.key, holder.kind);
    }
    kinds
}

on_every_store!(list_and_list_held_return_every_page_of_a_prefix);
async fn list_and_list_held_return_every_page_of_a_prefix(store: Fixture) {
    let (one, two) = store.two_managers().await;
    // The prefix has wildcards of Redis and of SQL, which would match the last two keys.
    let prefix = "job_*:";
    let held: BTreeSet<_> = (0..500).map(|at| format!("{prefix}held:{at}")).collect();
    let done: BTreeSet<_> = (0..250).map(|at| format!("{prefix}done:{at}")).collect();
    let others = ["job_s:1", "jobs*:1"];

    let keys = held.iter().map(String::as_str).chain(others);
    let _guards = try_join_all(keys.map(|key| one.lock(key).acquire())).await.unwrap();
    let jobs = done.iter().map(|key| one.lock(key).once(LONG).run_once(async { Ok::<_, ()>(()) }));
    try_join_all(jobs).await.unwrap();
    let neighbour = store.builder("neighbour").namespace("other").connect().await.unwrap();
    let _in_another_namespace = neighbour.lock(format!("{prefix}elsewhere")).acquire().await.unwrap();

    let mut expected: BTreeMap<_, _> = held.into_iter().map(|key| (key, HolderKind::Exclusive)).collect();
    assert_eq!(kinds_by_key(two.list_held(prefix)).await, expected);
    expected.extend(done.into_iter().map(|key| (key, HolderKind::Done)));
    assert_eq!(kinds_by_key(two.list(prefix)).await, expected);
}

on_every_store!(break_lock_ends_only_the_inspected_lease_and_admits_a_waiter);
async fn break_lock_ends_only_the_inspected_lease_and_admits_a_waiter(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let operator = store.manager("operator").await;
    let stuck = one.lock("order").acquire().await.unwrap();
    let waiter = tokio::spawn(two.lock("order").wait(TIMEOUT).acquire());
    await_waiters(&operator, "order", 1).await;

    let holder = operator.inspect("order").await.unwrap().unwrap();
    assert!(operator.break_lock(&holder).await.unwrap());
    let successor = waiter.await.unwrap().unwrap();
    let lost = stuck.renew().await;
    assert!(matches!(lost, Err(LockError::Lost { reason: LostReason::NotOwner, .. })), "{lost:?}");
    assert!(!operator.break_lock(&holder).await.unwrap());
    successor.renew().await.unwrap();
}

on_every_store!(drain_rejects_waiters_and_new_calls_and_waits_for_holders);
async fn drain_rejects_waiters_and_new_calls_and_waits_for_holders(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let running = one.lock("running").acquire().await.unwrap();
    let _contended = two.lock("contended").acquire().await.unwrap();
    let waiter = tokio::spawn(one.lock("contended").wait_forever().acquire());
    await_waiters(&two, "contended", 1).await;

    let draining = one.clone();
    let drain = tokio::spawn(async move { draining.drain(LONG).await });
    for result in [waiter.await.unwrap(), one.lock("new").acquire().await] {
        let Err(LockError::Store { source, .. }) = &result else { panic!("{result:?}") };
        assert_eq!(source.kind(), StoreErrorKind::ShutDown);
    }
    await_waiters(&two, "contended", 0).await;
    running.renew().await.unwrap();
    assert!(!drain.is_finished());

    // `drain` must also complete the background release of a dropped guard.
    drop(running);
    drain.await.unwrap();
    assert_eq!(holder_of(&two, "running").await, None);
}

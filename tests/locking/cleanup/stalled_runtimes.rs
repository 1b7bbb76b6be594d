//! A runtime idles or ends while one of its requests is in flight, or before it has released a key.

use std::{future::pending, pin::pin, thread, time::Duration};

use distlock::{LockError, LockGuard, LockManager, LostReason, Release};
use futures_util::FutureExt;
use test_support::{eventually, in_time};
use tokio::runtime::{Builder, Runtime};

use super::{SOON, TTL, poll_once};
use crate::staged_store::{Fate, Request, StagedStore};

/// The limit for a step of the background thread, which takes seconds by design.
const TIMEOUT: Duration = Duration::from_secs(20);

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn acquire(locks: &LockManager) -> impl Future<Output = Result<LockGuard, LockError>> + use<> {
    locks.lock("k").ttl(TTL).acquire()
}

async fn is_freed(store: &StagedStore) {
    eventually(TIMEOUT, || store.is_free("k")).await;
}

#[test]
fn the_late_acquire_of_an_idle_runtime_is_released() {
    for (fate, resumes_once) in [(Fate::TimesOut, false), (Fate::Hangs, false), (Fate::TimesOut, true)] {
        let (idle, driven, store) = (current_thread(), current_thread(), StagedStore::for_any_runtime());
        let locks = store.manager();
        store.plan(Request::Acquire, [fate]);
        let result = idle.block_on(async { acquire(&locks).now_or_never() });
        assert!(!matches!(result, Some(Ok(_))), "{result:?}");
        let senders = || store.senders(Request::Release, "k");
        driven.block_on(eventually(TIMEOUT, async || !senders().is_empty()));
        if resumes_once {
            idle.block_on(eventually(TIMEOUT, async || senders().contains(&thread::current().id())));
        }
        store.deliver();
        driven.block_on(is_freed(&store));
    }
}

#[test]
fn an_acquire_whose_reply_is_lost_with_its_runtime_is_released_by_an_idle_or_a_running_one() {
    for (store, is_idle) in [(StagedStore::for_any_runtime(), true), (StagedStore::new(), false)] {
        let (ending, other, locks) = (current_thread(), current_thread(), store.manager());
        other.block_on(locks.lock("earlier").run(async {})).unwrap();
        store.plan(Request::Acquire, [Fate::Hangs]);
        assert!(ending.block_on(async { acquire(&locks).now_or_never() }).is_none());
        store.deliver();
        drop(ending);
        if is_idle {
            current_thread().block_on(is_freed(&store));
        } else {
            other.block_on(is_freed(&store));
        }
    }
}

#[test]
fn a_call_that_outlives_its_runtime_is_released_where_it_is_dropped() {
    let (ending, store) = (current_thread(), StagedStore::new());
    store.plan(Request::Acquire, [Fate::Prompt]);
    let locks = store.manager();
    let mut call = Box::pin(acquire(&locks));
    assert!(ending.block_on(poll_once(call.as_mut())).is_pending());
    drop(ending);
    current_thread().block_on(async {
        drop(call);
        is_freed(&store).await;
    });
}

/// Nothing would renew the lease, or cancel the function when the lease expires.
#[test]
fn a_lease_that_is_granted_after_its_runtime_has_ended_is_lost() {
    let (ending, store) = (current_thread(), StagedStore::new());
    store.plan(Request::Acquire, [Fate::Prompt]);
    let mut call = pin!(store.manager().lock("k").ttl(TTL).run(pending::<()>()));
    assert!(ending.block_on(poll_once(call.as_mut())).is_pending());
    drop(ending);
    let result = current_thread().block_on(in_time(SOON, call));
    assert!(matches!(result, Err(LockError::Lost { reason: LostReason::Shutdown, .. })), "{result:?}");
}

#[test]
fn a_background_release_whose_reply_arrives_as_its_runtime_ends_has_not_failed() {
    let store = StagedStore::new();
    store.plan(Request::Release, [Fate::Prompt]);
    let locks = store.manager();
    current_thread().block_on(locks.lock("k").release(Release::Background).run(async {})).unwrap();
    assert_eq!(locks.failed_releases(), 0);
}

#[test]
fn each_release_that_the_background_thread_takes_over_succeeds() {
    let (idle, driven, store) = (current_thread(), current_thread(), StagedStore::for_any_runtime());
    let locks = store.manager();
    for _ in 0..2 {
        store.plan(Request::Release, [Fate::Slow(Duration::ZERO)]);
        let mut release = pin!(idle.block_on(acquire(&locks)).unwrap().release());
        assert!(idle.block_on(poll_once(release.as_mut())).is_pending());
        driven.block_on(is_freed(&store));
        idle.block_on(release).unwrap();
    }
}

#[test]
fn without_the_background_thread_a_guard_of_an_idle_runtime_is_released_where_it_is_dropped() {
    let (idle, store) = (current_thread(), StagedStore::new());
    let locks = store.manager();
    let guard = idle.block_on(acquire(&locks)).unwrap();
    current_thread().block_on(async {
        drop(guard);
        is_freed(&store).await;
    });
}

#[test]
fn without_the_background_thread_a_later_call_releases_the_guard_of_an_ended_runtime() {
    let (ending, store) = (current_thread(), StagedStore::new());
    let locks = store.manager();
    drop(ending.block_on(acquire(&locks)).unwrap());
    drop(ending);
    let _held = current_thread().block_on(acquire(&locks)).unwrap();
    assert_eq!(store.senders(Request::Release, "k"), [thread::current().id()]);
}

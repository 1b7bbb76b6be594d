//! A custom store that was written for the first version of the `Store` trait.
//!
//! It overrides and calls all 26 methods of that version, including those that the API listing now hides.
//! Do not update this file: if it stops compiling, so do our users' stores.

use std::{
    future::ready,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, ThreadId},
    time::Duration,
};

use distlock::{
    Acquired, DiagnosisFuture, Done, Enqueue, FencingToken, HintFuture, Holder, HolderId, HolderPages, Key,
    MemoryStore, NextWaiter, OwnerToken, Store, StoreError, StoreErrorKind, StoreFuture,
};

/// A property that has its own method.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Flag {
    Permits,
    AnyRuntime,
    Ordered,
    ReuseOwner,
    ClockFences,
}

/// Returns the properties that a store reports through the five separate methods.
pub(crate) fn flags_of(store: &dyn Store) -> Vec<Flag> {
    let flags = [
        store.grants_permits().then_some(Flag::Permits),
        store.works_on_any_runtime().then_some(Flag::AnyRuntime),
        store.keeps_order().then_some(Flag::Ordered),
        (!store.releases_failed_acquires()).then_some(Flag::ReuseOwner),
        store.draws_fences_at_its_clock().then_some(Flag::ClockFences),
    ];
    flags.into_iter().flatten().collect()
}

/// Forwards to an in-memory store, and records each call.
#[derive(Clone, Default)]
pub(crate) struct FrozenStore {
    inner: MemoryStore,
    flag: Option<Flag>,
    calls: Arc<Mutex<Vec<(&'static str, ThreadId)>>>,
    waiters: Arc<Mutex<Vec<OwnerToken>>>,
    times_out: Arc<AtomicBool>,
}

impl FrozenStore {
    /// Creates a store that has at most one property.
    pub(crate) fn with(flag: Option<Flag>) -> Self {
        Self { flag, ..Self::default() }
    }

    /// Returns the thread of the first call of `method`, or `None` if there was no call.
    pub(crate) fn first_caller(&self, method: &str) -> Option<ThreadId> {
        self.calls.lock().unwrap().iter().find(|(name, _)| *name == method).map(|&(_, thread)| thread)
    }

    /// Returns the owner of each `acquire_or_enqueue` so far.
    pub(crate) fn waiters(&self) -> Vec<OwnerToken> {
        self.waiters.lock().unwrap().clone()
    }

    /// Makes the next `acquire_or_enqueue` time out.
    pub(crate) fn time_out_once(&self) {
        self.times_out.store(true, Ordering::Relaxed);
    }

    fn call(&self, method: &'static str) -> &dyn Store {
        self.calls.lock().unwrap().push((method, thread::current().id()));
        &self.inner
    }
}

impl Store for FrozenStore {
    fn acquire(&self, key: &Key, owner: &OwnerToken, ttl: Duration, fenced: bool) -> StoreFuture<Acquired> {
        self.call("acquire").acquire(key, owner, ttl, fenced)
    }

    fn renew(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.call("renew").renew(key, owner, ttl)
    }

    fn release(&self, key: &Key, owner: &OwnerToken) -> StoreFuture<bool> {
        self.call("release").release(key, owner)
    }

    fn keep_taken(&self, key: &Key, owner: &OwnerToken, rest: Duration) -> StoreFuture<bool> {
        self.call("keep_taken").keep_taken(key, owner, rest)
    }

    fn mark_done(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        lasts: Duration,
        result: &str,
    ) -> StoreFuture<bool> {
        self.call("mark_done").mark_done(key, owner, ttl, lasts, result)
    }

    fn done(&self, key: &Key) -> StoreFuture<Option<Done>> {
        self.call("done").done(key)
    }

    fn inspect(&self, key: &Key) -> StoreFuture<Option<Holder>> {
        self.call("inspect").inspect(key)
    }

    fn list(&self, namespace: &str, prefix: &str) -> HolderPages {
        self.call("list").list(namespace, prefix)
    }

    fn break_lock(&self, key: &Key, holder: HolderId) -> StoreFuture<bool> {
        self.call("break_lock").break_lock(key, holder)
    }

    fn acquire_proposed(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        proposal: FencingToken,
    ) -> StoreFuture<Acquired> {
        self.call("acquire_proposed").acquire_proposed(key, owner, ttl, proposal)
    }

    fn raise_fence(&self, key: &Key, owner: &OwnerToken, fence: FencingToken) -> StoreFuture<bool> {
        self.call("raise_fence").raise_fence(key, owner, fence)
    }

    fn take_again(
        &self,
        key: &Key,
        owner: &OwnerToken,
        rest_of_ttl: Duration,
        fence: Option<FencingToken>,
    ) -> StoreFuture<bool> {
        self.call("take_again").take_again(key, owner, rest_of_ttl, fence)
    }

    fn grants_permits(&self) -> bool {
        self.flag == Some(Flag::Permits)
    }

    fn works_on_any_runtime(&self) -> bool {
        self.flag == Some(Flag::AnyRuntime)
    }

    fn keeps_order(&self) -> bool {
        self.flag == Some(Flag::Ordered)
    }

    fn releases_failed_acquires(&self) -> bool {
        self.flag != Some(Flag::ReuseOwner)
    }

    fn draws_fences_at_its_clock(&self) -> bool {
        self.flag == Some(Flag::ClockFences)
    }

    fn acquire_or_enqueue(
        &self,
        key: &Key,
        owner: &OwnerToken,
        ttl: Duration,
        fenced: bool,
        enqueue: Enqueue,
    ) -> StoreFuture<Acquired> {
        self.waiters.lock().unwrap().push(*owner);
        if self.times_out.swap(false, Ordering::Relaxed) {
            return Box::pin(ready(Err(StoreError::new(StoreErrorKind::TimedOut, "no response"))));
        }
        self.call("acquire_or_enqueue").acquire_or_enqueue(key, owner, ttl, fenced, enqueue)
    }

    fn is_queued(&self, owner: &OwnerToken) -> bool {
        self.call("is_queued").is_queued(owner)
    }

    fn register_waiter(&self, key: &Key, owner: &OwnerToken) -> bool {
        self.call("register_waiter").register_waiter(key, owner)
    }

    fn release_and_hand_over(&self, key: &Key, owner: &OwnerToken, next: NextWaiter) -> StoreFuture<bool> {
        self.call("release_and_hand_over").release_and_hand_over(key, owner, next)
    }

    fn confirm_hand_over(&self, key: &Key, owner: &OwnerToken, ttl: Duration) -> StoreFuture<bool> {
        self.call("confirm_hand_over").confirm_hand_over(key, owner, ttl)
    }

    fn confirms_before_use(&self) -> bool {
        self.call("confirms_before_use").confirms_before_use()
    }

    fn hint(&self, key: &Key, owner: &OwnerToken) -> HintFuture {
        self.call("hint").hint(key, owner)
    }

    fn wait_for_change(&self, key: &Key) -> HintFuture {
        self.call("wait_for_change").wait_for_change(key)
    }

    fn diagnose(&self) -> DiagnosisFuture {
        self.call("diagnose").diagnose()
    }
}

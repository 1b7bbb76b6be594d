//! Handles RESP3 push messages: hand-over notifications (pub/sub) and key invalidations (client tracking).

use std::{
    collections::HashMap,
    future::pending,
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use redis::{PushInfo, PushKind, RedisResult, Value, aio::ConnectionLike, cmd};
use tokio::sync::{Notify, OnceCell};

use super::{
    keys::{self, RedisKey},
    records_pause::RecordsPause,
    replication::HasReplicas,
    subscriptions::{CheckError, Subscriptions},
    trust::Trust,
    waiters::Waiters,
};
use crate::{
    runtime::Attempts,
    types::key::Key,
    util::{
        sync::{AtomicBool, Mutex},
        sys,
    },
};

/// The push message state of one connection.
///
/// Replies and push messages share the connection, and the server processes commands in order. A hand-over
/// that is read after a reply therefore happened after that reply's command was sent.
pub(crate) struct Channel {
    /// The pub/sub channel. Each connection has a unique name, so a message for a replaced connection cannot
    /// arrive on its successor.
    pub(super) name: Arc<str>,
    /// Set once a check has passed, and never cleared.
    is_ready: AtomicBool,
    /// A failed check counts as a result, so that those who have shared it do not repeat it on a broken connection.
    checks: Attempts<Result<(), CheckError>>,
    /// SUBSCRIBE was sent, and the push that confirms it has not arrived.
    awaits_confirmation: AtomicBool,
    /// Whether `CLIENT TRACKING` succeeded. The command is sent once, on first use.
    supports_tracking: OnceCell<bool>,
    pub(super) trust: Trust,
    /// Shared by all connections to the server.
    pub(super) subscriptions: Arc<Subscriptions>,
}

/// The receivers of the push messages and other events from all connections of a store.
#[derive(Clone, Default)]
pub(super) struct Listeners {
    pub(super) waiters: Arc<Waiters>,
    pub(super) changes: Arc<Changes>,
    /// With replicas, a hand-over message only wakes its waiter.
    pub(super) has_replicas: HasReplicas,
    pub(super) records_pause: Arc<RecordsPause>,
}

impl Channel {
    pub(super) fn new(namespace: &str, subscriptions: Arc<Subscriptions>) -> Arc<Self> {
        let name = keys::channel(namespace, sys::random_uuid()).into();
        Arc::new(Self {
            name,
            is_ready: AtomicBool::new(false),
            checks: Attempts::default(),
            awaits_confirmation: AtomicBool::new(false),
            supports_tracking: OnceCell::new(),
            trust: Trust::default(),
            subscriptions,
        })
    }

    /// Returns whether a queue entry may name this channel: the connection is subscribed, and can safely notify itself.
    pub(super) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    /// Tries to make the channel [ready](Self::is_ready), in one round trip on its `connection`. Concurrent callers share
    /// one check, which none of them can cancel or stall.
    ///
    /// `key` can be any key on this server. It is only used to route the script.
    pub(super) async fn check<C>(
        self: &Arc<Self>,
        connection: Arc<C>,
        key: Vec<u8>,
        response_timeout: Duration,
    ) -> Result<(), CheckError>
    where
        C: Send + Sync + 'static,
        for<'a> &'a C: ConnectionLike,
    {
        let channel = Arc::clone(self);
        let check = move || async move { Ok(channel.subscribe(&mut &*connection, &key).await) };
        let checked = self.checks.share(response_timeout, check).await.and_then(Result::ok);
        checked
            .unwrap_or_else(|| Err(CheckError::Connection(io::Error::from(io::ErrorKind::TimedOut).into())))
    }

    async fn subscribe(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &[u8],
    ) -> Result<(), CheckError> {
        // Once entries name the channel, a second check could not tell their messages from its own.
        if self.is_ready() {
            return Ok(());
        }
        self.awaits_confirmation.store(true, Ordering::Release);
        let checked = self.subscriptions.subscribe(connection, &self.trust, &self.name, key).await;
        self.awaits_confirmation.store(false, Ordering::Release);
        self.is_ready.store(checked.is_ok(), Ordering::Release);
        checked
    }

    /// Enables opt-in client tracking on the first call, and returns whether the server accepted it. Tracking
    /// applies to keys that are read after `CLIENT CACHING YES`.
    async fn supports_tracking(&self, connection: &mut (impl ConnectionLike + Send)) -> bool {
        let enable =
            async { cmd("CLIENT").arg(("TRACKING", "ON", "OPTIN")).exec_async(connection).await.is_ok() };
        *self.supports_tracking.get_or_init(|| enable).await
    }
}

impl Listeners {
    /// Dispatches a push message. Returns `true` if the connection is closed or must be discarded.
    pub(super) fn on_push(&self, channel: &Channel, push: &PushInfo) -> bool {
        match push.kind {
            PushKind::Message => self.waiters.on_message(&channel.name, &push.data, self.has_replicas.get()),
            PushKind::Invalidate => self.changes.changed(&push.data),
            PushKind::Disconnection => {
                self.on_connection_lost(channel);
                return true;
            }
            // A proxy may have turned SUBSCRIBE into SSUBSCRIBE.
            PushKind::Subscribe | PushKind::SSubscribe
                if channel.awaits_confirmation.swap(false, Ordering::AcqRel) => {}
            // An unexpected confirmation. Right after this call, redis-rs passes it to the oldest in-flight
            // command as that command's reply, which shifts all later replies.
            PushKind::Subscribe
            | PushKind::SSubscribe
            | PushKind::PSubscribe
            | PushKind::Unsubscribe
            | PushKind::SUnsubscribe
            | PushKind::PUnsubscribe => {
                channel.trust.revoke();
                self.on_connection_lost(channel);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Wakes everything that listens on a discarded connection, because messages may have been lost.
    pub(super) fn on_connection_lost(&self, channel: &Channel) {
        self.waiters.wake(Some(&channel.name));
        self.changes.changed(&[]);
    }
}

/// The keys that are being watched through client tracking, by Redis key name.
#[derive(Default)]
pub(super) struct Changes(Mutex<HashMap<Vec<u8>, Arc<Notify>>>);

/// One task's registration in [`Changes`]. Dropping the last registration for a key removes its entry.
struct Watch<'a> {
    changes: &'a Changes,
    name: Vec<u8>,
    changed: Arc<Notify>,
}

impl Changes {
    /// Waits until a held key changes. Never completes if the key is free or the server does not support
    /// client tracking.
    ///
    /// Tracking also reports expired leases and writes by other programs, and it creates no keys on the
    /// server.
    pub(super) async fn wait_for(
        &self,
        key: &Key,
        channel: &Channel,
        mut connection: impl ConnectionLike + Send,
    ) {
        if !channel.supports_tracking(&mut connection).await {
            return pending().await;
        }
        let name = RedisKey::lock(key).to_vec();
        let changed = Arc::clone(self.0.lock().entry(name.clone()).or_default());
        let watch = Watch { changes: self, name, changed };
        let mut changed = pin!(watch.changed.notified());
        changed.as_mut().enable();
        match exists(&mut connection, key).await {
            Ok(true) => changed.await,
            Ok(false) | Err(_) => pending().await,
        }
    }

    /// Handles an invalidation message. A message without a list of keys means that any key may have changed.
    fn changed(&self, message: &[Value]) {
        let keys = self.0.lock();
        if let [Value::Array(changed)] = message {
            for name in changed {
                if let Value::BulkString(name) = name
                    && let Some(key) = keys.get(name)
                {
                    key.notify_waiters();
                }
            }
        } else {
            keys.values().for_each(|key| key.notify_waiters());
        }
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut keys = self.changes.0.lock();
        // Only the map and this watch still have a reference.
        if Arc::strong_count(&self.changed) <= 2 {
            keys.remove(&self.name);
        }
    }
}

/// Returns whether the lock exists, and makes the server send an invalidation when it next changes.
async fn exists(connection: &mut (impl ConnectionLike + Send), key: &Key) -> RedisResult<bool> {
    let mut both = redis::Pipeline::with_capacity(2);
    both.cmd("CLIENT").arg("CACHING").arg("YES");
    both.cmd("EXISTS").arg(RedisKey::lock(key)).ignore_errors();
    let (_, exists): (RedisResult<Value>, RedisResult<bool>) = both.query_async(connection).await?;
    exists
}

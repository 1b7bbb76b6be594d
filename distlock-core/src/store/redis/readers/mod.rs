//! The operations of a read-write lock, which all run `lua/readers.lua`. That script documents the protocol.
//!
//! A reader acquires and waits through [`queue`](super::queue), like the holder of a permit. A writer only uses this
//! module if it has to poll while readers hold the key. [`cutoffs`] tracks which waiting readers are ahead of
//! the first writer.
//!
//! While nobody waits, the script takes fast paths that skip the queue. A release also has one if another reader has
//! a longer lease.
//!
//! A new reader sends one request before it joins its runtime's queue, because readers need not wait for each other.
//! The request that opens the lock for readers wakes the other runtimes' readers that are ahead of the first waiting
//! writer.
//!
//! A polling writer adds its entry when it finds that readers hold the key, and removes the entry once it has the
//! key. The entry has no channel, so it is never handed the lock, and it counts for 1.2 s after each poll.

pub(super) mod cutoffs;

use std::time::Duration;

use redis::{FromRedisValue, ToRedisArgs, Value};
use tokio::time::Instant;

use super::{
    commands::owned,
    key_op::{KeyOp, Result, SEEN_TTL},
    keys::RedisKey,
    script::{OwnerArg, Script, millis},
};
use crate::{
    store::Acquired,
    types::{holder::HolderKind, token::OwnerToken},
};

impl KeyOp {
    /// Runs the readers' script with the arguments of the queue script.
    pub(super) async fn run_queue_as_reader<T: FromRedisValue>(&self, args: impl ToRedisArgs) -> Result<T> {
        self.run_readers("queue", args).await
    }

    /// Sends the request of a reader that has waited since `since`, and records the cutoff that a grant reports.
    /// Returns a reply of the queue script.
    pub(super) async fn wait_as_reader(
        &self,
        entry: &str,
        old_entries: Vec<String>,
        since: Instant,
    ) -> Result<Value> {
        let cutoffs = &self.store.listeners.waiters.cutoffs;
        let ahead_of = cutoffs.get(&self.key).filter(|cutoff| since <= cutoff.local);
        let ahead_of = ahead_of.map(|cutoff| cutoff.server_us.to_string()).unwrap_or_default();
        let reply: Value = self.run_readers("wait", (ahead_of, entry, old_entries)).await?;
        // A refusal has three fields too, but the last one is the holder.
        let Some([status, Value::Int(cutoff), Value::Int(arrival)]) = reply.as_sequence() else {
            return Ok(reply);
        };
        if let (Ok(cutoff), Ok(arrival)) = (u64::try_from(*cutoff), u64::try_from(*arrival)) {
            cutoffs.record(&self.key, cutoff, since, arrival);
        }
        Ok(status.clone())
    }

    /// Updates the queue entry by which a polling writer holds back later readers, given the `reply` to its latest
    /// poll. The entry is added while readers hold the key, and removed once the writer has the key.
    ///
    /// Errors are ignored, because the entry only affects the order of waiters, and the next poll repeats it.
    pub(super) async fn announce_writer(
        &self,
        reply: &Acquired,
        since: Instant,
        entry: impl FnOnce() -> String,
    ) {
        // Each poll has a new owner, so the start of the wait identifies the writer.
        let (announced, writer) = (&self.store.seen.announced_writers, (self.key.clone(), since));
        let old_entry = announced.get(&writer, Instant::now);
        let entry = match reply {
            Acquired::Busy { holder: Some(holder), .. } if holder.kind == HolderKind::Shared => {
                let (entry, now) = (entry(), Instant::now());
                announced.insert(&writer, entry.clone(), now, now + SEEN_TTL);
                entry
            }
            Acquired::Granted { .. } if old_entry.is_some() => {
                announced.remove(&writer);
                String::new()
            }
            _ => return,
        };
        let _: Result<Value> = self.run_readers("announce", (old_entry.unwrap_or_default(), entry)).await;
    }

    pub(super) async fn renew_reader(&self, owner: OwnerToken, ttl: Duration) -> Result<bool> {
        owned(self.run_readers("renew", (OwnerArg(owner), millis(ttl))).await)
    }

    /// Releases a reader's lease without handing the key to a waiter.
    pub(super) async fn release_reader_without_queue(&self, owner: OwnerToken) -> Result<bool> {
        owned(self.run_readers("leave", (OwnerArg(owner), "")).await)
    }

    async fn run_readers<T: FromRedisValue>(&self, action: &str, args: impl ToRedisArgs) -> Result<T> {
        let mut keys = RedisKey::queue_keys(&self.key);
        keys.push(RedisKey::readers(&self.key));
        self.script(Script::Readers, &keys, (action, args)).await
    }
}

//! Inspecting, listing and breaking locks on a quorum.
//!
//! A break is sent to all nodes, but does not reach them at the same time. In between, the holder may renew
//! its lease on a majority, and would then [repair](super::owners) the nodes where the lock is already
//! broken. To prevent that, each node keeps a tombstone for the broken owner, even if the node does not hold
//! the lease, and rejects that owner's renewals and repairs. Once a majority has the tombstone, no renewal
//! can succeed.

use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::time::timeout;

use super::{
    MIN_STRAGGLER_TIMEOUT, Quorum, RELEASE_TIMEOUT,
    round::Round,
    tally::{Tally, Verdict, majority, majority_free_in, majority_holder},
};
use crate::{
    store::HolderPages,
    types::{
        error::StoreError,
        holder::{Holder, HolderId},
        key::Key,
    },
};

/// How many keys of a listing are inspected concurrently.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// The holder that each node reported for a key.
type Seen = Tally<Option<Holder>>;

/// The progress of a listing.
struct Listing {
    quorum: Arc<Quorum>,
    namespace: String,
    /// Each node's pages. The nodes are read one after the other.
    pages: Vec<HolderPages>,
    /// The nodes that are finished, because they have listed all their keys or have failed.
    listed: Tally<bool>,
}

impl Quorum {
    /// Returns the holder that prevents others from getting a majority, or `None` if a majority is free.
    pub(super) async fn inspect(self: Arc<Self>, key: Key) -> Result<Option<Holder>, StoreError> {
        let has_holder = |seen: &Seen| majority_holder(self.nodes.len(), &holders(seen)).is_some();
        self.inspect_nodes(&key, has_holder).await.map(|(holder, _)| holder)
    }

    /// Inspects the key on all nodes, and returns the holder along with each node's reply. If the key is not
    /// free, waits for slower nodes until `is_enough` returns true or [`RELEASE_TIMEOUT`] elapses.
    async fn inspect_nodes(
        &self,
        key: &Key,
        is_enough: impl Fn(&Seen) -> bool,
    ) -> Result<(Option<Holder>, Seen), StoreError> {
        let mut round = Round::start(&self.nodes, key, |store, key| store.inspect(key));
        round.decide(MIN_STRAGGLER_TIMEOUT).await;
        if matches!(round.tally.verdict(), Verdict::Rejected | Verdict::Divided) {
            // The slower nodes may determine whether a single holder has a majority.
            let _ = timeout(RELEASE_TIMEOUT, round.collect_until(is_enough)).await;
        }
        let seen = round.finish(|_, _, _| {});
        match seen.verdict() {
            Verdict::Accepted => return Ok((None, seen)),
            Verdict::Failed => return Err(seen.error(&self.nodes)),
            Verdict::Rejected | Verdict::Divided => {}
        }
        let holders = holders(&seen);
        // Redlock has no wait queues, so there are no waiter statistics.
        let holder = match majority_holder(self.nodes.len(), &holders) {
            Some(holder) => holder.clone().with_waiters(None).with_longest_wait(None).with_permits(None),
            None => Holder::divided(key.name()),
        };
        Ok((Some(holder.with_remaining(majority_free_in(self.nodes.len(), &holders))), seen))
    }

    /// Breaks the holder's lock on all nodes.
    pub(super) async fn break_lock(self: Arc<Self>, key: Key, holder: HolderId) -> Result<bool, StoreError> {
        let mut round = Round::start(&self.nodes, &key, move |store, key| store.break_lock(key, holder));
        round.decide(RELEASE_TIMEOUT).await;
        let tally = round.finish(|_, _, _| {});
        match tally.verdict() {
            Verdict::Failed => Err(tally.error(&self.nodes)),
            // One node is enough to report success, because the others may have lost the lease earlier.
            _ => Ok(tally.accepted() > 0),
        }
    }

    /// Lists held keys node by node, and stops once every possible majority includes a listed node. Each key
    /// is inspected on all nodes to find its holder.
    pub(super) fn list(self: Arc<Self>, namespace: &str, prefix: &str) -> HolderPages {
        let listing = Listing {
            namespace: namespace.to_owned(),
            pages: self.nodes.iter().map(|node| node.store.list(namespace, prefix)).collect(),
            listed: Tally::new(self.nodes.len()),
            quorum: self,
        };
        HolderPages::new(listing, |listing| Box::pin(listing.next_page()))
    }

    /// Returns the key's holder, or `None` if the key is free or an earlier node's listing has covered it.
    async fn new_holder(&self, key: Key, listed: &Tally<bool>) -> Result<Option<Holder>, StoreError> {
        let (holder, seen) = self.inspect_nodes(&key, |_| false).await?;
        for (reply, listing) in seen.replies.iter().zip(&listed.replies) {
            let has_key = matches!(reply, Some(Ok(Some(_))));
            let was_listed = matches!(listing, Some(Ok(true)));
            if has_key && was_listed {
                return Ok(None);
            }
        }
        Ok(holder)
    }
}

impl Listing {
    async fn next_page(mut self) -> Result<Option<(Vec<Holder>, Self)>, StoreError> {
        let Self { quorum, namespace, pages, listed } = &mut self;
        let nodes = &quorum.nodes;
        while listed.accepted() <= nodes.len() - majority(nodes.len()) {
            let index = listed.replies.iter().position(Option::is_none).ok_or_else(|| listed.error(nodes))?;
            let page = match nodes[index].check() {
                Ok(()) => pages[index].next_page().await,
                Err(error) => Err(error),
            };
            if let Ok(Some(page)) = page {
                let keys = page.iter().filter_map(|holder| Key::new(namespace, &holder.key).ok());
                let lookups: Vec<_> = keys.map(|key| quorum.new_holder(key, listed)).collect();
                let found: Vec<_> =
                    stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS).try_collect().await?;
                return Ok(Some((found.into_iter().flatten().collect(), self)));
            }
            if let Err(error) = &page {
                nodes[index].on_error(error);
            }
            listed.replies[index] = Some(page.map(|_| true));
        }
        Ok(None)
    }
}

fn holders(seen: &Seen) -> Vec<Holder> {
    seen.votes().flatten().cloned().collect()
}

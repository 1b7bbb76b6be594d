//! Tells the user for whom a run waits, and recognises the enclosing runs among the holders.
//!
//! A run passes its holder IDs to its command, after those that it has inherited. A key's name would not do: the same
//! name can be on another server, and a background process can outlive the run that started it.

use std::{
    convert::Infallible,
    env,
    future::pending,
    io::{self, IsTerminal},
    time::Duration,
};

use distlock_core::{Holder, HolderId, HolderKind, LockGuard, LockManager};
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use crate::{
    args::RunOptions,
    failure::print_stderr,
    holder_text::{format_holder, is_done},
    key_text::shown_key,
};

/// The variable with the holder IDs of the enclosing runs, separated by spaces.
pub(super) const HOLDERS: &str = "DISTLOCK_HOLDER_IDS";

/// How long a run waits before it names the holder.
const SILENCE: Duration = Duration::from_secs(1);
/// How long a lookup may delay the command or the exit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints at most one line about the holder that this run waits for. Poll this alongside the acquire.
pub(super) async fn announce(manager: &LockManager, options: &RunOptions) -> Infallible {
    if options.waits()
        && let Some(message) = announcement(manager, options).await
    {
        print_stderr(&message);
    }
    pending().await
}

async fn announcement(manager: &LockManager, options: &RunOptions) -> Option<String> {
    let enclosing = enclosing_ids();
    let is_terminal = io::stderr().is_terminal();
    if enclosing.is_empty() && !is_terminal {
        return None;
    }
    let nested = |key| {
        let key = shown_key(key);
        format!("waiting for `{key}`, which {HELD_BY_ENCLOSING}")
    };
    for key in options.keys().filter(|_| !enclosing.is_empty()) {
        if is_blocked_by(&enclosing, &holders_of(manager, key, options).await, options) {
            return Some(nested(key));
        }
    }
    sleep(SILENCE).await;
    let mut keys: Vec<_> = options.keys().collect();
    keys.sort_unstable();
    for key in keys {
        let holders = holders_of(manager, key, options).await;
        let Some(first) = holders.first() else { continue };
        // This run already holds the keys that sort before the one that it waits for.
        let is_own = !options.and.is_empty() && manager.has_own_label(first);
        let joins = options.shared && first.kind == HolderKind::Shared;
        if is_own || (joins && first.waiters == Some(0)) {
            continue;
        }
        // A reader waits behind a writer, which waits for the enclosing reader.
        if joins && is_among(&enclosing, first) {
            return Some(nested(key));
        }
        let others = match holders.len() - 1 {
            0 if joins => " with a writer waiting".to_owned(),
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let (key, holder) = (shown_key(key), format_holder(first));
        return is_terminal.then(|| format!("waiting for `{key}`, which is held by {holder}{others}"));
    }
    is_terminal.then(|| format!("waiting for `{}`", shown_key(&options.key)))
}

const HELD_BY_ENCLOSING: &str = "is held by an enclosing `distlock run`; that run only releases the lock when its \
                                 command exits, so use another key or remove the inner run";

/// Explains that a busy key is held by an enclosing run, if it is.
pub(super) async fn explain_busy(manager: &LockManager, key: &str, options: &RunOptions) -> Option<String> {
    let enclosing = enclosing_ids();
    if enclosing.is_empty() {
        return None;
    }
    let holders = timeout(LOOKUP_TIMEOUT, holders_of(manager, key, options)).await.ok()?;
    is_blocked_by(&enclosing, &holders, options).then(|| format!("the key {HELD_BY_ENCLOSING}"))
}

/// Returns the value of [`HOLDERS`] for the command.
pub(super) async fn holder_ids(manager: &LockManager, guard: &LockGuard, options: &RunOptions) -> String {
    let mut ids = enclosing_ids();
    if options.shared {
        // The readers of a key have one ID together, which only the store knows.
        let lookup = async {
            let mut lookups =
                stream::iter(options.keys()).map(|key| holders_of(manager, key, options)).buffered(64);
            while let Some(holders) = lookups.next().await {
                ids.extend(holders.iter().filter_map(Holder::id));
            }
        };
        let _ = timeout(LOOKUP_TIMEOUT, lookup).await;
    } else {
        ids.extend(guard.holder_ids());
    }
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn enclosing_ids() -> Vec<HolderId> {
    env::var(HOLDERS).unwrap_or_default().split(' ').filter_map(|id| id.parse().ok()).collect()
}

/// Returns the holders of the permits that this run could use. Errors are left for the acquire to report.
async fn holders_of(manager: &LockManager, key: &str, options: &RunOptions) -> Vec<Holder> {
    let mut holders = manager.inspect_all(key).await.unwrap_or_default();
    holders.retain(|holder| !is_done(holder) && holder.permit < options.permit_count());
    holders
}

/// Returns `true` if this run cannot get the key while the runs with these IDs hold it.
fn is_blocked_by(ids: &[HolderId], holders: &[Holder], options: &RunOptions) -> bool {
    let excludes = |holder: &&Holder| !(options.shared && holder.kind == HolderKind::Shared);
    holders.iter().filter(excludes).filter(|holder| is_among(ids, holder)).count() >= options.permit_count()
}

fn is_among(ids: &[HolderId], holder: &Holder) -> bool {
    holder.id().is_some_and(|id| ids.contains(&id))
}

//! Public information about the holder of a key.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, SystemTime},
};

use crate::{
    types::token::{OwnerToken, owner_of, split_waiter_mark},
    util::hex::Hex,
};

/// The end of the value that Redis stores for a key while readers hold it. See `readers.lua`.
const READERS_STAND_IN: &[u8] = b"-8000-000000000000 readers";

/// A snapshot of who holds a key.
///
/// You get a `Holder` from [`inspect`](crate::LockManager::inspect), [`list`](crate::LockManager::list) or
/// [`LockError::Busy`](crate::LockError::Busy). Pass it to [`break_lock`](crate::LockManager::break_lock) to
/// force-unlock the key. It never contains the secret [`OwnerToken`], so it is safe to log.
///
/// # Examples
/// ```
/// # extern crate distlock_core as distlock;
/// # async fn example() -> Result<(), distlock::LockError> {
/// let manager = distlock::LockManager::in_memory();
/// let _guard = manager.lock("order:42").acquire().await?;
/// let holder = manager.inspect("order:42").await?.expect("it is held");
/// let process = format!(":{}", std::process::id());
/// assert!(holder.label.is_some_and(|label| label.ends_with(&process))); // such as web-1:4242
/// # Ok(()) }
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
/// # runtime.block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The key, without the namespace.
    pub key: String,
    /// The number of the holder's [permit](crate::LockRequest::permits), starting at 0.
    pub permit: usize,
    /// The holder's label, as set with [`owner`](crate::LockManagerBuilder::owner).
    ///
    /// `None` if the label is unknown or another library holds the key.
    pub label: Option<String>,
    /// When the holder acquired the key, according to the holder's clock and in whole milliseconds. `None` if
    /// unknown.
    pub since: Option<SystemTime>,
    /// The time left on the lease when the store responded. The holder may renew the lease. `None` if the key
    /// has no expiry, or if only [open transactions](Self::open_transactions) keep it.
    pub remaining: Option<Duration>,
    /// The kind of holder, or [`HolderKind::Done`] for a completion record.
    pub kind: HolderKind,
    /// The length of the store's wait queue for the key, or `None` if the store does not report it.
    ///
    /// The queue has one entry per waiting tokio runtime, not one per call. The waiters of a semaphore are
    /// reported with permit 0.
    pub waiters: Option<u64>,
    /// How long the first waiter had been waiting when the store responded. `None` if there are no waiters or
    /// the store does not report it.
    pub longest_wait: Option<Duration>,
    /// The key's number of [permits](crate::LockRequest::permits), as set by its first waiter. This is 1 for a
    /// plain lock.
    ///
    /// A lease does not store this number, so it is `None` if there are no waiters or the store does not
    /// report it. Like `waiters`, it is reported with permit 0.
    pub permits: Option<usize>,
    /// For a completion record, when the call that completed the work started, according to the caller's
    /// clock. `None` for a lease.
    ///
    /// The call may have waited for the lock after this time. A record does not store when the work finished.
    pub started: Option<SystemTime>,
    /// How many [readers](crate::LockRequest::shared) hold the key. `None` if the holder is not of kind
    /// [`Shared`](HolderKind::Shared), or the store does not report the number.
    ///
    /// On Redis, a reader whose lease has expired is counted until the next request of another reader.
    pub readers: Option<u64>,
    /// On PostgreSQL, the open transactions that keep the key locked although their lease has ended.
    ///
    /// A transaction that has checked a [ticket](crate::LockGuard::ticket) keeps the key until it commits or
    /// rolls back, even if the lease expires, is released or is broken. Transactions are not listed while their
    /// lease is valid. If `remaining` is set too, it belongs to another reader or permit.
    ///
    /// [`LockError::Busy`](crate::LockError::Busy) usually has one entry without details. Call
    /// [`inspect_all`](crate::LockManager::inspect_all) to identify the transactions.
    pub open_transactions: Vec<OpenTransaction>,
    id: Option<HolderId>,
}

/// A PostgreSQL transaction that keeps a key locked. See [`Holder::open_transactions`].
///
/// Both fields are `None` if the transaction was not identified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[doc(alias("pinned", "idle in transaction"))]
pub struct OpenTransaction {
    /// The process ID of the transaction's backend, as in `pg_stat_activity` and `pg_terminate_backend`.
    pub backend_pid: Option<u32>,
    /// For a prepared transaction, which has no backend, its `transaction` in `pg_prepared_xacts`.
    pub prepared_xid: Option<u32>,
}

/// The kind of a [`Holder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HolderKind {
    /// A distlock owner holds the key or permit exclusively.
    Exclusive,
    /// The key has a value that distlock did not write, for example a lock from another library.
    Foreign,
    /// A Redlock split vote: different owners hold different nodes, and no owner has a majority.
    ///
    /// Nobody holds the lock, but nobody can acquire it yet. If the owners are competing for the lock, this
    /// resolves within a few milliseconds. At worst, it lasts until their TTLs expire.
    Divided,
    /// The key is free, and has a completion record from [`once`](crate::LockRequest::once).
    ///
    /// `label` identifies who completed the work, `started` is when that call started, and `remaining` is the
    /// time until the record expires.
    Done,
    /// One or more [readers](crate::LockRequest::shared) hold the key.
    ///
    /// `label` is `readers`, `since` is when the first reader acquired the key, and `remaining` is the time left
    /// on the longest lease. Breaking this holder ends the leases of all readers.
    Shared,
}

/// Identifies one lease, and distinguishes it from earlier and later leases on the same key.
///
/// The id is safe to display and share, because the owner token cannot be derived from it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct HolderId([u8; 20]);

impl Holder {
    /// Creates the holder for an owner token. `key` excludes the namespace.
    #[must_use]
    pub fn new(key: &str, owner: &OwnerToken) -> Self {
        Self::stored(key, owner.encode_bytes(&mut [0; _]))
    }

    /// Creates a holder from the value that a store keeps for `key`, which excludes the namespace.
    ///
    /// A value that was not written by [`OwnerToken::encode`] gives a [`Foreign`](HolderKind::Foreign)
    /// holder.
    #[must_use]
    pub fn stored(key: &str, value: &[u8]) -> Self {
        let owner = owner_of(value);
        if let Some((_, since)) = owner.filter(|_| split_waiter_mark(value).0.ends_with(READERS_STAND_IN)) {
            return Self::of_readers(key, HolderId::of(value), since);
        }
        Self {
            label: owner.map(|(label, _)| label.to_owned()),
            since: owner.map(|(_, since)| since),
            kind: if owner.is_some() { HolderKind::Exclusive } else { HolderKind::Foreign },
            id: Some(HolderId::of(value)),
            ..Self::unknown(key)
        }
    }

    /// Creates the holder that stands for all readers of `key`, which excludes the namespace.
    ///
    /// `id` must stay the same for as long as any reader holds the key, and must differ from the id of earlier
    /// readers. `since` is when the first reader acquired the key.
    #[must_use]
    pub fn of_readers(key: &str, id: HolderId, since: SystemTime) -> Self {
        Self {
            label: Some("readers".to_owned()),
            since: Some(since),
            kind: HolderKind::Shared,
            id: Some(id),
            ..Self::unknown(key)
        }
    }

    /// Sets how many readers hold the key. Pass `None` if the number is unknown.
    #[must_use]
    pub fn with_readers(mut self, readers: Option<u64>) -> Self {
        self.readers = readers;
        self
    }

    /// Creates a holder with no details. `key` excludes the namespace.
    ///
    /// The holder has no [id](Self::id), so its lock cannot be broken.
    #[must_use]
    pub fn unknown(key: &str) -> Self {
        Self {
            key: key.to_owned(),
            permit: 0,
            label: None,
            since: None,
            remaining: None,
            kind: HolderKind::Exclusive,
            waiters: None,
            longest_wait: None,
            permits: None,
            started: None,
            readers: None,
            open_transactions: Vec::new(),
            id: None,
        }
    }

    /// Sets the number of the holder's permit.
    #[must_use]
    pub fn with_permit(mut self, permit: usize) -> Self {
        self.permit = permit;
        self
    }

    /// Sets the time left on the lease. Pass `None` if the key has no expiry.
    #[must_use]
    pub fn with_remaining(mut self, remaining: Option<Duration>) -> Self {
        self.remaining = remaining;
        self
    }

    /// Sets the length of the store's wait queue. Pass `None` if it is unknown.
    #[must_use]
    pub fn with_waiters(mut self, waiters: Option<u64>) -> Self {
        self.waiters = waiters;
        self
    }

    /// Sets how long the first waiter has waited. Pass `None` if there are no waiters or the time is unknown.
    #[must_use]
    pub fn with_longest_wait(mut self, longest_wait: Option<Duration>) -> Self {
        self.longest_wait = longest_wait;
        self
    }

    /// Sets the number of permits that the first waiter allows. Pass `None` if there are no waiters or the
    /// number is unknown.
    #[must_use]
    pub fn with_permits(mut self, permits: Option<usize>) -> Self {
        self.permits = permits;
        self
    }

    /// Creates the holder that represents a Redlock split vote.
    pub(crate) fn divided(key: &str) -> Self {
        Self { kind: HolderKind::Divided, ..Self::unknown(key) }
    }

    /// Converts this holder into the holder of its completion record.
    ///
    /// The record gets a different id. Otherwise a late `break_lock` that was meant for the lease would
    /// delete the record, and the work would run again.
    pub(crate) fn done(self) -> Self {
        let id = self.id.map(|id| HolderId::of(id.to_string().as_bytes()));
        Self { kind: HolderKind::Done, since: None, started: self.since.or(self.started), id, ..self }
    }

    /// Returns the id of this lease or completion record, or `None` if the store cannot identify it.
    #[must_use]
    pub fn id(&self) -> Option<HolderId> {
        self.id
    }

    /// Explains how to free a key that open transactions keep, for the messages of the library and the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn open_transaction_advice(&self) -> Option<String> {
        let remedies: Vec<_> = self.open_transactions.iter().copied().map(OpenTransaction::remedy).collect();
        (!remedies.is_empty()).then(|| {
            format!(
                "the key stays locked until an open transaction that called `distlock.check` ends; if the \
                 transaction is stuck, {}",
                remedies.join(", and ")
            )
        })
    }
}

impl OpenTransaction {
    #[cfg(feature = "postgres")]
    pub(crate) const UNKNOWN: Self = Self { backend_pid: None, prepared_xid: None };

    fn remedy(self) -> String {
        match (self.backend_pid, self.prepared_xid) {
            (Some(pid), _) => format!("run `SELECT pg_terminate_backend({pid})` to roll it back"),
            (None, Some(xid)) => format!(
                "look up transaction {xid} in `pg_prepared_xacts` and end it with `COMMIT PREPARED` or \
                 `ROLLBACK PREPARED`, as its coordinator decides"
            ),
            (None, None) => {
                "look up its backend in `distlock.holders` or `pg_locks` and end it with `pg_terminate_backend`"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for OpenTransaction {
    /// Formats the transaction as `backend 4242`, `prepared transaction 731` or `unknown backend`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.backend_pid, self.prepared_xid) {
            (Some(pid), _) => write!(f, "backend {pid}"),
            (None, Some(xid)) => write!(f, "prepared transaction {xid}"),
            (None, None) => f.write_str("unknown backend"),
        }
    }
}

impl HolderId {
    /// Stands for a damaged completion record, whose id cannot be read.
    pub(crate) const OF_DAMAGED_RECORD: Self = Self([0; 20]);

    /// Computes the id for a stored lock value.
    ///
    /// The id is the SHA-1 hash of the value, so a Lua script can compute and compare it on the server.
    #[must_use]
    pub fn of(value: &[u8]) -> Self {
        Self(sha1_smol::Sha1::from(split_waiter_mark(value).0).digest().bytes())
    }
}

impl From<&OwnerToken> for HolderId {
    fn from(owner: &OwnerToken) -> Self {
        Self::of(owner.encode_bytes(&mut [0; _]))
    }
}

impl fmt::Debug for HolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HolderId({self})")
    }
}

impl fmt::Display for HolderId {
    /// Formats the id as 40 lowercase hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&Hex(&self.0), f)
    }
}

/// The error returned when a string cannot be parsed as a [`HolderId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid holder ID: expected 40 hexadecimal digits")]
#[non_exhaustive]
pub struct InvalidHolderId;

impl FromStr for HolderId {
    type Err = InvalidHolderId;

    fn from_str(text: &str) -> Result<Self, InvalidHolderId> {
        let mut id = [0; 20];
        if text.len() != 40 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(InvalidHolderId);
        }
        for (at, byte) in id.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| InvalidHolderId)?;
        }
        Ok(Self(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_shows_its_label_and_hides_its_owner_token() {
        let owner = OwnerToken::random();
        let holder = Holder::new("k", &owner);
        assert_eq!(
            (&*holder.key, holder.label.as_deref(), holder.kind),
            ("k", Some(owner.label()), HolderKind::Exclusive)
        );
        let mut buffer = [0; OwnerToken::MAX_BYTES];
        let (token, _) = owner.encode(&mut buffer).split_once(' ').unwrap();
        let shown = format!("{holder:?} {}", holder.id().unwrap());
        // No part of the token may appear, with or without hyphens.
        assert!(token.split('-').all(|part| part.len() < 8 || !shown.contains(part)), "{shown}");
    }

    #[test]
    fn an_id_is_one_owners_and_survives_its_text() {
        let (one, other) = (OwnerToken::random(), OwnerToken::random());
        let id = HolderId::from(&one);
        assert!(id != HolderId::from(&other));
        assert_eq!(id.to_string().parse(), Ok(id));
        for wrong in ["", "x", &"0".repeat(39), &"0".repeat(41), &"g".repeat(40), &"\u{e9}".repeat(20)] {
            assert_eq!(wrong.parse::<HolderId>(), Err(InvalidHolderId), "{wrong}");
        }
        assert_eq!(HolderId::of(b"abc").to_string(), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }

    #[test]
    fn a_value_of_another_library_is_a_foreign_holder() {
        for value in [&b"1"[..], b"7d3c6ee4-5f3f-4d2c-9d0e-000000000000", b"\xff", b""] {
            let holder = Holder::stored("k", value);
            assert_eq!((holder.label, holder.kind), (None, HolderKind::Foreign), "{value:?}");
        }
    }
}

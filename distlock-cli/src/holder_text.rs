//! Classifies and formats a holder, in the same way for all commands.

use std::slice;

use distlock_core::{Holder, HolderKind, OpenTransaction};

use crate::text::{age, format_duration, printable};

/// Returns `true` if this entry is a completion record rather than a held lock.
pub(crate) fn is_done(holder: &Holder) -> bool {
    holder.kind == HolderKind::Done
}

/// Returns `true` if the lease has ended, and only open transactions keep the key. A break cannot free such a key.
pub(crate) fn is_only_kept(holder: &Holder) -> bool {
    holder.remaining.is_none() && !holder.open_transactions.is_empty()
}

/// Returns the open transactions that keep any of these leases, without duplicates.
pub(crate) fn open_transactions(holders: &[Holder]) -> Vec<OpenTransaction> {
    let mut transactions: Vec<_> =
        holders.iter().flat_map(|holder| &holder.open_transactions).copied().collect();
    transactions.sort_by_key(|transaction| (transaction.backend_pid, transaction.prepared_xid));
    transactions.dedup();
    transactions
}

/// Formats the holder's label, the number of readers, or a description if there is no label. Open transactions
/// follow in parentheses.
pub(crate) fn format_holder(holder: &Holder) -> String {
    let name = match (&holder.label, holder.kind) {
        (_, HolderKind::Shared) => match holder.readers {
            Some(1) => "1 reader".to_owned(),
            Some(count @ 2..) => format!("{count} readers"),
            // The count is 0 if the last reader left while the key was being inspected, or if only an open
            // transaction keeps the key.
            _ => "readers".to_owned(),
        },
        (Some(label), HolderKind::Done) => format!("completed by {}", printable(label)),
        (Some(label), _) => printable(label),
        (None, HolderKind::Foreign) => "another library".to_owned(),
        (None, HolderKind::Divided) => "(no majority)".to_owned(),
        (None, _) => "(unknown)".to_owned(),
    };
    name + &format_open_transactions(slice::from_ref(holder))
}

/// Formats a suffix such as ` (open transaction: backend 4242)`. It is empty if no transaction keeps these leases.
pub(crate) fn format_open_transactions(holders: &[Holder]) -> String {
    let names: Vec<_> = open_transactions(holders).iter().map(ToString::to_string).collect();
    if names.is_empty() { String::new() } else { format!(" (open transaction: {})", names.join(", ")) }
}

/// Formats the label of whoever stored a completion record.
pub(crate) fn format_label(record: &Holder) -> String {
    printable(record.label.as_deref().unwrap_or("(unknown)"))
}

/// Formats a holder as a row of `ui` shows it. A record's column is already headed "Completed by".
pub(crate) fn format_name(holder: &Holder) -> String {
    if is_done(holder) { format_label(holder) } else { format_holder(holder) }
}

/// Formats when the call that stored a completion record started.
pub(crate) fn format_started(record: &Holder) -> String {
    record.started.map_or_else(|| "-".to_owned(), |started| format!("{} ago", format_duration(age(started))))
}

/// Formats how long the lock has been held.
pub(crate) fn format_age(holder: &Holder) -> String {
    holder.since.map_or_else(|| "-".to_owned(), |since| format_duration(age(since)))
}

/// Formats the remaining lease time.
pub(crate) fn format_lease(holder: &Holder) -> String {
    match holder.remaining {
        Some(remaining) => format_duration(remaining),
        None if is_only_kept(holder) => "in tx".to_owned(),
        None => "no TTL".to_owned(),
    }
}

/// Formats the number of waiters, and how long the first waiter has waited.
pub(crate) fn format_waiters(holder: &Holder) -> String {
    match (holder.waiters, holder.longest_wait) {
        (Some(waiters), Some(wait)) => format!("{waiters} ({})", format_duration(wait)),
        (Some(waiters), None) => waiters.to_string(),
        (None, _) => "-".to_owned(),
    }
}

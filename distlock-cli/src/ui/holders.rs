//! The views of the locks and of the completion records.

use std::time::SystemTime;

use distlock_core::Holder;
use serde_json::{Value, json};

use crate::{
    args::UiOptions,
    holder_text::format_name,
    json::{holder, millis, unix_millis},
    key_text::shown_key,
    locks::{Lock, MAX_LISTED_HOLDERS},
    text::printable,
    watch::{Row, View, is_match},
};

pub(super) fn to_json(servers: &str, options: &UiOptions, filter: &str, view: &View) -> String {
    json!({
        "servers": printable(servers),
        "prefix": shown_key(&options.prefix),
        "allow_break": options.allow_break,
        "every_ms": millis(options.every),
        "now_unix_ms": unix_millis(SystemTime::now()),
        "filter": filter,
        "rows": view.rows.iter().map(|row| row_to_json(row, filter)).collect::<Vec<_>>(),
        "matches": view.matches,
        "records": view.records,
        "holders": view.holders,
        "waiters": view.waiters,
        "hand_overs_per_second": view.hand_overs_per_second,
        "longest_wait_ms": view.longest_wait.map(millis),
        "error": view.error.as_deref().map(printable),
    })
    .to_string()
}

/// Converts a row to the JSON of its first holder, with the times of the whole row. A semaphore also gets a
/// summary and the list of its holders.
fn row_to_json(Row { lock, ttl }: &Row, filter: &str) -> Value {
    let mut object = holder_to_json(lock.first());
    object["shown_key"] = shown_key(lock.key()).into();
    object["since_unix_ms"] = lock.oldest().since.and_then(unix_millis).into();
    object["started_unix_ms"] = lock.first().started.and_then(unix_millis).into();
    object["remaining_ms"] = lock.next_to_expire().remaining.map(millis).into();
    object["ttl_ms"] = ttl.map(millis).into();
    if lock.is_semaphore() {
        object["summary"] = lock.format_holders().into();
        object["holder_count"] = lock.holders().len().into();
        object["holders"] = listed_holders(lock, filter).into_iter().map(holder_to_json).collect();
    }
    object
}

/// Returns a semaphore's holders, oldest first, because a stuck holder is among the oldest. Of a large semaphore, this only
/// returns the oldest holders that match the filter.
fn listed_holders<'a>(lock: &'a Lock, filter: &str) -> Vec<&'a Holder> {
    let mut holders: Vec<_> = lock.holders().iter().collect();
    if holders.len() > MAX_LISTED_HOLDERS {
        holders.retain(|holder| is_match(holder, filter));
    }
    holders.sort_by_key(|holder| (holder.since.is_none(), holder.since));
    holders.truncate(MAX_LISTED_HOLDERS);
    holders
}

/// Converts a holder to JSON, with its name as `ls` prints it.
fn holder_to_json(one: &Holder) -> Value {
    let mut object = holder(one);
    object["name"] = format_name(one).into();
    object
}

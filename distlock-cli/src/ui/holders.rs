//! The views of the locks and of the completion records.

use std::time::Duration;

use distlock_core::{Holder, LockManager};
use serde_json::{Value, json};

use super::views::Source;
use crate::{
    failure::Failure,
    holder_text::{format_name, is_done},
    jobs::records::FinishedRuns,
    json::{holder, millis, unix_millis},
    key_text::shown_key,
    locks::{Lock, MAX_LISTED_HOLDERS},
    watch::{Row, View, Watcher, is_match},
};

impl Source for Watcher {
    async fn views(
        &mut self,
        manager: &LockManager,
        prefix: &str,
        filters: &[String],
    ) -> Result<Vec<Value>, String> {
        let views = self.scan(manager, prefix, filters).await;
        if let Some(error) = views.iter().find_map(|view| view.error.clone()) {
            return Err(error);
        }
        let rows = views.iter().flat_map(|view| &view.rows);
        let records = rows.filter(|row| is_done(row.lock.first())).map(|row| row.lock.key());
        let runs =
            FinishedRuns::read(manager, records).await.map_err(|error| Failure::from(error).message)?;
        Ok(views.iter().zip(filters).map(|(view, filter)| to_json(view, filter, &runs)).collect())
    }

    fn pause(&self) -> Duration {
        self.extra_pause()
    }
}

fn to_json(view: &View, filter: &str, runs: &FinishedRuns) -> Value {
    json!({
        "rows": view.rows.iter().map(|row| row_to_json(row, filter, runs)).collect::<Vec<_>>(),
        "matches": view.matches,
        "records": view.records,
        "holders": view.holders,
        "waiters": view.waiters,
        "hand_overs_per_second": view.hand_overs_per_second,
        "longest_wait_ms": view.longest_wait.map(millis),
    })
}

/// Converts a row to the JSON of its first holder, with the times of the whole row. A semaphore also gets a
/// summary and the list of its holders.
fn row_to_json(Row { lock, ttl }: &Row, filter: &str, runs: &FinishedRuns) -> Value {
    let mut object = holder_to_json(lock.first());
    object["shown_key"] = shown_key(lock.key()).into();
    object["since_unix_ms"] = lock.oldest().since.and_then(unix_millis).into();
    object["started_unix_ms"] = lock.first().started.and_then(unix_millis).into();
    object["remaining_ms"] = lock.next_to_expire().remaining.map(millis).into();
    object["ttl_ms"] = ttl.map(millis).into();
    object["removal"] = runs.describe_removal(lock.key()).into();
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
        holders.retain(|holder| is_match(&holder.key, Some(holder), filter));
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

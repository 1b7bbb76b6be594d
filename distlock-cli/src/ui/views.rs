//! Streams views to the browser as server-sent events.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use axum::response::sse::{Event, KeepAlive, Sse};
use distlock_core::LockManager;
use futures_util::{Stream, stream};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use crate::{
    json::{holder, millis, unix_millis},
    locks::MAX_LISTED_HOLDERS,
    watch::{Row, Subject, View, Watcher, is_match},
};

/// The views of one subject.
pub(super) struct Views {
    subject: Subject,
    /// The latest view, as JSON, for each filter that a client is using.
    by_filter: Mutex<HashMap<String, watch::Sender<String>>>,
    subscribed: Notify,
}

impl Views {
    pub(super) fn new(subject: Subject) -> Self {
        Self { subject, by_filter: Mutex::default(), subscribed: Notify::new() }
    }

    /// Subscribes a client to all future views for `filter`.
    pub(super) fn stream(&self, filter: &str) -> Sse<impl Stream<Item = Result<Event, Infallible>> + use<>> {
        let views = self.with(|views| views.entry(filter.to_lowercase()).or_default().subscribe());
        self.subscribed.notify_waiters();
        let stream = stream::unfold(views, |mut views| async move {
            views.changed().await.ok()?;
            let event = Event::default().data(&*views.borrow_and_update());
            Some((Ok(event), views))
        });
        Sse::new(stream).keep_alive(KeepAlive::default())
    }

    /// Returns the filters of the connected clients, and removes unused filters.
    fn filters(&self) -> Vec<String> {
        self.with(|views| {
            views.retain(|_, view| view.receiver_count() > 0);
            views.keys().cloned().collect()
        })
    }

    fn publish(&self, filter: &str, view: String) {
        self.with(|views| views.get(filter).map(|latest| latest.send_replace(view)));
    }

    fn with<T>(&self, change: impl FnOnce(&mut HashMap<String, watch::Sender<String>>) -> T) -> T {
        change(&mut self.by_filter.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Polls the locks or records forever, skipping the scan while no client is connected.
pub(super) async fn watch(
    views: Arc<Views>,
    manager: LockManager,
    servers: String,
    prefix: String,
    every: Duration,
) {
    let mut watcher = Watcher::new(views.subject);
    loop {
        let subscribed = views.subscribed.notified();
        let filters = views.filters();
        if !filters.is_empty() {
            let seen = watcher.scan(&manager, &prefix, &filters).await;
            for (filter, view) in filters.iter().zip(&seen) {
                views.publish(filter, to_json(&servers, filter, view));
            }
        }
        sleep(every).await;
        // A new client does not have to wait for the end of a long pause.
        let _ = timeout(watcher.extra_pause(), subscribed).await;
    }
}

fn to_json(servers: &str, filter: &str, view: &View) -> String {
    json!({
        "servers": servers,
        "filter": filter,
        "rows": view.rows.iter().map(|row| row_to_json(row, filter)).collect::<Vec<_>>(),
        "matches": view.matches,
        "records": view.records,
        "holders": view.holders,
        "waiters": view.waiters,
        "hand_overs_per_second": view.hand_overs_per_second,
        "longest_wait_ms": view.longest_wait.map(millis),
        "error": view.error,
    })
    .to_string()
}

/// Converts a row to the JSON of its first holder, with the times of the whole row. A semaphore also gets a
/// summary and the list of its holders. Of a large semaphore, only the first holders that match the filter are listed.
fn row_to_json(Row { lock, ttl }: &Row, filter: &str) -> Value {
    let mut object = holder(lock.first());
    object["since_unix_ms"] = lock.oldest().since.and_then(unix_millis).into();
    object["started_unix_ms"] = lock.first().started.and_then(unix_millis).into();
    object["remaining_ms"] = lock.next_to_expire().remaining.map(millis).into();
    object["ttl_ms"] = ttl.map(millis).into();
    if lock.is_semaphore() {
        object["summary"] = lock.format_holders().into();
        let is_small = lock.holders().len() <= MAX_LISTED_HOLDERS;
        let listed = lock.holders().iter().filter(|holder| is_small || is_match(holder, filter));
        object["holders"] = listed.take(MAX_LISTED_HOLDERS).map(holder).collect();
    }
    object
}

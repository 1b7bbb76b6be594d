//! Resolves host names for all stores, so that a slow lookup delays a connection but does not prevent it.
//!
//! If the first name server is down, each lookup takes 5 s, which is longer than an attempt to connect may take. So a
//! lookup continues after its attempt has timed out, and its result serves the next attempts. Those attempts also
//! repeat the lookup in the background, to follow a name that has moved. The result of a fast lookup is never reused.
//! A lookup counts as slow if it took at least a quarter of the connect timeout.
//!
//! Each lookup has its own thread. tokio's blocking pool belongs to one runtime, whose shutdown would wait for the
//! lookup.
//!
//! Attempts to connect share the running lookup of a name. If that lookup outlasts the connect timeout, a second one
//! starts.

use std::{
    collections::BTreeMap,
    io, mem,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    process, thread,
    time::{Duration, Instant, SystemTime},
};

use tokio::sync::watch;

use crate::{types::error::StoreError, util::sync::Mutex};

/// How long the result of a slow lookup is used. It has to outlast the lookups that depend on it, such as that of the
/// primary which a sentinel reports.
const REUSE_FOR: Duration = Duration::from_secs(30);

/// A lookup may never return, so a third and later one can start after this time, up to [`MAX_LOOKUPS`] for one name.
const STUCK_AFTER: Duration = Duration::from_secs(10);
const MAX_LOOKUPS: usize = 8;

/// The names that are in use, and the ID of the process that looks them up.
static NAMES: Mutex<(u32, BTreeMap<String, Name>)> = Mutex::new((0, BTreeMap::new()));

/// The addresses of a name, with port 0, or the reason why there are none.
type Outcome = Result<Vec<SocketAddr>, String>;

/// The payload of the [`io::Error`] for a failed lookup. `std::io` has no error kind for that.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct LookupFailed(pub(super) String);

struct Name {
    /// When each running lookup started, oldest first.
    running: Vec<Instant>,
    /// Whether an attempt has had to wait for the running lookups.
    is_awaited: bool,
    latest: Option<Resolved>,
    outcomes: watch::Sender<Outcome>,
}

/// The result of a successful lookup.
struct Resolved {
    addresses: Vec<SocketAddr>,
    started: Instant,
    took: Duration,
    /// On the wall clock, which keeps running while the machine sleeps.
    finished: SystemTime,
    #[cfg_attr(
        not(feature = "redis"),
        allow(dead_code, reason = "PostgreSQL has a separate timeout for lookups")
    )]
    was_awaited: bool,
}

impl Resolved {
    fn is_newer_than(&self, age: Duration) -> bool {
        self.finished.elapsed().is_ok_and(|elapsed| elapsed < age)
    }

    /// Returns whether such a lookup may leave an attempt too little time to connect.
    fn is_slow(&self, connect_timeout: Duration) -> bool {
        self.took >= connect_timeout / 4
    }
}

/// Starts a lookup of `host`, unless one is running, and returns a future for the addresses.
///
/// The caller applies `connect_timeout`. The lookup continues if the future is dropped.
pub(super) fn resolve(
    host: &str,
    port: u16,
    connect_timeout: Duration,
) -> impl Future<Output = io::Result<Vec<SocketAddr>>> + use<> {
    let mut outcomes = match host.parse::<IpAddr>() {
        Ok(address) => ready(Ok(vec![(address, 0).into()])),
        Err(_) => with_names(|names| subscribe(names, host, connect_timeout)),
    };
    async move {
        outcomes.changed().await.map_err(io::Error::other)?;
        let mut addresses = outcomes.borrow().clone().map_err(LookupFailed).map_err(io::Error::other)?;
        for address in &mut addresses {
            address.set_port(port);
        }
        Ok(addresses)
    }
}

/// Returns the error for an attempt that has just timed out, if it had to wait for a slow lookup of `host`.
#[cfg(feature = "redis")]
pub(super) fn explain_timeout(host: &str, connect_timeout: Duration) -> Option<StoreError> {
    let has_delayed = |latest: &Resolved| {
        latest.was_awaited && latest.is_slow(connect_timeout) && latest.is_newer_than(connect_timeout)
    };
    with_names(|names| {
        let name = names.get(host)?;
        if name.is_awaited {
            return Some(timed_out(host, connect_timeout));
        }
        // The lookup has finished, so the server may be unreachable too.
        let took = name.latest.as_ref().filter(|latest| has_delayed(latest))?.took.as_millis();
        let detail = format!(
            "timed out connecting after {connect_timeout:?}, and the DNS lookup of `{host}` took {took}ms; if the server is \
             running, check the name servers, or raise `connect_timeout`"
        );
        Some(StoreError::slow_lookup(detail))
    })
}

/// Returns the error for an attempt whose time was used up by the lookup of `host`.
pub(super) fn timed_out(host: &str, connect_timeout: Duration) -> StoreError {
    let detail = format!(
        "timed out waiting for the DNS lookup of `{host}` after {connect_timeout:?}; check the name servers, or raise \
         `connect_timeout`"
    );
    StoreError::slow_lookup(detail)
}

fn with_names<T>(use_them: impl FnOnce(&mut BTreeMap<String, Name>) -> T) -> T {
    let (process, names) = &mut *NAMES.lock();
    // A forked child has none of the lookup threads. Dropping their channels would wake the parent's tasks.
    if *process != process::id() {
        *process = process::id();
        mem::forget(mem::take(names));
    }
    use_them(names)
}

fn ready(outcome: Outcome) -> watch::Receiver<Outcome> {
    let (sender, receiver) = watch::channel(Ok(Vec::new()));
    drop(sender.send_replace(outcome));
    receiver
}

/// Returns a receiver whose next value is the outcome for `host`.
fn subscribe(
    names: &mut BTreeMap<String, Name>,
    host: &str,
    connect_timeout: Duration,
) -> watch::Receiver<Outcome> {
    names.retain(|_, name| {
        name.latest.take_if(|latest| !latest.is_newer_than(REUSE_FOR));
        name.latest.is_some() || !name.running.is_empty()
    });
    let name = names.entry(host.to_owned()).or_insert_with(|| Name {
        running: Vec::new(),
        is_awaited: false,
        latest: None,
        outcomes: watch::channel(Ok(Vec::new())).0,
    });
    // One lost packet delays a single lookup by 5 s. A short lease cannot wait for that, so the second lookup starts early.
    let stuck_after = if name.running.len() == 1 { connect_timeout.min(STUCK_AFTER) } else { STUCK_AFTER };
    if name.running.len() < MAX_LOOKUPS && name.running.last().is_none_or(|at| at.elapsed() >= stuck_after) {
        let (host, started) = (host.to_owned(), Instant::now());
        match thread::Builder::new().name("distlock-dns".to_owned()).spawn(move || look_up(&host, started)) {
            Ok(_) => name.running.push(started),
            Err(error) => {
                return ready(Err(format!("failed to lookup address: cannot start a thread: {error}")));
            }
        }
    }
    if let Some(latest) = name.latest.as_ref().filter(|latest| latest.is_slow(connect_timeout)) {
        return ready(Ok(latest.addresses.clone()));
    }
    name.is_awaited = true;
    name.outcomes.subscribe()
}

/// Runs one blocking lookup, and publishes its outcome.
fn look_up(host: &str, started: Instant) {
    let outcome: Outcome = match (host, 0).to_socket_addrs().map(Vec::from_iter) {
        Ok(addresses) if addresses.is_empty() => {
            Err("failed to lookup address: the name has none".to_owned())
        }
        found => found.map_err(|error| error.to_string()),
    };
    let outcomes = with_names(|names| {
        let name = names.get_mut(host)?;
        name.running.retain(|at| *at != started);
        // A lookup that was stuck must not undo a later one.
        if name.latest.as_ref().is_some_and(|latest| latest.started > started) {
            return None;
        }
        let was_awaited = mem::take(&mut name.is_awaited);
        if let Ok(addresses) = outcome.clone() {
            let (took, finished) = (started.elapsed(), SystemTime::now());
            name.latest = Some(Resolved { addresses, started, took, finished, was_awaited });
        }
        Some(mem::replace(&mut name.outcomes, watch::channel(Ok(Vec::new())).0))
    });
    // Outside the lock, because this wakes tasks.
    if let Some(outcomes) = outcomes {
        drop(outcomes.send_replace(outcome));
    }
}

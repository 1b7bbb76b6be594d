//! A store's `open` ignores no setting of its URL in silence. No test here connects.

use distlock::store::{ClusterStore, RedisStore};
use tracing::Level;

use super::recorder::Recorder;

/// Returns the parameters that `open` warns about.
fn ignored<S>(open: impl FnOnce() -> Result<S, distlock::LockError>) -> Vec<String> {
    let (recorder, _guard) = Recorder::start();
    open().unwrap();
    let events = [
        recorder.events("ignoring an unknown parameter of the PostgreSQL URL"),
        recorder.events("ignoring a URL parameter that `open` cannot apply"),
    ];
    let warnings = events.iter().flatten().filter(|event| event.level == Level::WARN);
    warnings.map(|event| event.field("parameter").to_owned()).collect()
}

/// Settings that every store applies, that only a single Redis server applies, and that no opened store applies.
const QUERY: &str = "response_timeout=2s&connect_timeout=2&replicas=1&failover_delay=1m&restart_delay=1m&\
                     ttl=5s&owner=web";

#[test]
fn each_store_warns_about_the_settings_that_it_cannot_apply() {
    let all = ["replicas", "failover_delay", "restart_delay", "ttl", "owner"];
    let url = format!("redis://db.invalid/?{QUERY}");
    assert_eq!(ignored(|| RedisStore::open(&url)), all[2..]);
    assert_eq!(ignored(|| ClusterStore::open([&*url])), all[1..]);
    assert_eq!(
        ignored(|| distlock::store::PostgresStore::open(&format!("postgres://db.invalid/shop?{QUERY}"))),
        all
    );
}

#[test]
fn redis_warns_about_other_parameters_without_showing_a_password() {
    let ignored_in = |query| ignored(|| RedisStore::open(&format!("redis://db.invalid/?{query}")));
    assert_eq!(ignored_in("protocol=resp3&replica=1&db=2"), ["replica", "db"]);
    assert_eq!(ignored_in("pass=sec&ret"), ["(hidden)"]);
}

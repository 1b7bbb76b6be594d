//! A user that may not run the commands for the wait is told so, and grants nothing that a failover could lose.

use distlock::{
    LockError, StoreErrorKind,
    diagnosis::{CheckState, CheckSubject},
};
use futures_util::FutureExt;
use test_support::{RedisServer, Watched, eventually};

use super::{HOUR, SOON, assert_fails, connect, replicated, voters::cluster, works};
use crate::{acl_rule, long_timeouts};

const ADVICE: &str = "add `+wait` to the user's ACL, or set `replicas=0`";

async fn deny(server: &RedisServer, rule: &str) {
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", rule]).await;
}

fn as_app(url: &str) -> String {
    url.replace("://", "://app:secret@")
}

async fn assert_refused(url: &str, advice: &str) {
    let error = long_timeouts::connect(url).await.expect_err(advice);
    assert!(matches!(error, LockError::Config { .. }) && error.to_string().contains(advice), "{error}");
}

/// Returns a sentinel that watches the server at `port`, and the service's URL.
pub(super) async fn sentinel_of(port: u16) -> (RedisServer, String) {
    let sentinel = RedisServer::start_sentinel();
    let port = port.to_string();
    sentinel.command::<()>(&["SENTINEL", "MONITOR", Watched::SERVICE, "127.0.0.1", &port, "1"]).await;
    let url = format!("redis-sentinel://127.0.0.1:{}/{}", sentinel.port(), Watched::SERVICE);
    (sentinel, url)
}

async fn first_replica_stops_grants_but_no_renewals(server: &RedisServer, url: &str) {
    deny(server, "-wait").await;
    let locks = connect(as_app(url)).await;
    let diagnosis = locks.diagnose().await;
    let check = diagnosis.servers[0].check(CheckSubject::Replication).unwrap();
    assert!(check.state == CheckState::Weak && check.finding.contains(ADVICE), "{check:?}");
    let held = locks.lock("held").ttl(HOUR).acquire().await.unwrap();

    let _replica = server.start_replica_at(server.port()).await;
    eventually(SOON, async || locks.lock("first").run(async {}).await.is_err()).await;
    let lock = || locks.lock("k");
    for call in [
        lock().acquire().boxed(),
        lock().once(HOUR).acquire_once().boxed(),
        lock().wait(HOUR).acquire().boxed(),
    ] {
        assert_fails(&call.await.unwrap_err(), StoreErrorKind::Refused, ADVICE);
        assert!(!server.has("lock:k").await);
    }
    held.renew().await.unwrap();
    server.close_connections().await;
    held.renew().await.unwrap();

    assert_refused(&as_app(url), ADVICE).await;
    works(&long_timeouts::builder().url(as_app(url)).replicas(0).connect().await.unwrap(), "k").await;
}

#[tokio::test]
async fn a_first_replica_that_may_not_be_waited_for_stops_grants_but_no_renewals() {
    let server = RedisServer::start();
    first_replica_stops_grants_but_no_renewals(&server, &server.url()).await;
}

/// With Sentinel, each new connection gets the full check.
#[tokio::test]
async fn the_same_holds_with_sentinel() {
    let server = RedisServer::start();
    let (_sentinel, url) = sentinel_of(server.port()).await;
    first_replica_stops_grants_but_no_renewals(&server, &url).await;
}

#[tokio::test]
async fn a_renewal_fails_if_wait_is_denied_after_a_replica_has_confirmed_a_lease() {
    let (primary, _replica) = replicated().await;
    deny(&primary, "+wait").await;
    let guard = connect(as_app(&primary.url())).await.lock("k").acquire().await.unwrap();
    deny(&primary, "-wait").await;
    assert_fails(&guard.renew().await.unwrap_err(), StoreErrorKind::Refused, ADVICE);
}

#[tokio::test]
async fn sentinel_needs_info_unless_the_replicas_are_counted_by_hand() {
    let (primary, _replica) = replicated().await;
    let (_sentinel, url) = sentinel_of(primary.port()).await;
    deny(&primary, "-info").await;
    assert_refused(&as_app(&url), "`+info`").await;
    works(&long_timeouts::builder().url(as_app(&url)).replicas(1).connect().await.unwrap(), "k").await;
}

#[tokio::test]
async fn the_manuals_users_can_wait_for_replicas_and_a_missing_right_of_the_sentinels_is_named() {
    let (primary, _replica) = replicated().await;
    let rule = format!("{} +info +wait", acl_rule::without_info());
    primary.command::<()>(&rule.split(' ').collect::<Vec<_>>()).await;
    let (sentinel, url) = sentinel_of(primary.port()).await;
    let allow = async |rule| sentinel.command::<()>(&["ACL", "SETUSER", "app", "on", ">secret", rule]).await;
    allow("+sentinel|get-master-addr-by-name").await;
    let url = format!("{}?sentinel_user=app&sentinel_pass=secret", url.replace("://", "://locks:secret@"));
    assert_refused(&url, "`+sentinel|master`").await;
    allow("+sentinel|master").await;
    works(&connect(url).await, "k").await;
}

#[tokio::test]
async fn connect_names_what_a_cluster_with_replicas_denies() {
    let (cluster, key) = cluster().await;
    // A node only lists a replica once it has heard that the replica has some data.
    for server in cluster.servers() {
        eventually(SOON, async || {
            let ranges: Vec<Vec<redis::Value>> = server.command(&["CLUSTER", "SLOTS"]).await;
            ranges.iter().any(|range| range.len() > 3)
        })
        .await;
    }
    for command in ["wait", "info", "time"] {
        for server in cluster.servers() {
            deny(server, &format!("-{command}")).await;
        }
        assert_refused(&as_app(&cluster.url()), &format!("add `+{command}`")).await;
        works(&connect(format!("{}?replicas=0", as_app(&cluster.url()))).await, &key).await;
    }
}

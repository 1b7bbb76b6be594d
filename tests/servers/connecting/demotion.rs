//! A failover behind a load balancer: new connections reach the new primary, but an open connection still leads to
//! the old one, which is now a replica.

use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager, StoreErrorKind};
use futures_util::future::try_join_all;
use test_support::{Proxy, RedisServer, eventually};

use super::{SOON, acl::add_user_of_the_manual, fault, works};
use crate::any_kind::AcquireAny;
use crate::long_timeouts;

/// A TTL whose first renewal is not due during a test.
const HOUR: Duration = Duration::from_secs(3600);

struct Deployment {
    primary: RedisServer,
    replica: RedisServer,
    balancer: Proxy,
}

impl Deployment {
    async fn start() -> Self {
        // Without an AOF, a server that has only just started would grant nothing for a moment.
        let settings = ["--repl-diskless-sync-delay", "0", "--appendonly", "yes"];
        let [primary, replica] = [(); 2].map(|()| RedisServer::start_with(&settings));
        replica.command::<()>(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]).await;
        add_user_of_the_manual(&primary).await;
        add_user_of_the_manual(&replica).await;
        let deployment = Self { balancer: Proxy::to(primary.port()).await, primary, replica };
        deployment.wait_for_replication().await;
        deployment
    }

    async fn wait_for_replication(&self) {
        let mark = uuid::Uuid::new_v4().to_string();
        self.primary.command::<()>(&["SET", &mark, ""]).await;
        eventually(SOON, async || self.primary.replicas().await == 1).await;
        // Unlike a read, `INFO` also works while the replica is loading.
        let is_linked = |info: String| info.contains("master_link_status:up");
        eventually(SOON, async || is_linked(self.replica.command(&["INFO", "replication"]).await)).await;
        eventually(SOON, || self.replica.has(&mark)).await;
    }

    /// Returns the URLs for a user who may run `INFO`, and for the manual's user, who may not.
    fn urls(&self) -> [String; 2] {
        [self.balancer.url(), self.balancer.url().replace("//", "//locks:secret@")]
    }

    async fn fail_over(&mut self) {
        self.primary.command::<()>(&["FAILOVER"]).await;
        std::mem::swap(&mut self.primary, &mut self.replica);
        eventually(SOON, || self.primary.is_primary()).await;
        self.wait_for_replication().await;
        self.balancer.redirect(self.primary.port());
    }
}

async fn connect(url: &str) -> LockManager {
    long_timeouts::builder().url(url).ttl(HOUR).connect().await.unwrap()
}

#[tokio::test]
async fn the_first_acquire_of_each_kind_reaches_the_new_primary() {
    let mut deployment = Deployment::start().await;
    let mut requests = Vec::new();
    for url in deployment.urls() {
        requests.push(connect(&url).await.lock("k"));
        requests.push(connect(&url).await.lock("k").fenced());
        requests.push(connect(&url).await.lock("k").permits(2));
        requests.push(connect(&url).await.lock("k").shared());
        requests.push(connect(&url).await.lock(format!("job:{}", requests.len())).once(HOUR));
        requests.push(connect(&url).await.lock_all(["a", "b"]));
    }
    deployment.fail_over().await;
    for request in requests {
        request.acquire_any().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn concurrent_first_calls_share_one_new_connection() {
    let mut deployment = Deployment::start().await;
    let locks = connect(&deployment.balancer.url()).await;
    deployment.fail_over().await;
    let guards =
        try_join_all((0..200).map(|key| locks.lock(key.to_string()).renew(false).acquire())).await.unwrap();
    // Count first: if a release stalls for a second, the background thread takes it over on another connection.
    assert_eq!(deployment.balancer.accepted(), 2);
    try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
}

#[tokio::test]
async fn the_first_renewal_reaches_the_new_primary() {
    let mut deployment = Deployment::start().await;
    for url in deployment.urls() {
        let guard = connect(&url).await.lock("k").acquire().await.unwrap();
        deployment.fail_over().await;
        deployment.primary.command::<()>(&["EXPIRE", "lock:k", "100"]).await;
        guard.renew().await.unwrap();
        assert!(deployment.primary.command::<i64>(&["TTL", "lock:k"]).await > 100);
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn the_first_release_reaches_the_new_primary() {
    let mut deployment = Deployment::start().await;
    for url in deployment.urls() {
        let guard = connect(&url).await.lock("k").acquire().await.unwrap();
        deployment.fail_over().await;
        guard.release().await.unwrap();
        assert!(!deployment.primary.has("lock:k").await);
    }
}

/// The rejected release did not run, so it cannot be the reason why the key is gone.
#[tokio::test]
async fn a_resent_release_reports_a_lease_that_the_failover_lost() {
    let deployment = Deployment::start().await;
    deployment.replica.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    let guard = connect(&deployment.balancer.url()).await.lock("k").acquire().await.unwrap();
    deployment.primary.demote().await;
    deployment.balancer.redirect(deployment.replica.port());
    let error = guard.release().await.unwrap_err();
    assert!(matches!(error, LockError::Lost { .. }), "{error}");
}

#[tokio::test]
async fn a_completion_record_is_stored_and_deleted_on_the_new_primary() {
    let mut deployment = Deployment::start().await;
    for url in deployment.urls() {
        let locks = connect(&url).await;
        let job = || locks.lock("job").once(HOUR);
        let work = async {
            deployment.fail_over().await;
            Ok::<_, LockError>(())
        };
        job().run_once(work).await.unwrap().unwrap();
        assert!(matches!(job().acquire_once().await, Err(LockError::AlreadyDone { .. })));
        deployment.fail_over().await;
        assert!(locks.forget("job").await.unwrap());
    }
}

#[tokio::test]
async fn a_resent_acquire_respects_the_failover_delay() {
    let mut deployment = Deployment::start().await;
    let delay = Duration::from_secs(3);
    let builder = long_timeouts::builder().url(deployment.balancer.url());
    let locks = builder.ttl(delay).failover_delay(delay).connect().await.unwrap();
    locks.lock("first").wait(SOON).run(async {}).await.unwrap();
    deployment.fail_over().await;
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(error.to_string().contains("(failover_delay)"), "{error}");
    assert!(!deployment.primary.has("lock:k").await);
}

#[tokio::test]
async fn a_resent_command_waits_for_the_replicas() {
    let mut deployment = Deployment::start().await;
    let builder = || long_timeouts::builder().url(deployment.balancer.url()).ttl(HOUR).replicas(1);
    let locks = builder().response_timeout(SOON / 4).connect().await.unwrap();
    let holder = builder().response_timeout(SOON / 4).connect().await.unwrap();
    deployment.fail_over().await;
    works(&locks).await;
    let guard = holder.lock("held").acquire().await.unwrap();

    deployment.fail_over().await;
    // The old primary stays read-only, and no longer follows the new one.
    deployment.replica.demote().await;
    assert_eq!(fault(&locks).await, StoreErrorKind::NotReplicated);
    assert_eq!(kind(guard.renew().await), StoreErrorKind::NotReplicated);
}

fn kind(result: Result<(), LockError>) -> StoreErrorKind {
    match result {
        Err(LockError::Store { source, .. }) => source.kind(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_server_that_stays_read_only_costs_one_connection_for_each_call() {
    let deployment = Deployment::start().await;
    let [with_info, without_info] = deployment.urls();
    let managers = [connect(&with_info).await, connect(&without_info).await];
    deployment.primary.demote().await;
    for locks in managers {
        let before = deployment.balancer.accepted();
        for _ in 0..10 {
            assert_eq!(fault(&locks).await, StoreErrorKind::ReadOnly);
            assert_eq!(
                kind(locks.lock("job").once(HOUR).acquire_once().await.map(drop)),
                StoreErrorKind::ReadOnly
            );
        }
        assert_eq!(deployment.balancer.accepted() - before, 20);
    }
}

/// Without `INFO`, the call's read of the completion record opens a connection, which its acquire then finds open.
#[tokio::test]
async fn a_call_that_reads_first_costs_two_connections_to_an_undetected_replica() {
    let deployment = Deployment::start().await;
    let [_, without_info] = deployment.urls();
    let locks = connect(&without_info).await;
    deployment.primary.demote().await;
    for _ in 0..20 {
        let call = locks.lock("job").once(HOUR).fenced().acquire_once();
        assert_eq!(kind(call.await.map(drop)), StoreErrorKind::ReadOnly);
    }
    assert_eq!(deployment.balancer.accepted(), 40);
}

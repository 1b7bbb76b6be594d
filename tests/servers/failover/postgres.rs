//! PostgreSQL promotes a standby that lacks the latest leases.

use std::time::Duration;

use distlock::{
    LockError, LockGuard,
    diagnosis::{CheckState, CheckSubject},
};
use futures_util::future::try_join_all;
use test_support::{PostgresServer, Proxy, eventually, in_time};

use super::{HOUR, SOON, connect, works};
use crate::long_timeouts;

/// A primary and a standby, behind one address.
struct Deployment {
    primary: PostgresServer,
    standby: PostgresServer,
    address: Proxy,
}

impl Deployment {
    async fn start(settings: &[&str]) -> Self {
        let primary = PostgresServer::start_with(settings, &[]);
        // This creates the schema.
        connect(primary.url()).await;
        Self { standby: primary.start_standby(), address: Proxy::to(primary.port()).await, primary }
    }

    fn url(&self) -> String {
        PostgresServer::url_at(self.address.port())
    }

    /// Kills the primary, and promotes the standby, which must have been stopped.
    async fn fail_over(&mut self) {
        self.primary.kill();
        self.standby.start_again();
        self.standby.execute("SELECT pg_promote()").await;
        self.address.redirect(self.standby.port());
    }
}

#[tokio::test]
async fn holders_learn_of_a_new_timeline_before_their_keys_are_granted_again() {
    let mut deployment = Deployment::start(&[]).await;
    let (holder, other) = (connect(deployment.url()).await, connect(deployment.url()).await);
    deployment.standby.stop();
    let keys = || (0..10).map(|number| format!("k{number}"));
    let held = try_join_all(keys().map(|key| holder.lock(key).ttl(HOUR).acquire())).await.unwrap();
    deployment.fail_over().await;

    works(&connect(deployment.url()).await, "a new manager works at once").await;
    // These calls have no `wait`, as a nightly job may be the first to notice a failover.
    let _next = try_join_all(keys().map(|key| other.lock(key).acquire())).await.unwrap();
    let overlaps = held.iter().filter(|guard| LockGuard::is_held(guard)).count();
    assert_eq!(overlaps, 0, "{overlaps} of {} keys have two holders", held.len());
}

#[tokio::test]
async fn a_restart_on_the_same_timeline_pauses_nothing() {
    let mut server = PostgresServer::start();
    let locks = connect(server.url()).await;
    let held = locks.lock("held").ttl(HOUR).acquire().await.unwrap();
    server.stop();
    server.start_again();
    eventually(SOON, async || locks.inspect("held").await.is_ok()).await;
    works(&locks, "k").await;
    held.release().await.unwrap();
}

/// The setup of "Crashes and failovers" in docs/postgres-operations.md.
#[tokio::test]
async fn only_the_locks_can_wait_for_a_synchronous_standby() {
    let mut deployment =
        Deployment::start(&["synchronous_standby_names=*", "synchronous_commit=local"]).await;
    let url = deployment.url();
    let url =
        format!("{url}{}options=-c%20synchronous_commit%3Don", if url.contains('?') { '&' } else { '?' });
    let locks = connect(&url).await;
    let held = locks.lock("held").ttl(HOUR).wait(SOON).acquire().await.unwrap();
    locks.lock("job").once(HOUR).acquire_once().await.unwrap().complete().await.unwrap();
    let diagnosis = locks.diagnose().await;
    let check = diagnosis.servers[0].check(CheckSubject::Replication).unwrap();
    assert!(check.state == CheckState::Ok && check.finding.contains("synchronous standby"), "{check:?}");

    deployment.standby.stop();
    let impatient = long_timeouts::builder().url(&url).response_timeout(Duration::from_secs(2));
    let unconfirmed = impatient.build().unwrap().lock("k").acquire().await;
    assert!(matches!(unconfirmed, Err(LockError::Store { .. })), "{unconfirmed:?}");
    in_time(SOON, deployment.primary.execute("CREATE TABLE other_application ()")).await;

    deployment.fail_over().await;
    let other = connect(&url).await;
    let (busy, done) =
        (other.lock("held").acquire().await, other.lock("job").once(HOUR).acquire_once().await);
    assert!(matches!(busy, Err(LockError::Busy { .. })), "{busy:?}");
    assert!(matches!(done, Err(LockError::AlreadyDone { .. })), "{done:?}");
    assert!(held.is_held());
}

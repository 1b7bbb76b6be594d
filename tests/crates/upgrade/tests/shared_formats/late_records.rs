//! Completion records that are stored in the background, after the lease was lost. PostgreSQL has none.

use distlock::{HolderKind, LockManager};
use test_support::eventually;

use crate::{DIRECTIONS, TIMEOUT, Version, service::Service, setup::Server};

/// The kinds of calls, each with what its retry gets.
const KINDS: [(&str, &str); 2] = [("once", "AlreadyDone"), ("replay 7", "result of first")];

/// Starts the call `first`, and force-unlocks it without its noticing.
async fn start_and_unlock(service: &mut Service, kind: &str, server: &Server) {
    service.acquire(&format!("first {kind}")).await;
    let operator = LockManager::connect(&server.url()).await.unwrap();
    assert!(operator.break_lock(&server.holders().await[0]).await.unwrap());
}

/// Lets the call `first` succeed. Without `replay`, it reports the lost lock.
async fn finish(service: &mut Service) {
    service.send("first succeed").await;
    service.next_line().await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_late_record_of_one_version_is_read_by_the_other() {
    for (kind, outcome) in KINDS {
        for versions in DIRECTIONS {
            let server = Server::start();
            let [mut one, mut other] = versions.map(|version| Service::start(version, &server.url()));
            start_and_unlock(&mut one, kind, &server).await;
            finish(&mut one).await;
            let is_done = async || server.holders().await.iter().any(|seen| seen.kind == HolderKind::Done);
            eventually(TIMEOUT, is_done).await;
            other.returns(kind, outcome).await;
        }
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_late_record_reaches_an_old_waiter_and_leaves_an_old_holder_its_lease() {
    for (kind, outcome) in KINDS {
        let server = Server::start();
        let [mut new, mut holder, mut waiter] =
            [Version::New, Version::Old, Version::Old].map(|version| Service::start(version, &server.url()));
        start_and_unlock(&mut new, kind, &server).await;
        holder.acquire("plain fenced").await;
        waiter.send(&format!("retry {kind}")).await;
        server.until_queued(1).await;
        finish(&mut new).await;
        waiter.prints(&format!("retry {outcome}")).await;
        holder.succeed("plain").await;
    }
}

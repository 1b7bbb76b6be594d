//! Takeover in a directory shared with c6f732a7. Only this version marks its leases, or reads the marks.
//!
//! The TTL is 30 s, so no lease expires during these tests.

use crate::{Version, service::Service, setup::Server};

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_killed_old_holder_keeps_its_lease() {
    for kind in ["fenced", "reader", "once"] {
        let server = Server::start();
        let [mut old, mut new] =
            [Version::Old, Version::New].map(|version| Service::start(version, &server.url()));
        // The old version gets the key from a marked lease, whose mark must not pass to it.
        new.acquire("a fenced").await;
        old.send(&format!("a {kind}")).await;
        server.until_queued(1).await;
        new.succeed("a").await;
        old.next_grant().await;

        old.kill().await;
        new.kill().await;
        Service::start(Version::New, &server.url()).returns("try-permits 1", "Busy").await;
        assert!(server.is_locked().await, "{kind}");
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_old_version_waits_for_the_ttl_of_a_killed_new_holder() {
    let server = Server::start();
    let mut new = Service::start(Version::New, &server.url());
    new.acquire("a fenced").await;
    new.kill().await;
    Service::start(Version::Old, &server.url()).returns("try-permits 1", "Busy").await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn only_the_new_versions_permit_is_taken_over_when_both_holders_are_killed() {
    let server = Server::start();
    let [mut old, mut new, mut next] =
        [Version::Old, Version::New, Version::New].map(|version| Service::start(version, &server.url()));
    old.acquire("a permits 2").await;
    // The old holder dies first, because its renewal would drop the new holder's mark.
    old.kill().await;
    let marked = new.acquire("a permits 2").await;
    new.kill().await;

    assert_eq!(next.acquire("a try-permits 2").await.permit, marked.permit);
    next.returns("try-permits 2", "Busy").await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_live_holder_keeps_its_lease_after_the_old_version_has_dropped_its_mark() {
    let server = Server::start();
    let [mut old, mut new, mut next] =
        [Version::Old, Version::New, Version::New].map(|version| Service::start(version, &server.url()));
    new.acquire("a permits 2").await;
    old.acquire("a permits 2").await;

    next.returns("try-permits 2", "Busy").await;
    new.succeed("a").await;
}

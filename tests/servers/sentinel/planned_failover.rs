//! `SENTINEL FAILOVER` does not stop the old primary, but that server confirms nothing once its replica is promoted.

use test_support::Watched;

use crate::payments::Payments;

/// Starts servers that only fail over on request.
async fn start() -> Watched {
    let watched = Watched::start_with_gates(&[]).await;
    for sentinel in &watched.sentinels {
        for setting in ["down-after-milliseconds", "failover-timeout"] {
            sentinel.command::<()>(&["SENTINEL", "SET", Watched::SERVICE, setting, "600000"]).await;
        }
    }
    assert_eq!(watched.settled().await, 0);
    watched.servers[0].wait_for_replicas(2).await;
    watched
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_url_keeps_every_record() {
    let watched = start().await;
    let payments = Payments::start(&format!("{}?connect_timeout=20s", watched.url())).await;
    watched.fail_over().await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fixed_number_of_all_replicas_keeps_every_record() {
    let watched = start().await;
    let payments = Payments::start(&format!("{}?replicas=2&connect_timeout=20s", watched.url())).await;
    watched.fail_over().await;
    // The new primary grants nothing until it has two replicas again.
    watched.follow(0, watched.named_by(0).await).await;
    watched.servers[0].close_connections().await;
    payments.continue_for_a_while().await;
    payments.assert_none_is_repeated().await;
}

//! The wait for replicas works on mocks of Dragonfly and Kvrocks.

use test_support::{RedisServer, RewritingProxy, Words, eventually};

use super::{SOON, connect, denied_commands::sentinel_of, replicated, works};

/// Dragonfly's nodes never ping each other.
const NODES_WITHOUT_PONGS: &str = "a 127.0.0.1:1@1 myself,master - 0 0 0 connected 0-9\n\
                                   b 127.0.0.1:2@2 master - 0 0 0 connected 10-19\n\
                                   c 127.0.0.1:3@3 master - 0 0 0 connected 20-16383\n";

async fn mock_of(server: &RedisServer) -> RewritingProxy {
    RewritingProxy::to(server.port(), |words: Words| match &words.join(&b' ').to_ascii_uppercase()[..] {
        b"INFO DEFAULT" => vec!["ECHO".into(), "".into()],
        b"CLUSTER NODES" => vec!["ECHO".into(), NODES_WITHOUT_PONGS.into()],
        _ => words,
    })
    .await
}

#[tokio::test]
async fn a_server_whose_info_has_no_default_section_works_under_sentinel() {
    let (primary, _replica) = replicated().await;
    let mock = mock_of(&primary).await;
    let (_sentinel, url) = sentinel_of(mock.port()).await;
    let locks = connect(url).await;
    works(&locks, "k").await;
    // The list of replicas is read again after a second.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    works(&locks, "k").await;
}

#[tokio::test]
async fn a_cluster_whose_nodes_send_no_pings_skips_a_dead_replica() {
    let mut node = RedisServer::start_node_of_a_cluster();
    let mock = mock_of(&node).await;
    node.restart_with(&["--cluster-announce-port", &mock.port().to_string()]);
    let slots: Vec<_> = (0..16_384).map(|slot: u16| slot.to_string()).collect();
    let add_slots = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
    node.command::<()>(&add_slots.collect::<Vec<_>>()).await;
    eventually(SOON, async || node.command::<String>(&["CLUSTER", "INFO"]).await.contains("state:ok")).await;
    let mut replica = node.start_replica_at(node.port()).await;

    let locks = connect(format!("redis-cluster://127.0.0.1:{}", mock.port())).await;
    works(&locks, "k").await;
    replica.stop();
    locks.lock("k").ttl(SOON * 2).run(async {}).await.unwrap();
}

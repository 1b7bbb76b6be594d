//! Read-write locks that are shared with the previous release.

use crate::{DIRECTIONS, service::Service, setup::Server};

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn readers_of_both_versions_share_a_key_and_take_turns_with_a_writer_of_either() {
    for versions in DIRECTIONS {
        let server = Server::start();
        let [mut one, mut other] = versions.map(|version| Service::start(version, &server.url()));
        let mut writer = Service::start(versions[0], &server.url());
        one.acquire("a reader").await;
        other.acquire("a reader").await;
        writer.send("w fenced").await;
        server.until_queued(1).await;

        // The reader of the other version is enough to keep the writer out, and later readers queue behind the writer.
        one.succeed("a").await;
        one.send("b reader").await;
        server.until_queued(2).await;
        other.send("b reader").await;
        server.until_queued(3).await;
        other.succeed("a").await;
        writer.next_grant().await;
        assert_eq!(server.waiters().await, 2, "{versions:?}: a reader joined the writer");

        writer.succeed("w").await;
        for reader in [&mut one, &mut other] {
            reader.next_grant().await;
        }
        for reader in [&mut one, &mut other] {
            writer.returns("try-permits 1", "Busy").await;
            reader.succeed("b").await;
        }
        assert!(!server.is_locked().await, "{versions:?}");
    }
}

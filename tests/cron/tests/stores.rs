//! The real stores that the tests run on.

use std::fs;

use test_support::{PostgresServer, RedisCluster, RedisServer, TempDir, Watched};

pub(crate) enum Store {
    Redis(RedisServer),
    Postgres(PostgresServer),
    File(TempDir),
    Cluster(RedisCluster),
    Sentinel(Box<Watched>),
}

impl Store {
    pub(crate) fn redis() -> Self {
        Self::Redis(RedisServer::start())
    }

    pub(crate) fn postgres() -> Self {
        Self::Postgres(PostgresServer::start())
    }

    pub(crate) fn file() -> Self {
        Self::File(TempDir::new())
    }

    pub(crate) fn cluster() -> Self {
        Self::Cluster(RedisCluster::start())
    }

    /// Returns the store's URL, with default settings.
    pub(crate) fn url(&self) -> String {
        match self {
            Self::Redis(server) => server.url(),
            Self::Postgres(server) => server.url(),
            Self::File(directory) => directory.lock_url(),
            Self::Cluster(cluster) => cluster.url(),
            Self::Sentinel(watched) => watched.url(),
        }
    }

    /// Deletes all leases and records.
    pub(crate) async fn lose_data(&self) {
        match self {
            Self::Redis(server) => server.command(&["FLUSHALL"]).await,
            Self::Postgres(server) => {
                server.execute("DELETE FROM distlock.leases; DELETE FROM distlock.completions").await;
            }
            Self::File(directory) => {
                for shard in fs::read_dir(directory.locks().join("shards")).unwrap() {
                    // A writer can rename its temporary file meanwhile.
                    _ = fs::remove_file(shard.unwrap().path());
                }
            }
            Self::Cluster(cluster) => {
                for primary in cluster.primaries() {
                    primary.command::<()>(&["FLUSHALL"]).await;
                }
            }
            Self::Sentinel(watched) => watched.primary().await.command(&["FLUSHALL"]).await,
        }
    }
}

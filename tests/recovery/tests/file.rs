//! The file store, which has no distance and no connection.

use std::fs::{self, File};

use distlock::LockManager;
use test_support::TempDir;
use tokio::time::sleep;

use super::{LONG_OUTAGE, recovers_from};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn long_stop_of_processes_that_have_locked_the_shards() {
    let directory = TempDir::new();
    let manager = async || LockManager::connect(directory.lock_url()).await.unwrap();
    let stop = async {
        let shards = fs::read_dir(directory.locks().join("shards")).unwrap();
        let shards: Vec<_> = shards.filter_map(|shard| File::open(shard.unwrap().path()).ok()).collect();
        for shard in &shards {
            shard.lock().unwrap();
        }
        sleep(LONG_OUTAGE).await;
    };
    recovers_from("Files, shards locked", manager, stop).await;
}

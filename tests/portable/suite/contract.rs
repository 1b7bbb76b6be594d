//! The conformance tests of the `Store` trait.

use super::Directory;

#[tokio::test]
async fn leases_and_fencing_tokens_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::contract(&directory.open()).await;
}

#[tokio::test]
async fn listing_and_force_unlock_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::holders(&directory.open()).await;
}

#[tokio::test]
async fn completion_records_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::once(&directory.open()).await;
}

#[tokio::test]
async fn semaphores_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::permits(&directory.open()).await;
}

#[tokio::test]
async fn read_write_locks_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::readers(&directory.open()).await;
}

#[tokio::test]
async fn wait_queues_keep_the_contract() {
    let directory = Directory::new();
    distlock_store_tests::wait_queue(&directory.open(), &directory.open()).await;
}

use std::net::SocketAddr;

use distlock::{LockError, LockManager};

/// Campaign with this manager. `address` is where the other instances can reach this one.
async fn connect(url: &str, address: SocketAddr) -> Result<LockManager, LockError> {
    LockManager::builder().url(url).owner(address.to_string()).connect().await
}

/// Returns `None` while there is no leader.
async fn leader_address(locks: &LockManager) -> Result<Option<SocketAddr>, LockError> {
    let leader = locks.inspect("relay").await?;
    Ok(leader.and_then(|leader| leader.label?.parse().ok()))
}

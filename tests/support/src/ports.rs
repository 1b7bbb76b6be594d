//! Ports for servers that cannot choose their own, or that restart on the same port.

use std::{
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
    process,
    sync::Mutex,
};

use tokio::net::TcpSocket;

/// The blocks start here. They and their bus ports end below the ephemeral ports of outgoing connections.
const FIRST: u16 = 10_000;
const BLOCKS: u16 = 200;
const BLOCK_SIZE: u16 = 50;

/// Before Redis 7, the cluster bus is always this far above the node's port.
const BUS_OFFSET: u16 = 10_000;

/// Returns a port on which nothing listens. No other test gets that port while this process runs, so the port
/// stays free while its server is down.
///
/// # Panics
///
/// If all ports are reserved.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().expect("the unused ports");
    loop {
        if let Some(port) = unused.find(|port| is_free(*port)) {
            return port;
        }
        *unused = reserve_block();
    }
}

/// Returns free ports for a cluster node and for its bus.
pub(crate) fn cluster_ports() -> (u16, u16) {
    loop {
        let port = free_port();
        if is_free(port + BUS_OFFSET) {
            return (port, port + BUS_OFFSET);
        }
    }
}

/// Reserves a block of TCP ports until this process exits, by binding the first one's number as a UDP port.
/// Unlike a lock file, that works between users and leaves nothing behind.
fn reserve_block() -> Range<u16> {
    // Start at different blocks, because the servers of a process that has just exited may still be running.
    let start = process::id() as usize % usize::from(BLOCKS);
    for block in (0..BLOCKS).cycle().skip(start).take(BLOCKS.into()) {
        let first = FIRST + block * BLOCK_SIZE;
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            std::mem::forget(reservation);
            return first..first + BLOCK_SIZE;
        }
    }
    panic!("all ports for test servers are reserved");
}

/// Binds without listening. If another thread forks now, its child keeps the socket open until `exec`, and a
/// listener would block the port for that long.
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("SO_REUSEADDR");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

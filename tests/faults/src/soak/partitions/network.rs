//! Hosts in network namespaces on one bridge, and the nftables rules that drop their packets.
//!
//! The rules filter what a host receives, so the sender gets no error, as with a broken router between them.

use std::{
    fs::File,
    net::Ipv4Addr,
    os::fd::AsFd,
    panic::resume_unwind,
    sync::atomic::{AtomicU8, Ordering},
    thread,
};

use rustix::thread::move_into_link_name_space;

use super::sandbox::run;
use crate::Outcome;

/// Creates the bridge that all hosts are plugged into.
pub(super) fn create_bridge() -> Outcome<()> {
    run("ip link add switch up type bridge")
}

/// A host with its own addresses, sockets and firewall. Dropping it removes its link, which closes no connection.
pub(super) struct Host {
    /// The name of both the namespace and the host's port on the bridge.
    name: String,
    pub(super) address: Ipv4Addr,
    namespace: File,
}

impl Host {
    pub(super) fn new() -> Outcome<Self> {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let (name, address) = (format!("host{number}"), Ipv4Addr::new(192, 0, 2, number));
        run(&format!("ip netns add {name}"))?;
        run(&format!("ip link add {name} master switch up type veth peer name eth0 netns {name}"))?;
        let host = Self { namespace: File::open(format!("/run/netns/{name}"))?, name, address };
        host.run(&format!("ip address add {address}/24 dev eth0"))?;
        host.run("ip link set eth0 up")?;
        host.run("ip link set lo up")?;
        host.run("nft add table inet faults")?;
        host.run("nft add chain inet faults input { type filter hook input priority 0 ; }")?;
        Ok(host)
    }

    /// Calls `work` on a thread whose sockets and child processes belong to this host.
    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let inside = scope.spawn(|| {
                move_into_link_name_space(self.namespace.as_fd(), None).expect("the host's namespace");
                work()
            });
            inside.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn run(&self, command: &str) -> Outcome<()> {
        self.enter(|| run(command))
    }

    /// Drops this share of the packets that arrive. Loopback still works, so the test can query the host's server.
    pub(super) fn lose_packets(&self, percent: u64) -> Outcome<()> {
        self.run(&format!(
            "nft add rule inet faults input iifname eth0 numgen random mod 100 < {percent} drop"
        ))
    }

    /// Takes the host off the bridge, so that it does not respond to ARP either.
    pub(super) fn unplug(&self) -> Outcome<()> {
        run(&format!("ip link set {} nomaster", self.name))
    }

    /// Ends every fault of this host.
    pub(super) fn heal(&self) -> Outcome<()> {
        run(&format!("ip link set {} master switch", self.name))?;
        self.run("nft flush chain inet faults input")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = run(&format!("ip link delete {}", self.name));
        let _ = run(&format!("ip netns delete {}", self.name));
    }
}

/// Drops all packets from `senders` to `receivers`, in that direction only.
pub(super) fn cut(senders: &[&Host], receivers: &[&Host]) -> Outcome<()> {
    let senders: Vec<_> = senders.iter().map(|host| host.address.to_string()).collect();
    let rule = format!("nft add rule inet faults input ip saddr {{ {} }} drop", senders.join(","));
    receivers.iter().try_for_each(|host| host.run(&rule))
}

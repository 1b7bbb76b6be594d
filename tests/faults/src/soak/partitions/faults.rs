//! The faults of the network.

use std::net::Ipv4Addr;

use super::{CLIENTS, Test, deployment::Primary, network};
use crate::{Outcome, chance::Chance};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// A primary and a client are cut off from all other hosts.
    PrimaryCutOff,
    /// A primary is cut off with up to half of its replicas, a sentinel and a client.
    ZoneCutOff,
    /// The hosts are divided at random.
    Split,
    /// The same, but packets are only dropped in one direction.
    OneWayCut,
    /// Every host loses 10 to 30% of its packets.
    PacketLoss,
    /// A primary's host disappears from the network, and returns later.
    ServerVanishes,
    /// A client's host disappears for good, and a new one takes its place.
    ClientVanishes,
}

impl Fault {
    pub(super) const ALL: [Self; 7] = [
        Self::PrimaryCutOff,
        Self::ZoneCutOff,
        Self::Split,
        Self::OneWayCut,
        Self::PacketLoss,
        Self::ServerVanishes,
        Self::ClientVanishes,
    ];

    pub(super) fn plans_failover(self) -> bool {
        matches!(self, Self::PrimaryCutOff | Self::ZoneCutOff | Self::ServerVanishes)
    }
}

impl Test {
    /// Starts a fault, and returns the hosts that it cuts off. `target` is the group whose primary it affects, if any.
    pub(super) fn inject(
        &mut self,
        fault: Fault,
        target: usize,
        primary: Option<&Primary>,
    ) -> Outcome<Vec<Ipv4Addr>> {
        let mut chance = Chance::new(self.chance.number(), 0);
        let client = chance.index(CLIENTS);
        let mut servers: Vec<_> = match self.deployment.groups.get(target) {
            Some(group) => group.servers.iter().map(|server| &server.host).collect(),
            None => self.deployment.hosts().collect(),
        };
        // Without replication, any server takes the primary's part.
        let first = chance.index(servers.len());
        servers.rotate_left(primary.map_or(first, |primary| primary.index));
        let mut side = vec![servers[0], &self.clients[client].host];
        match fault {
            Fault::PrimaryCutOff => {}
            Fault::ZoneCutOff => {
                let half = (servers.len() - 1) / 2;
                side.extend(servers[1..].iter().take(1 + chance.index(half)));
                side.extend(self.deployment.sentinels.first().map(|sentinel| &sentinel.host));
            }
            Fault::Split | Fault::OneWayCut => {
                // A primary and a client are always on different sides, so the fault has an effect.
                let client = side.remove(1).address;
                side.extend(self.hosts().filter(|host| host.address != client && chance.one_in(2)));
            }
            Fault::PacketLoss => {
                let percent = chance.between(10, 30);
                self.hosts().try_for_each(|host| host.lose_packets(percent))?;
                return Ok(Vec::new());
            }
            Fault::ServerVanishes => {
                servers[0].unplug()?;
                return Ok(vec![servers[0].address]);
            }
            Fault::ClientVanishes => {
                self.clients[client].host.unplug()?;
                self.clients.remove(client);
                self.start_client()?;
                return Ok(Vec::new());
            }
        }
        let side: Vec<_> = side.iter().map(|host| host.address).collect();
        let (mut one, mut other): (Vec<_>, Vec<_>) =
            self.hosts().partition(|host| side.contains(&host.address));
        if chance.one_in(2) {
            std::mem::swap(&mut one, &mut other);
        }
        network::cut(&one, &other)?;
        if fault != Fault::OneWayCut {
            network::cut(&other, &one)?;
        }
        Ok(side)
    }
}

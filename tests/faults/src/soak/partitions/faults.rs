//! The faults of the network, and which hosts each one separates.

use std::{fmt, net::Ipv4Addr};

use super::{
    super::load::name,
    deployment::{Deployment, FAILOVER_TTL, Primary, Safety, Server, Topology},
    evidence::Evidence,
    network::{self, Host},
    tasks::long_key,
    wait_until,
};
use crate::{Outcome, chance::Chance};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// A primary and a client are cut off from all other hosts.
    PrimaryCutOff,
    /// A primary is cut off with half of its replicas (rounded down), a sentinel and a client. With Redlock, this separates two nodes
    /// from three, with clients on both sides.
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
    /// Like `PrimaryCutOff`, but Sentinel promotes a replica that was skipped, and so lacks the client's long lease. Only
    /// `failover_delay` prevents a second holder then.
    StaleReplicaPromoted,
}

/// The hosts that a fault can affect.
pub(super) struct Targets<'a> {
    pub(super) deployment: &'a Deployment,
    /// The index of the group of servers, and its primary if it replicates.
    pub(super) group: usize,
    pub(super) primary: Option<&'a Primary>,
    pub(super) clients: Vec<&'a Host>,
    /// The index of the client.
    pub(super) client: usize,
}

/// What happens to the network.
pub(super) enum Cut {
    /// No packet passes between these hosts and the others.
    Both(Vec<Ipv4Addr>),
    /// The other hosts receive no packet from these.
    From(Vec<Ipv4Addr>),
    /// These hosts receive no packet from the others.
    To(Vec<Ipv4Addr>),
    Unplug(Ipv4Addr),
    LosePercent(u64),
}

impl Fault {
    pub(super) fn all_for(topology: Topology) -> Vec<Self> {
        match topology {
            Topology::Sentinel { safety: Safety::FailoverDelay, .. } => vec![Self::StaleReplicaPromoted],
            Topology::Sentinel { safety: Safety::NoReplicas, .. } => vec![Self::PrimaryCutOff],
            _ => vec![
                Self::PrimaryCutOff,
                Self::ZoneCutOff,
                Self::Split,
                Self::OneWayCut,
                Self::PacketLoss,
                Self::ServerVanishes,
                Self::ClientVanishes,
            ],
        }
    }

    pub(super) fn plans_failover(self) -> bool {
        matches!(
            self,
            Self::PrimaryCutOff | Self::ZoneCutOff | Self::ServerVanishes | Self::StaleReplicaPromoted
        )
    }

    /// Starts the fault.
    pub(super) fn inject(
        self,
        targets: &Targets<'_>,
        chance: &mut Chance,
        evidence: &mut Evidence,
    ) -> Outcome<Cut> {
        if let (Self::StaleReplicaPromoted, Some(primary)) = (self, targets.primary) {
            let servers = &targets.deployment.groups[targets.group].servers;
            let replica = &servers[stale_replica(primary, servers.len())];
            make_stale(replica, &servers[primary.index], long_key(targets.client), evidence)?;
        }
        let cut = self.choose_cut(targets, chance);
        evidence.begin_phase(format!("the start of {self:?}, which {cut}"))?;
        cut.apply(&targets.hosts().collect::<Vec<_>>())?;
        Ok(cut)
    }

    fn choose_cut(self, targets: &Targets<'_>, chance: &mut Chance) -> Cut {
        let mut servers = targets.servers();
        // Without replication, any server takes the primary's part.
        let first = chance.index(servers.len());
        servers.rotate_left(targets.primary.map_or(first, |primary| primary.index));
        let (primary, client) = (servers[0], targets.clients[targets.client].address);
        match self {
            Self::PrimaryCutOff | Self::StaleReplicaPromoted => Cut::Both(vec![primary, client]),
            Self::ZoneCutOff => {
                let replicas = if targets.primary.is_some() { (servers.len() - 1) / 2 } else { 1 };
                let mut zone: Vec<_> = servers.into_iter().take(1 + replicas).chain([client]).collect();
                zone.extend(targets.deployment.sentinels.first().map(|sentinel| sentinel.host.address));
                Cut::Both(zone)
            }
            Self::Split | Self::OneWayCut => {
                // The primary and the client are always on different sides, so the fault has an effect.
                let hosts = targets.hosts().map(|host| host.address).filter(|host| *host != client);
                let side = hosts.filter(|host| *host == primary || chance.one_in(2)).collect();
                match self {
                    Self::Split => Cut::Both(side),
                    _ if chance.one_in(2) => Cut::From(side),
                    _ => Cut::To(side),
                }
            }
            Self::PacketLoss => Cut::LosePercent(chance.between(10, 30)),
            Self::ServerVanishes => Cut::Unplug(primary),
            Self::ClientVanishes => Cut::Unplug(client),
        }
    }
}

/// Returns the index of the replica that [`Fault::StaleReplicaPromoted`] uses, in a group of this many servers.
pub(super) fn stale_replica(primary: &Primary, servers: usize) -> usize {
    (primary.index + 1) % servers
}

/// Cuts a replica off from its primary until it lacks the lease of `key`, and makes it Sentinel's first choice.
fn make_stale(replica: &Server, primary: &Server, key: u64, evidence: &mut Evidence) -> Outcome<()> {
    evidence.begin_phase(format!("cutting off the replica {} from its primary", replica.host.address))?;
    replica.query::<()>("CONFIG SET replica-priority 1")?;
    network::cut(&[&primary.host], &[&replica.host])?;
    network::cut(&[&replica.host], &[&primary.host])?;
    let remaining_ms = |server: &Server| server.query::<i64>(&format!("PTTL lock:{}", name(key)));
    // Just after a renewal, so that the lease outlasts the failover.
    wait_until("only the primary has the long lease", || {
        Ok(remaining_ms(replica)? < 0 && remaining_ms(primary)? + 1500 > i64::try_from(FAILOVER_TTL)?)
    })
}

/// Ends every fault.
pub(super) fn heal<'a>(deployment: &'a Deployment, clients: impl Iterator<Item = &'a Host>) -> Outcome<()> {
    deployment.hosts().chain(clients).try_for_each(Host::heal)?;
    if let Topology::Sentinel { .. } = deployment.topology {
        for server in &deployment.groups[0].servers {
            server.query::<()>("CONFIG SET replica-priority 100")?;
        }
    }
    Ok(())
}

impl Targets<'_> {
    fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.deployment.hosts().chain(self.clients.iter().copied())
    }

    /// Returns the addresses of the group's servers.
    pub(super) fn servers(&self) -> Vec<Ipv4Addr> {
        match self.deployment.groups.get(self.group) {
            Some(group) => group.servers.iter().map(|server| server.host.address).collect(),
            None => self.deployment.hosts().map(|host| host.address).collect(),
        }
    }
}

impl Cut {
    fn apply(&self, hosts: &[&Host]) -> Outcome<()> {
        let sides =
            |side: &[Ipv4Addr]| hosts.iter().partition::<Vec<&Host>, _>(|host| side.contains(&host.address));
        match self {
            Self::Both(side) | Self::From(side) | Self::To(side) => {
                let (these, others) = sides(side);
                if !matches!(self, Self::To(_)) {
                    network::cut(&these, &others)?;
                }
                if !matches!(self, Self::From(_)) {
                    network::cut(&others, &these)?;
                }
                Ok(())
            }
            Self::Unplug(address) => sides(&[*address]).0.into_iter().try_for_each(Host::unplug),
            Self::LosePercent(percent) => hosts.iter().try_for_each(|host| host.lose_packets(*percent)),
        }
    }

    /// Returns whether two hosts can communicate, or `None` for packet loss.
    pub(super) fn connects(&self, one: Ipv4Addr, other: Ipv4Addr) -> Option<bool> {
        match self {
            // TCP needs both directions.
            Self::Both(side) | Self::From(side) | Self::To(side) => {
                Some(side.contains(&one) == side.contains(&other))
            }
            Self::Unplug(address) => Some(one != *address && other != *address),
            Self::LosePercent(_) => None,
        }
    }
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Both(side) => write!(f, "cuts off {side:?}"),
            Self::From(side) => write!(f, "drops the packets from {side:?} to the other hosts"),
            Self::To(side) => write!(f, "drops the packets from the other hosts to {side:?}"),
            Self::Unplug(address) => write!(f, "unplugs {address}"),
            Self::LosePercent(percent) => write!(f, "drops {percent}% of all packets"),
        }
    }
}

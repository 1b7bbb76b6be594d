//! Servers with replicas that take over: a cluster, or a primary behind sentinels.

use std::time::Duration;

use test_support::{RedisCluster, RedisServer, Role, Watched};
use tokio::time::sleep;

use super::{
    Nemesis,
    record::{Log, now},
};
use crate::{Outcome, chance::Chance};

/// The servers.
pub(super) enum Servers {
    Cluster(RedisCluster),
    Watched(Watched),
}

pub(super) struct Replicated {
    pub(super) servers: Servers,
    /// How many keys the workers lock.
    pub(super) keys: u64,
    /// Settings see to it that no failover forgets a lease.
    pub(super) keeps_leases: bool,
    /// A primary may come back without its data before a replica is promoted.
    pub(super) restarts_empty: bool,
}

impl Servers {
    fn at(&self, place: usize) -> &RedisServer {
        match self {
            Self::Cluster(cluster) => &cluster.servers()[place],
            Self::Watched(watched) => &watched.servers[place],
        }
    }

    fn at_mut(&mut self, place: usize) -> &mut RedisServer {
        match self {
            Self::Cluster(cluster) => &mut cluster.servers_mut()[place],
            Self::Watched(watched) => &mut watched.servers[place],
        }
    }

    /// The primaries, each with a replica, when all servers agree on them.
    async fn settled(&self) -> Vec<(usize, usize)> {
        match self {
            Self::Cluster(cluster) => {
                let roles = cluster.settled().await.into_iter().enumerate();
                let pair =
                    |(at, role)| if let Role::Replica { of, .. } = role { Some((of, at)) } else { None };
                let mut pairs: Vec<_> = roles.filter_map(pair).collect();
                pairs.sort_unstable();
                pairs
            }
            Self::Watched(watched) => {
                let primary = watched.settled().await;
                vec![(primary, (primary + 1) % watched.servers.len())]
            }
        }
    }

    async fn fail_over(&self, replica: usize) {
        match self {
            Self::Cluster(cluster) => cluster.fail_over_to(replica).await,
            Self::Watched(watched) => watched.fail_over().await,
        }
    }

    /// Waits until another server is the primary in place of this one.
    async fn replaced(&self, primary: usize) {
        match self {
            Self::Cluster(cluster) => cluster.replaced(primary).await,
            Self::Watched(watched) => _ = watched.replaced(primary).await,
        }
    }

    fn cut_off(&self, server: usize, from_clients: bool) {
        match self {
            Self::Cluster(cluster) if from_clients => cluster.cut_off_from_clients(server),
            Self::Cluster(cluster) => cluster.cut_off(server),
            Self::Watched(watched) if from_clients => watched.cut_off_from_clients(server),
            Self::Watched(watched) => watched.cut_off(server),
        }
    }

    fn join_again(&self) {
        match self {
            Self::Cluster(cluster) => cluster.join_again(),
            Self::Watched(watched) => watched.join_again(),
        }
    }

    /// Makes a server that is back a replica, as sentinels do after some time.
    async fn follows(&self, server: usize) {
        if let Self::Watched(watched) = self {
            watched.follow(server, watched.named_by(0).await).await;
        }
    }
}

/// Moves the slot of a key to another primary. The move stops in its middle for a while.
async fn move_slot(cluster: &RedisCluster, key: u64, primaries: &[(usize, usize)], a_while: Duration) {
    let slot = cluster.slot_of(&format!("lock:soak:{key}")).await;
    let from = cluster.owner_of(slot, 0).await.expect("a server has the slot");
    let place = primaries.iter().position(|(primary, _)| *primary == from).expect("a primary has the slot");
    let (to, _) = primaries[(place + 1) % primaries.len()];
    cluster.begin_move(slot, from, to).await;
    sleep(a_while / 2).await;
    cluster.move_keys(slot, from, to).await;
    sleep(a_while / 2).await;
    cluster.move_keys(slot, from, to).await;
    cluster.end_move(slot, to).await;
}

impl Nemesis for Replicated {
    async fn strike(&mut self, chance: &mut Chance, log: &Log) -> Outcome<&'static str> {
        let a_while = Duration::from_millis(chance.between(30, 1000));
        let (began, before) = (now(), self.servers.settled().await);
        let (primary, replica) = chance.pick(&before);
        let mut keys = Vec::new();
        for key in 0..self.keys {
            if let Servers::Cluster(cluster) = &self.servers {
                let slot = cluster.slot_of(&format!("lock:soak:{key}")).await;
                if cluster.owner_of(slot, 0).await != Some(primary) {
                    continue;
                }
            }
            keys.push(key);
        }
        let has_own = self.restarts_empty || matches!(self.servers, Servers::Cluster(_));
        let (fault, is_replaced) = match chance.below(if has_own { 12 } else { 9 }) {
            0 => {
                self.servers.fail_over(replica).await;
                // Sentinels promote a replica that may lack the last writes.
                ("planned failover", matches!(self.servers, Servers::Watched(_)))
            }
            1 | 2 => {
                self.servers.at_mut(primary).stop();
                self.servers.replaced(primary).await;
                self.servers.at_mut(primary).start_again();
                self.servers.follows(primary).await;
                ("primary killed", true)
            }
            3 => {
                self.servers.at(primary).pause();
                self.servers.replaced(primary).await;
                sleep(a_while).await;
                self.servers.at(primary).resume();
                self.servers.follows(primary).await;
                ("primary hangs and is replaced", true)
            }
            4 => {
                self.servers.cut_off(primary, false);
                self.servers.replaced(primary).await;
                sleep(a_while).await;
                self.servers.join_again();
                self.servers.follows(primary).await;
                ("primary cut off and replaced", true)
            }
            5 => {
                self.servers.at(primary).pause();
                sleep(a_while / 2).await;
                self.servers.at(primary).resume();
                ("primary hangs for a moment", false)
            }
            6 => {
                self.servers.at_mut(replica).stop();
                sleep(a_while).await;
                self.servers.at_mut(replica).start_again();
                self.servers.follows(replica).await;
                ("replica killed", false)
            }
            7 => {
                self.servers.cut_off(primary, true);
                sleep(a_while).await;
                self.servers.join_again();
                ("primary cut off from its clients", false)
            }
            8 => {
                self.servers.at(primary).command::<()>(&["SCRIPT", "FLUSH"]).await;
                ("scripts flushed", false)
            }
            _ => match &mut self.servers {
                Servers::Cluster(cluster) => {
                    move_slot(cluster, chance.below(self.keys), &before, a_while).await;
                    ("slot moved", false)
                }
                Servers::Watched(watched) => {
                    watched.servers[primary].restart();
                    ("primary killed, back at once and empty", true)
                }
            },
        };
        let after = self.servers.settled().await;
        let is_primary = |server: usize| after.iter().any(|(primary, _)| *primary == server);
        // A server that gets no processor may be replaced although no fault asked for it.
        if before.iter().any(|(server, _)| *server != primary && !is_primary(*server)) {
            keys = (0..self.keys).collect();
        } else if !is_replaced && (fault == "planned failover" || is_primary(primary)) {
            keys.clear();
        }
        for key in keys {
            // The settings protect leases. A failover may still lose a completion record.
            if self.keeps_leases {
                log.lost_record(key, began)?;
            } else {
                log.forgot(key, began)?;
            }
        }
        Ok(fault)
    }

    async fn primaries(&self) -> Vec<&RedisServer> {
        self.servers.settled().await.into_iter().map(|(primary, _)| self.servers.at(primary)).collect()
    }
}

//! What a store knows about its replicas, and what `INFO` reports about them.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::info::field;
use crate::util::sync::AtomicBool;

/// Whether a store's writes have to wait for replicas. All nodes of a cluster share one, and it is never cleared.
#[derive(Clone, Default)]
pub(super) struct HasReplicas(Arc<AtomicBool>);

// The flag guards no other memory.
impl HasReplicas {
    pub(super) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The replication state of a server.
pub(super) struct Replication {
    pub(super) is_primary: bool,
    /// The end of the replication stream. Every write so far is below this offset.
    pub(super) written: u64,
    /// The replicas that are online, and have acknowledged something.
    ///
    /// `redis-cli --rdb` and `--replica` are listed too, and so is a replica that is still loading its copy. They all stay
    /// at offset 0, so waiting for them would never end.
    pub(super) replicas: Vec<Replica>,
    /// How many connections read the replication stream, including replicas that are still syncing.
    pub(super) attached: usize,
    /// How often a replica has attached. `INFO replication` alone does not report this.
    pub(super) syncs: Option<u64>,
}

pub(super) struct Replica {
    pub(super) address: String,
    /// How much of the stream the replica has acknowledged.
    pub(super) offset: u64,
    /// The time since its last acknowledgement. This is in whole seconds, and can be a second too high.
    pub(super) silent_for: Duration,
}

impl Replication {
    /// Parses a reply to `INFO`. Returns `None` if the server or a proxy hides the replicas.
    pub(super) fn parse(info: &str) -> Option<Self> {
        let number = |name| field(info, name)?.parse::<u64>().ok();
        Some(Self {
            attached: field(info, "connected_slaves")?.parse().ok()?,
            is_primary: field(info, "role") != Some("slave"),
            written: number("master_repl_offset").unwrap_or(u64::MAX),
            replicas: info.lines().filter_map(Replica::parse).collect(),
            syncs: number("sync_full").zip(number("sync_partial_ok")).map(|(full, partial)| full + partial),
        })
    }

    /// Returns the offset that at least `count` replicas have reached.
    pub(super) fn reached_by(&self, count: usize) -> Option<u64> {
        let mut offsets: Vec<_> = self.replicas.iter().map(|replica| replica.offset).collect();
        offsets.sort_unstable_by(|one, other| other.cmp(one));
        offsets.get(count.checked_sub(1)?).copied()
    }
}

impl Replica {
    /// Parses a line such as `slave0:ip=10.0.0.2,port=6379,state=online,offset=42,lag=0`.
    fn parse(line: &str) -> Option<Self> {
        let (_, pairs) = line.trim().strip_prefix("slave")?.split_once(':')?;
        let value = |name| pairs.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let offset = value("offset")?.parse().ok()?;
        let address = format!("{}:{}", value("ip")?, value("port")?);
        let silent_for = Duration::from_secs(value("lag").and_then(|lag| lag.parse().ok()).unwrap_or(0));
        (value("state")? == "online" && offset > 0).then_some(Self { address, offset, silent_for })
    }
}

/// Returns the message for a command that the wait for replicas needs, but that is denied or unknown.
pub(super) fn denial_message(command: &str) -> String {
    format!(
        "the server denies {command}, which keeps locks safe in a failover; add `+{}` to the user's ACL, or set \
         `replicas=0` to accept that a failover can give a lock two holders",
        command.to_lowercase().replace(' ', "|")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_online_replicas_with_an_offset_count() {
        let info = "role:master\r\nconnected_slaves:4\r\n\
                    slave0:ip=::1,port=1,state=online,offset=70,lag=5\r\n\
                    slave1:ip=127.0.0.1,port=0,state=online,offset=0,lag=9\r\n\
                    slave2:ip=10.0.0.3,port=3,state=wait_bgsave,offset=10,lag=0\r\n\
                    slave3:ip=10.0.0.4,port=4,state=online,offset=90,lag=0,type=replica\r\n\
                    slave_expires_tracked_keys:0\r\nmaster_repl_offset:100\r\n";
        let replication = Replication::parse(info).unwrap();
        let addresses: Vec<_> = replication.replicas.iter().map(|replica| &replica.address).collect();
        assert_eq!(addresses, ["::1:1", "10.0.0.4:4"]);
        assert_eq!([0, 1, 2, 3].map(|count| replication.reached_by(count)), [None, Some(90), Some(70), None]);
    }
}

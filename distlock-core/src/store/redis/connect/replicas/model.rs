//! A seeded property test of the [`Roster`] and the verdicts, against a model of a primary, its replicas and its voters.
//!
//! A run has some routine faults, and then a failover that the process does not learn about. It checks two properties:
//! - Before the failover, every write is confirmed within [`MAX_WAIT`] of the latest fault.
//! - The promoted replica has every confirmed write.
//!
//! The model leaves out the exceptions in `docs/guarantees.md`. The promoted replica has been in sync for [`NOTICED_MS`], the
//! URL lists every sentinel, and sentinels forget no replica.

use std::{fmt::Write, time::Duration};

use fastrand::Rng;
use tokio::time::Instant;

use super::{MAX_WAIT, roster::Roster};
use crate::store::redis::{
    connect::verdict::{SentinelView, Verdict, count_sentinels, oldest_valid_pong},
    replication::Replication,
    script::millis,
};

const RUNS: u64 = 2000;
const TICK_MS: u64 = 100;
/// How long the contract allows for noticing that a replica has caught up, in addition to its lag. Its next
/// acknowledgement can take 1 s, and an update up to 2 s later follows no gap.
const NOTICED_MS: u64 = 3000;
/// The longest lag of a replica that is in sync.
const MAX_LAG_MS: u64 = 900;
/// A run starts long after the servers have.
const START_MS: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Link {
    Gone,
    Syncing,
    /// The primary still lists the replica, but nothing gets through.
    Silent,
    Flowing {
        lag_ms: u64,
    },
}

struct Replica {
    link: Link,
    changed_ms: u64,
    /// The end of what the replica has received.
    received: u64,
    acked: u64,
    acked_ms: u64,
}

#[derive(Clone)]
struct Voter {
    /// Whether the process can query this sentinel.
    responds: bool,
    reaches_primary: bool,
    pong_ms: u64,
    /// When the oldest ping without a reply was sent.
    ping_ms: Option<u64>,
    /// How many other sentinels this one knows, including replaced ones.
    peers: usize,
    leads_failover: bool,
}

struct PendingWrite {
    offset: u64,
    sent_ms: u64,
}

struct Model {
    rng: Rng,
    epoch: Instant,
    now_ms: u64,
    /// What has happened so far, for the message of a failure.
    story: String,
    is_cluster: bool,
    /// Whether other clients keep writing.
    is_busy: bool,

    started_ms: u64,
    /// The end of the primary's stream at each tick.
    stream: Vec<u64>,
    syncs: u64,
    replicas: Vec<Replica>,
    /// In a cluster, the first voter is the primary itself.
    voters: Vec<Voter>,
    replaced_sentinels: usize,
    latest_fault_ms: u64,
    /// Set once the failover has begun: how much of the stream survives it.
    survives: Option<u64>,

    roster: Roster,
    pending: Vec<PendingWrite>,
    confirmed: u64,
}

#[test]
fn no_confirmed_write_is_lost_and_routine_faults_only_pause_writes() {
    let mut with_writes = 0;
    for seed in 0..RUNS {
        let mut model = Model::new(seed);
        for _ in 0..model.rng.u8(..8) {
            model.routine_fault();
            model.pass_some_time();
        }
        model.begin_failover();
        for _ in 0..model.rng.u8(1..6) {
            model.pass_some_time();
            model.fault_during_failover();
        }
        with_writes += u64::from(model.confirmed > 0);
    }
    assert!(with_writes > RUNS / 2, "only {with_writes} runs have confirmed a write");
}

/// The faults.
impl Model {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (is_cluster, is_busy) = (rng.bool(), rng.bool());
        let (replicas, voters) = (rng.usize(1..=3), if rng.bool() { 3 } else { 5 });
        let link = Link::Flowing { lag_ms: 0 };
        let replica = |_| Replica { link, changed_ms: 0, received: 1, acked: 1, acked_ms: START_MS };
        let voter = |_| Voter {
            responds: true,
            reaches_primary: true,
            pong_ms: START_MS - rng.u64(..10) * TICK_MS,
            ping_ms: None,
            peers: voters - 1,
            leads_failover: false,
        };
        let mut model = Self {
            voters: (0..voters).map(voter).collect(),
            rng,
            epoch: Instant::now(),
            now_ms: START_MS,
            story: format!(
                "seed {seed}: {replicas} replicas, {voters} voters, cluster: {is_cluster}, busy: {is_busy}\n"
            ),
            is_cluster,
            is_busy,
            started_ms: 0,
            stream: vec![1],
            syncs: 0,
            replicas: (0..replicas).map(replica).collect(),
            replaced_sentinels: 0,
            latest_fault_ms: 0,
            survives: None,
            roster: Roster::new(true),
            pending: Vec::new(),
            confirmed: 0,
        };
        model.connect();
        model
    }

    fn log(&mut self, event: &str) {
        writeln!(self.story, "{} ms: {event}", self.now_ms - START_MS).unwrap();
    }

    fn routine_fault(&mut self) {
        self.latest_fault_ms = self.now_ms;
        let (replica, voter) = (self.rng.usize(..self.replicas.len()), self.rng.usize(1..self.voters.len()));
        match self.rng.u8(..10) {
            0 => self.set_link(replica, Link::Gone),
            1 => self.set_link(replica, Link::Silent),
            2 | 3 => self.set_link(replica, Link::Syncing),
            4 | 5 => {
                let lag_ms = self.rng.choice([0, TICK_MS, MAX_LAG_MS, 2500, 5000]).unwrap();
                self.set_link(replica, Link::Flowing { lag_ms });
            }
            6 => self.connect(),
            7 => {
                self.log(&format!("only voter {voter} is down"));
                for (at, other) in self.voters.iter_mut().enumerate() {
                    (other.responds, other.reaches_primary) = (at != voter, at != voter);
                }
            }
            _ if self.is_cluster => {}
            8 => self.reset_sentinel(voter),
            _ => {
                let (oldest, count) = (self.replaced_sentinels % self.voters.len(), self.voters.len());
                self.log(&format!("sentinel {oldest} is replaced"));
                self.replaced_sentinels += 1;
                self.voters.iter_mut().for_each(|other| other.peers += 1);
                self.voters[oldest].peers = count - 1;
                self.reset_sentinel(oldest);
            }
        }
    }

    /// Begins a planned failover, or a partition in which most voters and the promoted replica lose the primary.
    fn begin_failover(&mut self) {
        let promoted = self.rng.usize(..self.replicas.len());
        let lag_ms = match self.replicas[promoted].link {
            Link::Flowing { lag_ms } if lag_ms <= MAX_LAG_MS => lag_ms,
            _ => {
                self.set_link(promoted, Link::Flowing { lag_ms: 0 });
                0
            }
        };
        let noticed_ms = self.replicas[promoted].changed_ms + NOTICED_MS + lag_ms;
        // Until the next update, a replica that has just attached can stand in for the promoted one in the reply to `WAIT`.
        let flowing = self.replicas.iter().filter(|replica| matches!(replica.link, Link::Flowing { .. }));
        let noticed_ms = flowing.map(|replica| replica.changed_ms + 1000).fold(noticed_ms, u64::max);
        self.pass(noticed_ms.saturating_sub(self.now_ms));
        // A replica that is already a second behind may be skipped by voters who heard from the primary before the partition.
        let second = usize::try_from(1000 / TICK_MS).unwrap();
        while self.replicas[promoted].acked < self.stream[self.stream.len().saturating_sub(second + 1)] {
            self.tick(false);
        }
        self.survives = Some(self.replicas[promoted].received);
        if !self.is_cluster && self.rng.bool() {
            self.log(&format!("replica {promoted} is promoted"));
            self.voters.iter_mut().find(|voter| voter.responds).unwrap().leads_failover = true;
            return self.set_link(promoted, Link::Gone);
        }
        self.log(&format!("the primary is cut off, and replica {promoted} will be promoted"));
        let minority = self.rng.usize(usize::from(self.is_cluster)..=self.voters.len() / 2);
        for voter in &mut self.voters[minority..] {
            (voter.reaches_primary, voter.responds) = (false, self.rng.bool());
        }
        for at in 0..self.replicas.len() {
            if at == promoted || matches!(self.replicas[at].link, Link::Flowing { .. }) && self.rng.bool() {
                self.set_link(at, Link::Silent);
            }
        }
    }

    fn fault_during_failover(&mut self) {
        let voter = self.rng.usize(..self.voters.len());
        let is_planned = self.voters.iter().any(|voter| voter.leads_failover);
        match self.rng.u8(..4) {
            0 => self.connect(),
            1 => {
                // The primary's `repl-timeout` can be as short as this.
                for at in 0..self.replicas.len() {
                    if self.replicas[at].link == Link::Silent
                        && self.now_ms >= self.replicas[at].changed_ms + 5000
                    {
                        self.set_link(at, Link::Gone);
                    }
                }
            }
            _ if self.is_cluster => self.restart_primary(),
            _ if is_planned => {}
            _ => self.reset_sentinel(voter),
        }
    }

    fn set_link(&mut self, at: usize, link: Link) {
        let replica = &mut self.replicas[at];
        if link == Link::Silent && matches!(replica.link, Link::Gone | Link::Syncing) {
            return;
        }
        self.syncs += u64::from(link == Link::Syncing || replica.link == Link::Gone && link != Link::Gone);
        if matches!(link, Link::Gone | Link::Syncing) {
            replica.acked = 0;
        }
        (replica.link, replica.changed_ms) = (link, self.now_ms);
        self.log(&format!("replica {at} is {link:?}"));
    }

    /// The sentinel reports a pong that it has not received.
    fn reset_sentinel(&mut self, at: usize) {
        self.log(&format!("sentinel {at} is reset"));
        (self.voters[at].pong_ms, self.voters[at].ping_ms) = (self.now_ms, Some(self.now_ms));
    }

    /// The node keeps its data, and reports pongs that it has not received.
    fn restart_primary(&mut self) {
        self.log("the primary restarts");
        (0..self.replicas.len()).for_each(|at| self.set_link(at, Link::Gone));
        (self.started_ms, self.syncs) = (self.now_ms, 0);
        self.voters.iter_mut().for_each(|voter| voter.pong_ms = self.now_ms + 1);
        self.pending.clear();
        for _ in 0..self.rng.u8(1..20) {
            self.tick(false);
        }
        self.connect();
    }

    fn pass_some_time(&mut self) {
        let ticks = if self.rng.bool() { self.rng.u64(1..30) } else { self.rng.u64(30..100) };
        self.pass(ticks * TICK_MS);
    }

    /// Lets time pass, in which the process is idle, or writes rarely or steadily.
    fn pass(&mut self, ms: u64) {
        let percent = self.rng.choice([0, 0, 5, 100]).unwrap();
        self.log(&format!("the process writes in {percent}% of the ticks"));
        for _ in 0..ms / TICK_MS {
            let writes = self.rng.u8(..100) < percent;
            self.tick(writes);
        }
    }
}

/// The servers.
impl Model {
    fn tick(&mut self, writes: bool) {
        self.now_ms += TICK_MS;
        // A cluster's node rejects writes for its first 2 s.
        let writes = writes && self.now_ms >= self.started_ms + 2000;
        let (now_ms, is_repeat) = (self.now_ms, !self.pending.is_empty());
        let written = self.written() + u64::from(writes || self.is_busy);
        self.stream.push(written);
        self.pending.extend(writes.then_some(PendingWrite { offset: written, sent_ms: now_ms }));
        for replica in &mut self.replicas {
            let Link::Flowing { lag_ms } = replica.link else { continue };
            let tick = (self.stream.len() - 1).saturating_sub(usize::try_from(lag_ms / TICK_MS).unwrap());
            replica.received = replica.received.max(self.stream[tick]);
            // `WAIT` requests an acknowledgement. It is not sent if the roster requires no replica.
            let is_requested = !self.pending.is_empty() && self.roster.required() > 0;
            if is_requested || now_ms >= replica.acked_ms + 1000 {
                (replica.acked, replica.acked_ms) = (replica.received, now_ms);
            }
        }
        for voter in &mut self.voters {
            if now_ms >= voter.pong_ms + 1000 {
                voter.ping_ms.get_or_insert(now_ms);
            }
            if voter.reaches_primary && voter.ping_ms.take().is_some() {
                voter.pong_ms = now_ms;
            }
        }
        if !self.pending.is_empty() {
            self.round(is_repeat);
        }
        let limit = millis(MAX_WAIT);
        let is_late = |write: &PendingWrite| now_ms > write.sent_ms.max(self.latest_fault_ms) + limit;
        let is_paused = self.survives.is_none() && self.pending.iter().any(is_late);
        assert!(!is_paused, "a write is still pending at {} ms\n{}", now_ms - START_MS, self.story);
        self.pending.retain(|write| !is_late(write));
    }

    fn written(&self) -> u64 {
        *self.stream.last().unwrap()
    }

    /// Returns the primary's `INFO`, or its `INFO replication` unless `is_full`.
    fn report(&self, is_full: bool) -> Replication {
        let attached = || self.replicas.iter().enumerate().filter(|(_, replica)| replica.link != Link::Gone);
        let mut info =
            format!("connected_slaves:{}\nmaster_repl_offset:{}\n", attached().count(), self.written());
        for (at, replica) in attached() {
            let state = if replica.link == Link::Syncing { "wait_bgsave" } else { "online" };
            let (offset, lag) = (replica.acked, self.now_ms / 1000 - replica.acked_ms / 1000);
            writeln!(info, "slave{at}:ip=replica,port={at},state={state},offset={offset},lag={lag}").unwrap();
        }
        if is_full {
            writeln!(info, "sync_full:{}\nsync_partial_ok:0", self.syncs).unwrap();
        }
        Replication::parse(&info).unwrap()
    }

    fn sentinel_verdict(&self) -> Verdict {
        let view = |voter: &Voter| -> SentinelView {
            let flags = if voter.leads_failover { "master,failover_in_progress" } else { "master" };
            let fields = [
                ("runid", "primary".to_owned()),
                ("flags", flags.to_owned()),
                ("last-ping-sent", voter.ping_ms.map_or(0, |at| self.now_ms - at).to_string()),
                ("last-ok-ping-reply", (self.now_ms - voter.pong_ms).to_string()),
                ("num-slaves", self.replicas.len().to_string()),
                ("num-other-sentinels", voter.peers.to_string()),
            ];
            fields.map(|(name, value)| (name.to_owned(), value)).into()
        };
        let views: Vec<_> = self.voters.iter().filter(|voter| voter.responds).map(view).collect();
        Verdict::of_sentinels(
            &views,
            count_sentinels(&views, self.voters.len()),
            &(String::new(), 1),
            "primary",
        )
    }

    fn cluster_verdict(&self, max_pong_age: Duration) -> Verdict {
        let mut nodes = "primary - myself,master - 0 0 1 connected 0\n".to_owned();
        for (at, voter) in self.voters.iter().enumerate().skip(1) {
            let (ping, pong) = (voter.ping_ms.unwrap_or(0), voter.pong_ms);
            writeln!(nodes, "voter{at} - master - {ping} {pong} 1 connected {at}").unwrap();
        }
        nodes += &"replica - slave primary 0 0 1 connected\n".repeat(self.replicas.len());
        let uptime = Duration::from_secs(self.now_ms / 1000 - self.started_ms / 1000);
        let since_ms = oldest_valid_pong(self.now_ms, Some(uptime), max_pong_age);
        Verdict::of_cluster(&nodes, "cluster_state:ok", since_ms).unwrap()
    }
}

/// The process, which uses the roster as `task` does.
impl Model {
    fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now_ms)
    }

    fn connect(&mut self) {
        self.log("a new process connects");
        self.pending.clear();
        self.roster = Roster::new(true);
        self.roster.update(&self.report(true), self.now());
        if !self.is_cluster {
            self.skip_overdue_replicas();
        }
    }

    fn round(&mut self, is_repeat: bool) {
        let is_full = self.roster.is_update_due(self.now());
        if !is_full && !is_repeat && self.roster.can_trust_number() {
            let (written, required) = (self.written(), self.roster.required());
            let have = self.replicas.iter().filter(|replica| replica.acked >= written).count();
            return self.confirm_up_to((required == 0 || have == required).then_some(written));
        }
        self.roster.update(&self.report(is_full), self.now());
        self.confirm_up_to(self.roster.confirmed());
        if !self.pending.is_empty() {
            self.skip_overdue_replicas();
            self.confirm_up_to(self.roster.confirmed());
        }
    }

    fn skip_overdue_replicas(&mut self) {
        let Some(overdue) = self.roster.begin_verdict(self.now()) else { return };
        let verdict = if self.is_cluster {
            self.cluster_verdict(overdue.max_pong_age)
        } else {
            self.sentinel_verdict()
        };
        for replica in self.roster.end_verdict(overdue, verdict) {
            self.log(&format!("{replica} is skipped"));
        }
    }

    fn confirm_up_to(&mut self, offset: Option<u64>) {
        for write in self.pending.extract_if(.., |write| Some(write.offset) <= offset) {
            let is_lost = self.survives.is_some_and(|survives| write.offset > survives);
            assert!(
                !is_lost,
                "a write that is confirmed at {} ms is lost\n{}",
                self.now_ms - START_MS,
                self.story
            );
            self.confirmed += 1;
        }
    }
}

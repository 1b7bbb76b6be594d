//! Starts a client's process on its own host, and follows its record.

use std::{
    env,
    fs::File,
    io::Read,
    process::{Child, Command},
};

use super::{
    super::{
        load::{Load, name},
        record::Record,
        worker::Worker,
    },
    deployment::Deployment,
    evidence::Evidence,
    network::Host,
    tasks::{long_key, probe_key},
    wait_until,
};
use crate::{Outcome, judge::Held};

/// The process is killed on drop.
pub(super) struct Client {
    process: Child,
    pub(super) host: Host,
    index: usize,
    load: Load,
    /// The record is only parsed once, because it grows by hundreds of lines a second.
    record: File,
    incomplete_line: String,
    held: Vec<Held>,
}

impl Client {
    pub(super) fn start(
        index: usize,
        deployment: &Deployment,
        load: Load,
        seed: u64,
        evidence: &mut Evidence,
    ) -> Outcome<Self> {
        let host = Host::new()?;
        let path = evidence.add_client(host.address)?;
        evidence.write(&format!("client {} starts, and holds {}", host.address, name(long_key(index))))?;
        let mut command = Command::new(env::current_exe()?);
        command.args(["partitions-client", &index.to_string(), &deployment.topology.long_ttl().to_string()]);
        Worker::configure(&mut command, &deployment.url, &path, seed, load);
        let (record, process) = (File::open(path)?, host.enter(|| command.spawn())?);
        Ok(Self { process, host, index, load, record, incomplete_line: String::new(), held: Vec::new() })
    }

    /// Returns the holds that have lasted until `since` or later. Earlier ones are discarded for good.
    fn held_since(&mut self, since: u64) -> Outcome<&[Held]> {
        let mut text = std::mem::take(&mut self.incomplete_line);
        self.record.read_to_string(&mut text)?;
        self.incomplete_line = text.split_off(text.rfind('\n').map_or(0, |end| end + 1));
        let lines = text.split_inclusive('\n').filter(|line| line.starts_with("held "));
        self.held.extend(Record::parse(lines, 0)?.held);
        self.held.retain(|held| held.to >= since);
        Ok(&self.held)
    }

    /// Returns the first probe that has started after `since`, and was granted.
    pub(super) fn first_probe(&mut self, since: u64) -> Outcome<Option<Held>> {
        let probes = probe_key(0)..probe_key(self.load.keys);
        Ok(self
            .held_since(since)?
            .iter()
            .find(|held| probes.contains(&held.key) && held.asked > since)
            .copied())
    }

    /// Waits until this client has acquired each plain key, and has kept a lease for more than its usual TTL, after `since`.
    /// Returns when its probes had first been granted on every shard.
    pub(super) fn wait_until_served(&mut self, since: u64) -> Outcome<u64> {
        let mut recovered = since;
        for key in 0..self.load.keys {
            let what = format!("gets an unused key in the slot of {}", name(key));
            let probe =
                self.wait_for(&what, since, |held| held.key == probe_key(key) && held.asked > since)?;
            recovered = recovered.max(probe.from);
            self.wait_for(&format!("gets {}", name(key)), since, |held| {
                held.key == key && held.leased > since
            })?;
        }
        self.wait_until_held_for(self.load.ttl, since)?;
        Ok(recovered)
    }

    /// Waits until this client's long function has kept one lease for `millis` after `since`.
    pub(super) fn wait_until_held_for(&mut self, millis: u64, since: u64) -> Outcome<()> {
        let key = long_key(self.index);
        let has_lasted = |held: &Held| held.key == key && held.to > held.leased.max(since) + millis * 1000;
        self.wait_for(&format!("keeps {} for {millis} ms", name(key)), since, has_lasted).map(drop)
    }

    fn wait_for(&mut self, what: &str, since: u64, is_wanted: impl Fn(&Held) -> bool) -> Outcome<Held> {
        let mut found = None;
        wait_until(&format!("client {} {what}", self.host.address), || {
            found = self.held_since(since)?.iter().copied().find(&is_wanted);
            Ok(found.is_some())
        })?;
        Ok(found.unwrap_or_default())
    }

    /// Lets the running calls finish. A worker only reports a panic or a hung call this way.
    pub(super) fn finish(&mut self) -> Outcome<()> {
        drop(self.process.stdin.take());
        let client = format!("client {}", self.host.address);
        wait_until(&format!("{client} has finished its calls"), || Ok(self.process.try_wait()?.is_some()))?;
        if self.process.wait()?.success() { Ok(()) } else { Err(format!("{client} has failed").into()) }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

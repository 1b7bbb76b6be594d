//! The clients' records, the servers' logs and a timeline of the faults.
//!
//! A seed does not repeat a run's timing, so a failed run copies these files out of the sandbox.

use std::{
    fs::{self, File},
    io::{self, Write},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use test_support::{RedisServer, TempDir};

use super::{
    super::{
        load::name,
        record::{Log, Record, now},
    },
    sandbox::TEMPORARY,
};
use crate::judge::Violation;

pub(super) struct Evidence {
    directory: TempDir,
    /// The record of each client, including those that have vanished.
    logs: Vec<(Ipv4Addr, Log)>,
    /// The starts and ends of the faults, in order.
    phases: Vec<(u64, String)>,
}

impl Evidence {
    pub(super) fn new() -> Self {
        Self { directory: TempDir::new(), logs: Vec::new(), phases: Vec::new() }
    }

    pub(super) fn path_of(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    /// Adds the log that a server keeps writing, because the sandbox sets `DISTLOCK_TEST_LOGS`.
    pub(super) fn add_redis_log(&self, server: &RedisServer, file: &str) -> io::Result<()> {
        fs::hard_link(format!("{TEMPORARY}/{}.log", server.port()), self.path_of(file))
    }

    /// Creates the record of a client, and returns its path.
    pub(super) fn add_client(&mut self, address: Ipv4Addr) -> io::Result<PathBuf> {
        let path = self.path_of(&format!("{address}-client.txt"));
        self.logs.push((address, Log::open(&path)?));
        Ok(path)
    }

    /// Reads the records of all clients.
    pub(super) fn read(&self) -> io::Result<Record> {
        Log::read_all(self.logs.iter().map(|(_, log)| log), 0)
    }

    /// Reads the record of each client separately.
    pub(super) fn read_each(&self) -> io::Result<Vec<(Ipv4Addr, Record)>> {
        self.logs.iter().map(|(address, log)| Ok((*address, log.read(0)?))).collect()
    }

    /// Adds a line to the timeline, with the time of the records and that of the servers' logs.
    pub(super) fn write(&self, text: &str) -> io::Result<()> {
        let wall = unix_time();
        let (seconds, millis) = (wall.as_secs(), wall.subsec_millis());
        let time =
            format!("{:02}:{:02}:{:02}.{millis:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        let mut timeline = File::options().create(true).append(true).open(self.path_of("timeline.txt"))?;
        writeln!(timeline, "{} {time} {text}", now())
    }

    /// Adds a change of the network to the timeline. Call this before the change, which takes a moment.
    pub(super) fn begin_phase(&mut self, text: String) -> io::Result<()> {
        self.write(&text)?;
        self.phases.push((now(), text));
        Ok(())
    }

    /// Describes a violation with its key, its clients and the state of the network at that time.
    pub(super) fn describe(&self, violation: &Violation) -> io::Result<String> {
        let mut clients = Vec::new();
        for (address, log) in &self.logs {
            if log.is_involved_in(violation)? {
                clients.push(address.to_string());
            }
        }
        let phase = self.phase_at(violation.times.iter().copied().max().unwrap_or_default());
        Ok(format!("{violation}\n    key {}, client {}, {phase}", name(violation.key), clients.join(" and ")))
    }

    /// Describes the state of the network at this time.
    pub(super) fn phase_at(&self, time: u64) -> String {
        match self.phases.iter().rfind(|(since, _)| *since <= time) {
            Some((since, text)) => format!("{:.1?} after {text}", Duration::from_micros(time - since)),
            None => "before the first fault".to_owned(),
        }
    }

    /// Copies all files to a new directory in `target/long`, and returns that directory.
    pub(super) fn save(&self, run: &str) -> io::Result<PathBuf> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        let directory = root.join(format!("target/long/partitions-{run}-{}", unix_time().as_secs()));
        fs::create_dir_all(&directory)?;
        for file in fs::read_dir(self.directory.path())? {
            let file = file?;
            fs::copy(file.path(), directory.join(file.file_name()))?;
        }
        Ok(directory)
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

//! Drives the processes of the `nightly` program, and their wall clock.

use std::{fs, future::ready, process::Stdio, time::Duration};

use distlock::LockManager;
use jiff::{ToSpan, ZonedDateTime};
use test_support::{TempDir, eventually, in_time};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use crate::{
    Version,
    setup::{Server, released_program},
};

/// Below the default TTL of 45 s, so that no step can succeed because such a lease has expired.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An instance holds this key for each of its turns.
const TURN: &str = "nightly:schedule";

/// Returns the scheduled time of a night, counting from 1. London's clocks go back before the third.
pub(crate) fn time_of(night: i32) -> ZonedDateTime {
    "2026-10-22T03:00[Europe/London]".parse::<ZonedDateTime>().unwrap() + night.days()
}

pub(crate) fn starts(version: Version, night: i32) -> String {
    format!("{version:?} starts {}", time_of(night))
}

pub(crate) fn finishes(version: Version, night: i32) -> String {
    format!("{version:?} finishes {}", time_of(night))
}

/// Returns the journal's lines for a complete run.
pub(crate) fn runs(version: Version, night: i32) -> [String; 2] {
    [starts(version, night), finishes(version, night)]
}

pub(crate) struct Service {
    pub(crate) url: String,
    pub(crate) locks: LockManager,
    /// The processes, from the oldest to the newest.
    instances: Vec<Child>,
    folder: TempDir,
    _server: Server,
}

impl Service {
    /// Creates a service without instances, before its first night.
    pub(crate) async fn new() -> Self {
        Self::with_ttl("45s").await
    }

    pub(crate) async fn with_ttl(ttl: &str) -> Self {
        let server = Server::start();
        // A busy host can exceed the default timeouts, which a directory does not have.
        let timeouts =
            if let Server::File(_) = server { "" } else { "&connect_timeout=20s&response_timeout=20s" };
        let url = format!("{}?ttl={ttl}{timeouts}", server.url());
        let locks = LockManager::connect(&url).await.unwrap();
        let service = Self { url, locks, instances: Vec::new(), folder: TempDir::new(), _server: server };
        fs::write(service.folder.path().join("journal"), "").unwrap();
        service.pass_night(0);
        service
    }

    /// Moves the clock past this night, and stops it just before the next one. The instances then take a turn every 100 ms.
    pub(crate) fn pass_night(&self, night: i32) {
        let micros = time_of(night + 1).timestamp().as_microsecond() - 100_000;
        // An instance must not read half a file.
        let new = self.folder.path().join("new-clock");
        fs::write(&new, micros.to_string()).unwrap();
        fs::rename(new, self.folder.path().join("clock")).unwrap();
    }

    /// Keeps runs from finishing.
    pub(crate) fn hold_runs(&self) {
        fs::write(self.folder.path().join("hold"), "").unwrap();
    }

    pub(crate) fn let_runs_finish(&self) {
        fs::remove_file(self.folder.path().join("hold")).unwrap();
    }

    /// Starts an instance, and waits until it has spawned the job.
    pub(crate) async fn start(&mut self, version: Version) {
        let mut command = Command::new(match version {
            Version::Old => released_program("nightly"),
            Version::New => env!("CARGO_BIN_EXE_nightly").into(),
        });
        command
            .arg(format!("{}&owner={version:?}", self.url))
            .arg(self.folder.path())
            .arg(format!("{version:?}"));
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap()).lines();
        assert_eq!(in_time(TIMEOUT, output.next_line()).await.unwrap().as_deref(), Some("spawned"));
        self.instances.push(process);
    }

    /// Drains the oldest instance, which interrupts a held run.
    pub(crate) async fn drain_oldest(&mut self) {
        // `wait` closes the process's input.
        assert!(in_time(TIMEOUT, self.instances.remove(0).wait()).await.unwrap().success());
    }

    pub(crate) async fn kill_oldest(&mut self) {
        self.instances.remove(0).kill().await.unwrap();
    }

    /// Waits until this many instances are waiting for their turn.
    pub(crate) async fn until_queued(&self, instances: usize) {
        eventually(TIMEOUT, async || {
            let holders = self.locks.inspect_all(TURN).await.unwrap();
            holders.iter().any(|holder| holder.waiters >= Some(instances as u64))
        })
        .await;
    }

    /// Lets each instance take a turn, in which it runs whatever it takes to be owed. Returns the journal's new lines.
    pub(crate) async fn take_turns(&self) -> Vec<String> {
        let turn = || self.locks.lock(TURN).ttl(TIMEOUT).wait(TIMEOUT).acquire();
        let before = turn().await.unwrap();
        self.until_queued(self.instances.len()).await;
        before.release().await.unwrap();
        let after = turn().await.unwrap();
        let lines = self.take_journal();
        after.release().await.unwrap();
        lines
    }

    /// Waits until a held run has started, and returns the journal's new lines.
    pub(crate) async fn next_start(&self) -> Vec<String> {
        let journal = self.folder.path().join("journal");
        eventually(TIMEOUT, || ready(fs::metadata(&journal).unwrap().len() > 0)).await;
        self.take_journal()
    }

    /// Empties the journal, so no instance may be about to write to it.
    fn take_journal(&self) -> Vec<String> {
        let journal = self.folder.path().join("journal");
        let lines = fs::read_to_string(&journal).unwrap();
        fs::write(journal, "").unwrap();
        lines.lines().map(str::to_owned).collect()
    }
}

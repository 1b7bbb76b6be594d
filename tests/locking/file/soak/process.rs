//! Starts, stops and kills a [worker](super::worker).

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use test_support::TempDir;

use super::worker::now;

/// Dropping the handle kills the process.
pub(super) struct Worker {
    process: Child,
    log: PathBuf,
}

impl Worker {
    /// Starts a worker of this version, or `old_program`. Its log is `SEED.new` or `SEED.old`.
    pub(super) fn start(directory: &TempDir, seed: u64, old_program: Option<&Path>) -> Self {
        let (program, entry, version) = match old_program {
            Some(program) => (program.to_owned(), "main", "old"),
            None => (env::current_exe().unwrap(), "file::soak::worker::main", "new"),
        };
        let log = directory.path().join(format!("{seed}.{version}"));
        let mut command = Command::new(program);
        command.args(["--exact", entry, "--ignored", "--nocapture"]);
        command
            .env("DISTLOCK_WORKER_URL", directory.lock_url())
            .env("DISTLOCK_WORKER_LOG", &log)
            .env("DISTLOCK_WORKER_SEED", seed.to_string());
        Self { process: command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap(), log }
    }

    /// Returns whether the worker holds a lease of this kind, as its log names it.
    pub(super) fn is_holding(&self, kind: &str) -> bool {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().next_back().is_some_and(|line| line.starts_with("held") && line.contains(kind))
    }

    pub(super) fn signal(&mut self, signal: &str) {
        assert_eq!(self.process.try_wait().unwrap(), None, "a worker has exited by itself");
        let sent = Command::new("kill").args([format!("-{signal}"), self.process.id().to_string()]).status();
        assert!(sent.unwrap().success());
    }

    /// Kills the process, and writes the last time at which it was certainly alive to `SEED.killed`.
    pub(super) fn kill(mut self) {
        let alive_at = now();
        assert_eq!(self.process.try_wait().unwrap(), None, "a worker has exited by itself");
        self.process.kill().unwrap();
        fs::write(self.log.with_extension("killed"), alive_at.to_string()).unwrap();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

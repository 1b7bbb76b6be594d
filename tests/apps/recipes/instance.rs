//! One running instance of an example.

use std::{
    fs::{self, File},
    future::ready,
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use test_support::eventually;

/// How long a test waits for a condition. Tests that expect a release use a much longer TTL.
pub(crate) const EVENTUALLY: Duration = Duration::from_secs(30);

/// A process that is killed on drop.
pub(crate) struct Instance {
    process: Child,
    log: PathBuf,
}

impl Instance {
    /// Starts the command, and appends its output and its errors to the file `log`.
    pub(crate) fn start(command: &mut Command, log: &Path) -> Self {
        let file = File::options().create(true).append(true).open(log).unwrap();
        let process = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        Self { process, log: log.to_owned() }
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) fn count(&self, text: &str) -> usize {
        self.output().matches(text).count()
    }

    pub(crate) async fn wait_for(&self, text: &str) {
        eventually(EVENTUALLY, || ready(self.count(text) > 0)).await;
    }

    /// Waits for a successful exit, and returns the output.
    pub(crate) async fn finish(mut self) -> String {
        eventually(EVENTUALLY, || ready(self.process.try_wait().unwrap().is_some())).await;
        assert!(self.process.wait().unwrap().success());
        self.output()
    }

    /// Sends SIGTERM, as a deployment does, and then calls [`finish`](Self::finish).
    pub(crate) async fn terminate(self) -> String {
        self.stop_with("-TERM").await
    }

    /// Like [`terminate`](Self::terminate), with a signal such as `-INT`.
    pub(crate) async fn stop_with(self, signal: &str) -> String {
        assert!(
            Command::new("kill").args([signal, &self.process.id().to_string()]).status().unwrap().success()
        );
        self.finish().await
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

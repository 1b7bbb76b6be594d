//! Helpers that run the CLI.

use std::{
    process::{Output, Stdio},
    sync::{Arc, Once},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
use test_support::{eventually, in_time};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines},
    net::TcpSocket,
    process::{Child, ChildStdout, Command},
};

use crate::SOON;

/// Gives the processes that the tests spawn the default action for each signal that a test sends.
///
/// The suite may have been started with some of them ignored, as under `nohup` or a script's `&`. A child inherits an
/// ignored signal, but `exec` resets a handler, so this installs one that does nothing.
pub(crate) fn reset_ignored_signals() {
    static RESET: Once = Once::new();
    RESET.call_once(|| {
        for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGTSTP] {
            // The shell only survives its own signal if that is ignored. SIGTSTP would stop it, so it is always handled.
            let probe = format!("ulimit -c 0; kill -{signal} $$");
            let is_ignored =
                || std::process::Command::new("sh").args(["-c", &probe]).status().expect("sh").success();
            if signal == SIGTSTP || is_ignored() {
                signal_hook::flag::register(signal, Arc::default()).expect("a handler");
            }
        }
    });
}

/// Builds a `distlock` command with these arguments. The process is killed on drop.
pub(crate) fn distlock(arguments: &[&str]) -> Command {
    reset_ignored_signals();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distlock"));
    command.args(arguments).kill_on_drop(true);
    for variable in ["DISTLOCK_URL", "DISTLOCK_USERNAME", "DISTLOCK_PASSWORD"] {
        command.env_remove(variable);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Builds a `distlock` command with `DISTLOCK_URL` set.
pub(crate) fn distlock_at(url: &str, arguments: &[&str]) -> Command {
    let mut command = distlock(arguments);
    command.env("DISTLOCK_URL", url);
    command
}

/// The path of the CLI.
pub(crate) const DISTLOCK: &str = env!("CARGO_BIN_EXE_distlock");

/// Builds a command that runs a script in which `$0` is the CLI. `shell` is the command line before `-c`.
pub(crate) fn script_at(url: &str, shell: &[&str], script: &str) -> Command {
    reset_ignored_signals();
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).args(["-c", script, DISTLOCK]).env("DISTLOCK_URL", url).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Fails if this system does not let the tests create namespaces, as in a default Docker container.
#[cfg(target_os = "linux")]
pub(crate) async fn assert_can_unshare() {
    let status = Command::new("unshare").args(["-Urmpf", "--mount-proc", "true"]).status().await;
    assert!(status.is_ok_and(|status| status.success()), "this test needs `unshare` and user namespaces");
}

/// Returns the same command, wrapped in a shell that applies `redirection`.
pub(crate) fn with_redirection(command: &Command, redirection: &str) -> Command {
    let command = command.as_std();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"exec "$0" "$@" {redirection}"#)]);
    shell.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    shell
}

/// Reserves a port that refuses connections. No other process can bind it until the socket is dropped.
pub(crate) fn refusing_port() -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let port = socket.local_addr().expect("its address").port();
    (socket, port)
}

/// The exit status and output of a finished process.
pub(crate) struct Outcome {
    pub(crate) status: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Outcome {
    /// Returns the flags that the prompt of `distlock break` suggests.
    pub(crate) fn suggested_flags(&self) -> Vec<&str> {
        let flags = self.stderr.split_once("; add `").and_then(|(_, rest)| rest.split('`').next());
        flags.unwrap_or_else(|| panic!("no suggestion: {}", self.stderr)).split(' ').collect()
    }
}

/// Runs a command to completion, and asserts that it did not panic.
pub(crate) async fn outcome(command: &mut Command) -> Outcome {
    outcome_within(SOON, command).await
}

/// Like [`outcome`], with another timeout.
pub(crate) async fn outcome_within(limit: Duration, command: &mut Command) -> Outcome {
    let child = command.spawn().expect("distlock starts");
    let output = in_time(limit, child.wait_with_output()).await.expect("its output");
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("UTF-8");
    let Output { status, stdout, stderr } = output;
    let stderr = text(&stderr);
    assert!(!stderr.contains("panicked"), "{stderr}");
    Outcome { status: status.code().expect("it is not killed"), stdout: text(&stdout), stderr }
}

/// A running `distlock` process and its standard output.
pub(crate) struct Running {
    pub(crate) child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    /// Spawns the process, and waits until the child command prints `ready`.
    pub(crate) async fn start(command: &mut Command) -> Self {
        let mut running = Self::start_without_waiting(command);
        assert_eq!(running.line().await.as_deref(), Some("ready"));
        running
    }

    pub(crate) fn start_without_waiting(command: &mut Command) -> Self {
        let mut child = command.spawn().expect("distlock starts");
        let lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        Self { child, lines }
    }

    /// Returns the next line, or `None` once every process that shares the pipe has exited.
    pub(crate) async fn line(&mut self) -> Option<String> {
        self.line_within(SOON).await
    }

    /// Like [`Self::line`], with another timeout.
    pub(crate) async fn line_within(&mut self, limit: Duration) -> Option<String> {
        in_time(limit, self.lines.next_line()).await.expect("output")
    }

    /// Returns the remaining lines, once every process that shares the pipe has exited.
    pub(crate) async fn rest(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(line) = self.line().await {
            lines.push(line);
        }
        lines
    }

    /// Reads standard error until a line contains `wanted`.
    pub(crate) async fn wait_for_message(&mut self, wanted: &str) {
        let mut lines = BufReader::new(self.child.stderr.as_mut().expect("its messages")).lines();
        while !in_time(SOON, lines.next_line()).await.expect("its messages").expect(wanted).contains(wanted) {
        }
    }

    /// Sends a signal to `distlock` itself.
    pub(crate) async fn signal(&self, signal: &str) {
        let id = self.child.id().expect("it runs").to_string();
        let sent = Command::new("kill").args([&format!("-{signal}"), &id]).status().await;
        assert!(sent.expect("kill").success());
    }

    /// Waits for `distlock` to exit normally, and returns its status and standard error.
    pub(crate) async fn exited(&mut self) -> (i32, String) {
        let mut messages = String::new();
        let mut stderr = self.child.stderr.take().expect("its messages");
        let status = in_time(SOON, self.child.wait()).await.expect("its status");
        in_time(SOON, stderr.read_to_string(&mut messages)).await.expect("its messages");
        (status.code().expect("it is not killed"), messages)
    }
}

/// Waits until `ps` shows this state for a process, such as `T` for a stopped one.
pub(crate) async fn wait_for_state(process: &str, state: u8) {
    eventually(SOON, async || {
        let shown = Command::new("ps").args(["-o", "stat=", "-p", process]).output().await.expect("ps runs");
        shown.stdout.trim_ascii().starts_with(&[state])
    })
    .await;
}

/// Returns the time since the Unix epoch, for comparison with `date +%s%N`.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock")
}

/// A shell script that prints the time in a loop and ignores SIGTERM.
pub(crate) const IGNORES_SIGTERM: &str = "trap '' TERM; echo ready; while :; do date +%s%N; sleep 0.02; done";

/// The time of the last line that [`IGNORES_SIGTERM`] has written.
pub(crate) fn last_time(lines: &[String]) -> Duration {
    Duration::from_nanos(lines.last().expect("a line").parse().expect("a time"))
}

//! A process of the example.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use test_support::eventually;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_exactly_once");

pub(crate) struct Instance {
    pub(crate) process: Child,
    pub(crate) address: String,
}

impl Instance {
    /// Starts the example with these environment variables, and waits until it listens on a free port.
    pub(crate) fn start(variables: &[(&str, String)]) -> Self {
        Self::start_program(PROGRAM, variables)
    }

    /// Like [`start`](Self::start), for a variant of the example.
    pub(crate) fn start_program(program: &str, variables: &[(&str, String)]) -> Self {
        let mut command = Command::new(program);
        command.env_remove("LOCKS_URL").env_remove("IDEMPOTENCY_LAYER");
        command.envs(variables.iter().cloned()).env("PORT", "0");
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // The test harness captures `eprintln!`, but not the output of a child process.
        let errors = BufReader::new(process.stderr.take().unwrap());
        thread::spawn(|| errors.lines().map_while(Result::ok).for_each(|line| eprintln!("{line}")));
        let mut instance = Self { process, address: String::new() };
        let mut line = String::new();
        BufReader::new(instance.process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        instance.address.push_str(line.trim().strip_prefix("listening on ").expect("the example starts"));
        instance
    }

    pub(crate) fn signal(&self, signal: &str) {
        assert!(
            Command::new("kill").args([signal, &self.process.id().to_string()]).status().unwrap().success()
        );
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// Sends SIGSTOP, and waits until the signal has taken effect.
    pub(crate) async fn pause(&self) {
        self.signal("-STOP");
        eventually(Duration::from_secs(20), || async {
            let state =
                Command::new("ps").args(["-o", "stat=", "-p", &self.process.id().to_string()]).output();
            state.unwrap().stdout.trim_ascii().starts_with(b"T")
        })
        .await;
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

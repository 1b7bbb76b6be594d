//! Runs programs in a pseudo-terminal.

use std::{
    process::ExitStatus,
    time::{Duration, Instant},
};

use pty_process::{OwnedReadPty, OwnedWritePty, Size};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Child,
    time::timeout,
};

use crate::{
    SOON,
    process::{reset_ignored_signals, wait_for_state},
};

/// A command that prints its process ID, and reads two lines from the terminal. The screen only shows `got one` once it
/// has the terminal.
pub(crate) const READS: &str = "sh -c 'echo reader $$; read -r a; echo got $a; read -r b; echo then $b'";

/// A program in a pseudo-terminal, and the emulated screen.
pub(crate) struct Screen {
    pub(crate) child: Child,
    output: OwnedReadPty,
    input: OwnedWritePty,
    pub(crate) parser: vt100::Parser,
}

impl Screen {
    /// Starts a program in a terminal of this size.
    pub(crate) fn start(program: &str, arguments: &[&str], url: &str, rows: u16, columns: u16) -> Self {
        reset_ignored_signals();
        let (pty, terminal) = pty_process::open().expect("a terminal");
        pty.resize(Size::new(rows, columns)).expect("its size");
        let command = pty_process::Command::new(program).args(arguments).kill_on_drop(true);
        let command = command.env("DISTLOCK_URL", url).env("TERM", "xterm-256color");
        let child = command.spawn(terminal).expect("the program starts");
        let (output, input) = pty.into_split();
        Self { child, output, input, parser: vt100::Parser::new(rows, columns, 0) }
    }

    /// Starts `distlock`.
    pub(crate) fn distlock(arguments: &[&str], url: &str, rows: u16, columns: u16) -> Self {
        Self::start(env!("CARGO_BIN_EXE_distlock"), arguments, url, rows, columns)
    }

    /// Reads output until the screen contents satisfy `wanted`.
    pub(crate) async fn wait_for(&mut self, wanted: impl Fn(&str) -> bool) {
        self.wait_within(SOON, wanted).await;
    }

    /// Like [`Self::wait_for`], with another timeout.
    pub(crate) async fn wait_within(&mut self, limit: Duration, wanted: impl Fn(&str) -> bool) {
        let end = Instant::now() + limit;
        while !wanted(&self.text()) {
            assert!(Instant::now() < end, "the terminal shows:\n{}", self.text());
            let mut bytes = [0; 4096];
            match timeout(Duration::from_millis(500), self.output.read(&mut bytes)).await {
                Ok(Ok(read @ 1..)) => self.parser.process(&bytes[..read]),
                // Reading fails once the program has exited.
                Ok(_) => assert!(wanted(&self.text()), "it ended, and the terminal shows:\n{}", self.text()),
                Err(_) => {}
            }
        }
    }

    /// Returns the screen contents.
    pub(crate) fn text(&self) -> String {
        self.parser.screen().contents()
    }

    /// Presses keys.
    pub(crate) async fn press(&mut self, keys: &str) {
        self.input.write_all(keys.as_bytes()).await.expect("the terminal takes keys");
    }

    /// Presses Ctrl-Z, and waits until both the job and its [`READS`] command have stopped.
    ///
    /// A shell reports a stopped job as soon as its own child has stopped. A descendant that has not been scheduled since
    /// is still inside `read`, and would consume the next key.
    pub(crate) async fn suspend_reader(&mut self) {
        let text = self.text();
        let id = text.split("reader ").find_map(|rest| rest.split_whitespace().next()?.parse::<u32>().ok());
        let id = id.unwrap_or_else(|| panic!("no reader has started:\n{text}")).to_string();
        self.press("\x1a").await;
        self.wait_for(|text| text.contains("Stopped")).await;
        wait_for_state(&id, b'T').await;
    }

    /// Closes the terminal, and returns the process.
    pub(crate) fn hang_up(self) -> Child {
        self.child
    }

    pub(crate) fn resize(&mut self, rows: u16, columns: u16) {
        self.input.resize(Size::new(rows, columns)).expect("another size");
        self.parser.screen_mut().set_size(rows, columns);
    }

    /// Waits for the program to exit normally, and returns its exit code.
    pub(crate) async fn exited(&mut self) -> i32 {
        self.status().await.code().expect("it is not killed")
    }

    /// Waits for the program to exit, reading its output meanwhile.
    pub(crate) async fn status(&mut self) -> ExitStatus {
        let end = Instant::now() + SOON;
        loop {
            assert!(Instant::now() < end, "it does not end, and the terminal shows:\n{}", self.text());
            if let Some(status) = self.child.try_wait().expect("a status") {
                let mut bytes = [0; 4096];
                while let Ok(Ok(read @ 1..)) =
                    timeout(Duration::from_millis(100), self.output.read(&mut bytes)).await
                {
                    self.parser.process(&bytes[..read]);
                }
                return status;
            }
            let mut bytes = [0; 4096];
            if let Ok(Ok(read @ 1..)) = timeout(Duration::from_millis(50), self.output.read(&mut bytes)).await
            {
                self.parser.process(&bytes[..read]);
            } else {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }
}

//! The witness: a helper in the command's process group, which reports Ctrl-C, Ctrl-\ and a hangup.
//!
//! The terminal only signals its foreground group. While that is the command's, `distlock run` would not know that the
//! command was told to stop. The witness waits for one signal, and exits with that signal's number.
//! Ctrl-Z stops it, even if the command catches that signal.

use std::{
    ffi::OsString,
    io,
    process::{ExitCode, Stdio},
};

use nix::sys::signal::{
    SigSet,
    Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP},
};
use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::process::{Child, Command};

use super::{exec, helper, processes::parse_id};

/// The hidden subcommand.
pub(super) const SUBCOMMAND: &str = "__witness";

/// The signals that the witness reports.
pub(super) const REPORTED: [Signal; 3] = [Signal::HUP, Signal::INT, Signal::QUIT];

/// A running witness.
pub(super) struct Witness(Child);

impl Witness {
    pub(super) fn start(group: Pid) -> io::Result<Self> {
        let mut command = Command::from(helper::command(SUBCOMMAND)?);
        command.arg(getpid().as_raw_pid().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        helper::spawn_in(Some(group), &mut command).map(Self)
    }

    pub(super) fn id(&self) -> Option<Pid> {
        helper::id_of(&self.0)
    }

    pub(super) fn has_exited(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    /// Ends the witness, and returns the signal that it has received, if any.
    pub(super) async fn report(mut self) -> Option<Signal> {
        // A pending signal with a lower number is delivered first.
        if let Some(id) = self.id() {
            let _ = kill_process(id, Signal::TERM).and_then(|()| kill_process(id, Signal::CONT));
        }
        let code = self.0.wait().await.ok()?.code()?;
        REPORTED.into_iter().find(|signal| signal.as_raw() == code)
    }
}

/// The witness's `main`. It starts with all signals blocked, so it cannot miss one.
pub(super) fn main(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    if !args.next().and_then(|word| parse_id(word.to_str()?)).is_some_and(exec::die_with) {
        return ExitCode::SUCCESS;
    }
    let _ = SigSet::from(SIGTSTP).thread_unblock();
    let received = SigSet::from_iter([SIGHUP, SIGINT, SIGQUIT, SIGTERM]).wait();
    ExitCode::from(received.map_or(0, |signal| signal as u8))
}

//! The controlling terminal: which process group is in the foreground, and whether a shell controls this job.
//!
//! In an interactive job, the command gets the terminal before it starts, because programs such as `top` fail in the
//! background. Otherwise other processes of the job may need the terminal, as `less` does at the end of a pipeline. The
//! command then gets it when it first uses it, which makes the kernel stop the command.

use std::{
    fs::File,
    io,
    iter::successors,
    process::{ExitCode, Stdio},
    sync::Arc,
};

use nix::sys::signal::{SigSet, Signal::SIGTTOU};
use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, getpgid, getpgrp, getpid, kill_process, test_kill_process, waitpid},
    termios::{tcgetpgrp, tcsetpgrp},
};

use super::{
    helper,
    processes::{self, Process},
};

/// The hidden subcommand behind [`can_suspend`].
pub(super) const PROBE: &str = "__suspend";

/// The signals with which the kernel stops a background process that uses the terminal.
pub(super) const REQUESTS: [Signal; 2] = [Signal::TTIN, Signal::TTOU];

/// The controlling terminal of this process.
pub(super) struct Terminal {
    device: File,
    /// This process's group. In a shell, that is the whole pipeline.
    own_group: Pid,
}

impl Terminal {
    /// Opens the controlling terminal, if there is one.
    pub(super) fn open() -> Option<Self> {
        let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
        Some(Self { device, own_group: getpgrp() })
    }

    /// Moves `group` to the foreground if this process is in the foreground. Returns `true` if `group` is there now.
    pub(super) fn give_to(&self, group: Pid) -> bool {
        self.is_foreground(group)
            || (self.is_foreground(self.own_group) && tcsetpgrp(&self.device, group).is_ok())
    }

    /// Moves this process back to the foreground if `group` is there. Returns `true` on success.
    pub(super) fn take_back_from(&self, group: Pid) -> bool {
        if !self.is_foreground(group) {
            return false;
        }
        // Unless SIGTTOU is blocked, the kernel stops a background group that calls `tcsetpgrp`.
        let stopping = SigSet::from(SIGTTOU);
        let is_blocked = stopping.thread_block().is_ok();
        let is_taken = is_blocked && tcsetpgrp(&self.device, self.own_group).is_ok();
        let _ = stopping.thread_unblock();
        is_taken
    }

    /// Returns `true` if the terminal was closed, or its session has ended.
    pub(super) fn has_hung_up(&self) -> bool {
        matches!(tcgetpgrp(&self.device), Err(Errno::IO | Errno::NOTTY | Errno::NXIO))
    }

    /// Returns `true` if the terminal certainly belongs to the shell or to another job. It does not if this job has
    /// lent it to a command, as one of several concurrent runs in a script does.
    pub(super) fn belongs_to_another_job(&self) -> bool {
        let Ok(foreground) = tcgetpgrp(&self.device) else { return false };
        let mut ancestors = successors(Process::read(foreground), |process| Process::read(process.parent?));
        // If the leader has exited, the terminal is about to move.
        !ancestors.any(|process| process.group == Some(self.own_group))
            && test_kill_process(foreground) != Err(Errno::SRCH)
            && self.is_foreground(foreground)
            && foreground != self.own_group
    }

    /// Returns `true` if this job is in the foreground, and nothing else in it needs the terminal: there is no
    /// pipeline, and any callers in the job are shell scripts, which wait. After `&`, they would redirect the input.
    pub(super) fn is_interactive(&self) -> bool {
        let parent_in_job = |id: &Pid| Process::read(*id)?.parent.filter(|_| *id != self.own_group);
        let callers: Vec<_> = successors(Some(getpid()), parent_in_job).collect();
        [tcgetpgrp(io::stdin()), tcgetpgrp(io::stdout())] == [Ok(self.own_group); 2]
            && callers.last() == Some(&self.own_group)
            && callers.into_iter().skip(1).all(processes::is_shell)
    }

    pub(super) fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device) == Ok(group)
    }
}

/// Handles SIGTSTP while no command is running. In a terminal without a shell, Ctrl-Z does nothing, as for any other
/// program.
pub(super) fn suspend() {
    if Terminal::open().is_none() || can_suspend() {
        let _ = kill_process(getpid(), Signal::STOP);
    }
}

/// Returns `false` if no shell would resume this process's group after a stop, as under `ssh -t` or in `( .. &)`.
///
/// The kernel discards SIGTSTP in such an *orphaned* group, and offers no other way to query that. So a helper tries.
pub(super) fn can_suspend() -> bool {
    let probe = helper::command(PROBE)
        .and_then(|mut probe| probe.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
    let Ok(mut probe) = probe else { return true };
    let Ok(Some((_, status))) = waitpid(Some(Pid::from_child(&probe)), WaitOptions::UNTRACED) else {
        return true;
    };
    if status.stopped() {
        let _ = probe.kill().and_then(|()| probe.wait());
    }
    !status.exited()
}

/// The `main` of the helper behind [`can_suspend`].
pub(super) fn probe() -> ExitCode {
    let _ = kill_process(getpid(), Signal::TSTP);
    ExitCode::SUCCESS
}

/// Requests the terminal for this process, which stops until `distlock run` has handled the request.
pub(super) fn request() {
    let _ = kill_process(getpid(), Signal::TTOU);
}

/// Lets the program that this process is about to execute request the terminal, if `parent` has it.
///
/// Inside `$(..)`, an interactive shell ignores the [`REQUESTS`]. A read would then fail instead of stopping the command.
pub(super) fn allow_requests(parent: Pid) {
    if Terminal::open()
        .is_some_and(|terminal| getpgid(Some(parent)).is_ok_and(|group| terminal.is_foreground(group)))
    {
        for signal in REQUESTS {
            // `exec` resets a signal that has a handler to its default action.
            let _ = signal_hook::flag::register(signal.as_raw(), Arc::default());
        }
    }
}

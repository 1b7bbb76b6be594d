//! The child process, its process group and its other descendants.

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    process::{ExitStatus, Stdio},
};

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitId, WaitIdOptions, getpgid, getpid, kill_current_process_group, kill_process,
        kill_process_group, test_kill_process, test_kill_process_group, waitid,
    },
};
use tokio::process::{Child, Command};

use super::{
    descendants::{self, Descendants},
    exec,
    terminal::Terminal,
};
use crate::{closed_streams, failure::print_stderr};

/// The user's command, running in a separate process group.
pub(super) struct Group {
    child: Child,
    pid: Pid,
    /// The helper process that kills the group if this process dies. `None` if the helper failed to start.
    guard: Option<Child>,
    /// `None` if this system cannot list descendants. Only the process group is signalled then.
    descendants: Option<Descendants>,
    terminal: Option<Terminal>,
}

impl Group {
    /// Spawns the command. Variables with a value are set in its environment, and those with `None` are
    /// removed.
    pub(super) fn start(args: &[OsString], variables: &[(&str, Option<String>)]) -> io::Result<Self> {
        let mut command = Command::from(exec::command(args)?);
        command.process_group(0);
        for (name, value) in variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        closed_streams::close_on_exec();
        let mut descendants = Descendants::track();
        // A terminal cannot be opened after a hangup, which may come as soon as the command runs.
        let terminal = Terminal::open();
        let child = command.spawn()?;
        let pid = pid_of(&child).ok_or_else(|| io::Error::other("the command has no process ID"))?;
        let guard = exec::guard_command(pid).and_then(|guard| {
            // The guard gets a separate process group. It must not inherit the output streams, because a
            // reader may be waiting for EOF on them.
            let mut guard = Command::from(guard);
            guard.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
            // The guard starts out in this process's group, where Ctrl-C would kill it.
            with_signals_blocked(|| guard.spawn())
        });
        let guard = guard.inspect_err(|error| {
            print_stderr(&format!(
                "failed to start the helper process: {error}; if distlock is killed, the command's children will keep running"
            ));
        });
        let guard = guard.ok();
        if let (Some(descendants), Some(guard)) = (&mut descendants, guard.as_ref().and_then(pid_of)) {
            descendants.exclude(guard);
        }
        Ok(Self { child, pid, guard, descendants, terminal })
    }

    /// Waits for the command to exit.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Sends a signal to the command alone, unless it has been reaped.
    pub(super) fn signal_command(&self, signal: Signal) {
        if let Some(command) = pid_of(&self.child) {
            let _ = kill_process(command, signal);
        }
    }

    /// Sends a signal to the group. Errors are ignored, because the group may already be empty.
    fn signal(&self, signal: Signal) {
        let _ = kill_process_group(self.pid, signal);
    }

    /// Sends a signal to the command and all of its descendants, once to each.
    pub(super) fn signal_all(&self, signal: Signal) {
        let Some(descendants) = &self.descendants else { return self.signal(signal) };
        // A signal to the group also reaches a process that is just being forked. Once the command has been
        // reaped, however, an unrelated group may have its ID.
        let group = pid_of(&self.child);
        // The list comes first, because the signal makes parents exit, which moves their children in the tree.
        let processes =
            if signal == Signal::KILL { descendants.all() } else { descendants.outside_nested_runs() };
        if group.is_some() {
            self.signal(signal);
        }
        for process in processes {
            if group.is_none() || getpgid(Some(process)).ok() != group {
                let _ = kill_process(process, signal);
            }
        }
    }

    /// Sends SIGTERM to all processes, and then SIGCONT so that stopped processes can handle it.
    pub(super) fn terminate(&self) {
        self.signal_all(Signal::TERM);
        self.signal_all(Signal::CONT);
    }

    /// Returns `true` until the command and all of its descendants have exited.
    pub(super) fn is_running(&mut self) -> bool {
        self.reap_orphans();
        match &self.descendants {
            Some(descendants) => !descendants.is_empty(),
            None => test_kill_process_group(self.pid) != Err(Errno::SRCH),
        }
    }

    /// Returns `true` if one of the processes cannot be signalled, because it belongs to another user.
    pub(super) fn has_other_user(&self) -> bool {
        match &self.descendants {
            Some(descendants) => {
                descendants.all().into_iter().any(|pid| test_kill_process(pid) == Err(Errno::PERM))
            }
            None => test_kill_process_group(self.pid) == Err(Errno::PERM),
        }
    }

    /// Returns `true` if the command was started in a terminal that has hung up since.
    pub(super) fn has_lost_terminal(&self) -> bool {
        self.terminal.as_ref().is_some_and(Terminal::has_hung_up)
    }

    /// Handles a stopped command as a shell's job control would. If the command tried to use the terminal,
    /// moves it to the foreground. If the user suspended it, suspends this process too.
    pub(super) fn handle_stop(&self) {
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        let Ok(Some(status)) = waitid(WaitId::Pid(self.pid), stopped) else { return };
        let Some(terminal) = &self.terminal else { return };
        let signal = status.stopping_signal();
        if signal == Some(Signal::TTIN.as_raw()) || signal == Some(Signal::TTOU.as_raw()) {
            if terminal.give_to(self.pid) {
                self.signal(Signal::CONT);
            }
        } else if terminal.take_back_from(self.pid) {
            // The terminal has only suspended the command's process group.
            self.signal_all(Signal::TSTP);
            let _ = kill_current_process_group(Signal::STOP);
        }
    }

    /// Reaps the children that have exited, except for the command and the guard.
    pub(super) fn reap_orphans(&mut self) {
        descendants::reap_orphans(&[pid_of(&self.child), self.guard.as_ref().and_then(pid_of)]);
        if let Some(descendants) = &mut self.descendants {
            descendants.prune_excluded();
        }
    }

    /// Stops this process, as an unhandled SIGTSTP would.
    pub(super) fn suspend_self() {
        let _ = kill_process(getpid(), Signal::STOP);
    }

    /// Kills the guard and takes back the terminal. Call this after the command has exited.
    pub(super) async fn finish(mut self) {
        if let Some(guard) = &mut self.guard {
            let _ = guard.kill().await;
        }
        if let Some(terminal) = &self.terminal {
            terminal.take_back_from(self.pid);
        }
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

/// Calls `start` with all signals blocked. A process that it spawns inherits the signal mask.
fn with_signals_blocked<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let started = start();
    before.thread_set_mask()?;
    started
}

/// Converts an exit status to the code that a shell would report.
pub(super) fn status(exit: ExitStatus) -> u8 {
    let code = exit.code().or_else(|| exit.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

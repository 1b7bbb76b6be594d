//! Handles a stopped command, so that it behaves as if it were in the process group of `distlock run`.

use std::time::{Duration, Instant};

use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};

use super::{
    child::Group,
    processes::Process,
    terminal::{self, REQUESTS},
};

/// How long a command that catches SIGTSTP keeps the terminal, to restore its settings and stop by itself.
const SUSPEND_GRACE: Duration = Duration::from_millis(200);

/// The state of job control for one command.
#[derive(Default)]
pub(super) struct JobControl {
    /// Whether this process has stopped itself, and has not handled the SIGCONT yet.
    is_suspended: bool,
    /// Whether the command has requested the terminal before.
    uses_terminal: bool,
    /// When a Ctrl-Z was first seen that has not stopped the command.
    told_to_suspend_at: Option<Instant>,
}

/// The command needs the terminal, and can never get it.
pub(super) struct Stranded;

impl JobControl {
    /// Gives the terminal to a command that waits for it, or suspends this job if the user has to act.
    ///
    /// Only the command's own stop raises SIGCHLD, and a terminal that becomes free raises nothing. So call this
    /// regularly too. `may_suspend` is `false` while the command is being terminated.
    pub(super) fn check(&mut self, group: &Group, may_suspend: bool) -> Result<(), Stranded> {
        let Some(terminal) = group.terminal().filter(|_| !self.is_suspended) else { return Ok(()) };
        let is_foreground = terminal.is_foreground(group.id());
        let is_request = |signal| REQUESTS.iter().any(|request| request.as_raw() == signal);
        let has_stopped = group.stop_signal().is_some_and(|signal| !is_request(signal));
        // A command that catches the signal may be waiting for a child that has stopped.
        self.told_to_suspend_at = (is_foreground && group.was_told_to_suspend())
            .then(|| self.told_to_suspend_at.unwrap_or_else(Instant::now));
        let is_overdue = self.told_to_suspend_at.is_some_and(|at| at.elapsed() >= SUSPEND_GRACE);
        if is_foreground && (has_stopped || is_overdue) {
            // Ctrl-Z, which has only reached the command's process group. A command that ignores it would keep running
            // without renewals.
            self.told_to_suspend_at = None;
            let is_ignored =
                || Process::read(group.id()).is_some_and(|command| command.ignores(Signal::TSTP));
            if may_suspend && (has_stopped || !is_ignored()) && terminal::can_suspend() {
                terminal.take_back_from(group.id());
                self.suspend_job(group, Signal::STOP);
            } else {
                group.signal(Signal::CONT);
            }
        } else if waits_for_terminal(group) {
            // The first request may be the one before the start, which must not delay the command if a concurrent run
            // has just taken the terminal. A command that needs the terminal repeats its request.
            let is_first = !std::mem::replace(&mut self.uses_terminal, true);
            if terminal.give_to(group.id()) || terminal.has_hung_up() || is_first {
                group.signal(Signal::CONT);
            } else if may_suspend && terminal.belongs_to_another_job() {
                if !terminal::can_suspend() {
                    return Err(Stranded);
                }
                // A shell reports this as "Stopped (tty input)", and an enclosing run hands over the terminal.
                let is_ignored = Process::read(getpid()).is_some_and(|own| own.ignores(Signal::TTIN));
                self.suspend_job(group, if is_ignored { Signal::STOP } else { Signal::TTIN });
            }
        }
        Ok(())
    }

    /// Handles SIGTSTP. In a terminal without a shell, Ctrl-Z does nothing, as for any other program.
    pub(super) fn suspend(&mut self, group: &Group) {
        if group.terminal().is_none() || terminal::can_suspend() {
            self.suspend_command(group);
            let _ = kill_process(getpid(), Signal::STOP);
        }
    }

    /// Handles SIGCONT.
    pub(super) fn resume(&mut self, group: &Group) {
        self.is_suspended = false;
        if let Some(terminal) = group.terminal().filter(|_| self.uses_terminal) {
            terminal.give_to(group.id());
        }
        group.signal_all(Signal::CONT);
    }

    fn suspend_job(&mut self, group: &Group, signal: Signal) {
        self.suspend_command(group);
        let _ = kill_current_process_group(signal);
    }

    /// The lease is not renewed while this process is stopped, so no descendant may keep running.
    fn suspend_command(&mut self, group: &Group) {
        self.is_suspended = true;
        group.signal_all(Signal::TSTP);
    }
}

/// Returns `true` if a process in the command's group is stopped because it has used the terminal.
///
/// The kernel signals the whole group, which normally stops the command with one of the [`REQUESTS`]. But `top`
/// catches them and stops itself with SIGSTOP, and `timeout` ignores them while its child stops.
pub(super) fn waits_for_terminal(group: &Group) -> bool {
    if group.terminal().is_none() {
        return false;
    }
    let stop = group.stop_signal();
    if REQUESTS.iter().any(|request| Some(request.as_raw()) == stop) {
        return true;
    }
    let Some(command) = Process::read(group.id()) else { return stop == Some(Signal::STOP.as_raw()) };
    let handles =
        |process: &Process| REQUESTS.iter().any(|&signal| process.catches(signal) || process.ignores(signal));
    // Any other process was stopped on purpose, and stays stopped.
    group.members().any(|member| member.is_stopped && (handles(&member) || handles(&command)))
}

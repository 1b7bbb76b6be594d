//! The child process, its process group and its other descendants.

use std::{fs::File, io, os::unix::process::ExitStatusExt, process::ExitStatus};

use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitId, WaitIdOptions, getpgid, kill_process, kill_process_group, test_kill_process,
        test_kill_process_group, waitid,
    },
};
use tokio::process::{Child, Command};

use super::{
    descendants::{self, Descendants},
    exec,
    guard::{self, Guard},
    helper::id_of,
    processes::Process,
    terminal::Terminal,
    witness::Witness,
};
use crate::{args::RunOptions, closed_streams};

/// The user's command, running in a separate process group.
pub(super) struct Group {
    child: Child,
    pid: Pid,
    guard: Guard,
    /// `None` if this system cannot list descendants. Only the process group is signalled then.
    descendants: Option<Descendants>,
    terminal: Option<Terminal>,
    /// `None` without a terminal.
    witness: Option<Witness>,
}

impl Group {
    /// Spawns the command. Variables with a value are set in its environment, and those with `None` are
    /// removed. The command and the guard inherit the descriptors in `presence`.
    pub(super) fn start(
        options: &RunOptions,
        variables: &[(&str, Option<String>)],
        presence: Vec<File>,
    ) -> io::Result<Self> {
        let _inherited: Vec<_> =
            presence.into_iter().map(|file| guard::inheritable(&file.into())).collect::<io::Result<_>>()?;
        closed_streams::close_on_exec();
        let guard = Guard::start()?;
        let pipe = guard.pipe()?;
        // A terminal cannot be opened after a hangup, which may come as soon as the command runs.
        let terminal = Terminal::open();
        // In the foreground, Ctrl-C would reach the command's children too.
        let in_foreground =
            !options.signal_command_only && terminal.as_ref().is_some_and(Terminal::is_interactive);
        let mut command = Command::from(exec::command(&options.command, &pipe, in_foreground)?);
        command.process_group(0);
        for (name, value) in variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let descendants = Descendants::track();
        let child = command.spawn()?;
        let pid = id_of(&child).ok_or_else(|| io::Error::other("the command has no process ID"))?;
        // The witness must not inherit the pipe, or the guard would never see EOF.
        drop(pipe);
        let mut group = Self { child, pid, guard, descendants, terminal, witness: None };
        group.start_witness();
        Ok(group)
    }

    fn start_witness(&mut self) {
        self.witness = self.terminal.as_ref().and(id_of(&self.child)).and_then(|id| Witness::start(id).ok());
        if let (Some(descendants), Some(id)) =
            (&mut self.descendants, self.witness.as_ref().and_then(Witness::id))
        {
            descendants.exclude(id);
        }
    }

    /// Returns a SIGHUP, SIGINT or SIGQUIT that the process group has received since the last call. Call this after each
    /// SIGCHLD, and when the command has exited.
    pub(super) async fn witnessed(&mut self) -> Option<Signal> {
        let is_reaped = id_of(&self.child).is_none();
        let signal = self.witness.take_if(|witness| is_reaped || witness.has_exited())?.report().await?;
        self.start_witness();
        Some(signal)
    }

    /// Sends a signal to the descendants that are outside the command's process group.
    pub(super) fn signal_others(&self, signal: Signal) {
        for process in self.descendants.iter().flat_map(Descendants::outside_nested_runs) {
            if getpgid(Some(process)) != Ok(self.pid) {
                let _ = kill_process(process, signal);
            }
        }
    }

    /// Returns the ID of the command and of its process group.
    pub(super) fn id(&self) -> Pid {
        self.pid
    }

    pub(super) fn terminal(&self) -> Option<&Terminal> {
        self.terminal.as_ref()
    }

    /// Waits for the command to exit.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Sends a signal to the command alone, unless it has been reaped.
    pub(super) fn signal_command(&self, signal: Signal) {
        if let Some(command) = id_of(&self.child) {
            let _ = kill_process(command, signal);
        }
    }

    /// Sends a signal to the group. Errors are ignored, because the group may already be empty.
    pub(super) fn signal(&self, signal: Signal) {
        let _ = kill_process_group(self.pid, signal);
    }

    /// Sends a signal to the command and all of its descendants, once to each.
    pub(super) fn signal_all(&self, signal: Signal) {
        let Some(descendants) = &self.descendants else { return self.signal(signal) };
        // A signal to the group also reaches a process that is just being forked. Once the command has been
        // reaped, however, an unrelated group may have its ID.
        let group = id_of(&self.child);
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

    /// Returns the signal that has stopped the command, for as long as the command is stopped.
    pub(super) fn stop_signal(&self) -> Option<i32> {
        stop_signal_of(id_of(&self.child)?)
    }

    /// Returns `true` from when the process group has received SIGTSTP until it is resumed, whatever the command has done
    /// with that signal.
    pub(super) fn was_told_to_suspend(&self) -> bool {
        self.witness.as_ref().and_then(Witness::id).and_then(stop_signal_of) == Some(Signal::TSTP.as_raw())
    }

    /// Lists the descendants that are in the command's process group, if this system can.
    pub(super) fn members(&self) -> impl Iterator<Item = Process> {
        let descendants = self.descendants.iter().flat_map(Descendants::all);
        descendants.filter_map(Process::read).filter(|process| process.group == Some(self.pid))
    }

    /// Reaps the children that have exited, except for the command and the helpers.
    pub(super) fn reap_orphans(&mut self) {
        let witness = self.witness.as_ref().and_then(Witness::id);
        descendants::reap_orphans(&[id_of(&self.child), self.guard.id(), witness]);
        if let Some(descendants) = &mut self.descendants {
            descendants.prune_excluded();
        }
    }

    /// Dismisses the guard and takes back the terminal. Call this after the command has exited.
    pub(super) async fn finish(self) {
        self.guard.dismiss().await;
        if let Some(terminal) = &self.terminal {
            terminal.take_back_from(self.pid);
        }
    }
}

fn stop_signal_of(child: Pid) -> Option<i32> {
    let stopped = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    waitid(WaitId::Pid(child), stopped).ok()??.stopping_signal()
}

/// Converts an exit status to the code that a shell would report.
pub(super) fn status(exit: ExitStatus) -> u8 {
    let code = exit.code().or_else(|| exit.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

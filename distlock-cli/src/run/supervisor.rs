//! Watches the running command: forwards signals, and terminates the command and its descendants when they
//! must stop.

use std::{os::unix::process::ExitStatusExt, pin::pin, process::ExitStatus, time::Duration};

use distlock_core::LockGuard;
use rustix::process::{Signal, getpid};
use tokio::time::{Instant, sleep_until};

use super::{
    EXIT_TIMEOUT,
    child::Group,
    job_control::{JobControl, Stranded, waits_for_terminal},
    lease::{Deadline, POLL_INTERVAL, Step},
    processes::Process,
    signals::{INTERRUPTS, SignalEvent, Signals},
    witness::REPORTED,
};
use crate::{args::RunOptions, failure::print_stderr};

/// How often SIGKILL is repeated, to reach the processes that were forked during the previous round.
const KILL_INTERVAL: Duration = Duration::from_millis(2);

/// How the command ended.
pub(super) struct Ending {
    /// `None` if the command survived SIGKILL, or if waiting for it failed.
    pub(super) exit: Option<ExitStatus>,
    /// `None` if the command finished undisturbed.
    pub(super) stop: Option<Stop>,
    /// A message about a process that survived SIGKILL.
    pub(super) survivor: Option<&'static str>,
    /// A signal from the terminal that has reached the command, but not this process's group.
    pub(super) missed: Option<Signal>,
}

/// Why the command and its descendants had to stop.
pub(super) enum Stop {
    /// The lease of this key was lost, or was about to expire.
    Lost { key: String },
    /// `--max-hold` elapsed.
    MaxHold,
    /// The command needed the terminal, and could never get it.
    Stranded,
    /// The command was told to stop, and has exited.
    Interrupted,
    /// The command has exited after another signal, such as SIGHUP for a reload. That signal may have been the reason.
    Signalled,
}

/// Waits until the lock can be released.
///
/// If the command finishes undisturbed, that is when it exits, so a daemon that it has started keeps running.
/// Otherwise all of its descendants must exit too.
pub(super) async fn supervise(
    guard: &LockGuard,
    group: &mut Group,
    options: &RunOptions,
    hold_until: Option<Instant>,
    signals: &mut Signals,
) -> Ending {
    let now = Instant::now();
    let mut supervisor = Supervisor {
        guard,
        group,
        deadline: Deadline::new(guard.remaining(), options.grace, now),
        job_control: JobControl::default(),
        hold_until,
        signals_command_only: options.signal_command_only,
        stop_at_exit: None,
        broadcast: None,
        expects_echo: false,
        missed: None,
        stop: None,
        killed_at: None,
        exit: None,
        has_exited: false,
    };
    let survivor = supervisor.run(signals).await;
    if !guard.is_held() && !matches!(supervisor.stop, Some(Stop::Lost { .. })) {
        supervisor.stop = Some(lost(guard));
    }
    let Supervisor { exit, stop, missed, .. } = supervisor;
    Ending { exit, stop, survivor, missed }
}

struct Supervisor<'a> {
    guard: &'a LockGuard,
    group: &'a mut Group,
    deadline: Deadline,
    job_control: JobControl,
    /// When `--max-hold` elapses.
    hold_until: Option<Instant>,
    /// Whether `--signal-command-only` is set.
    signals_command_only: bool,
    /// Why the descendants must stop when the command exits.
    stop_at_exit: Option<Stop>,
    /// The latest signal that was forwarded to all descendants.
    broadcast: Option<Signal>,
    /// Whether the witness is about to report a signal that this process has sent.
    expects_echo: bool,
    /// See [`Ending::missed`].
    missed: Option<Signal>,
    /// Set when the grace period starts.
    stop: Option<Stop>,
    /// When SIGKILL was first sent.
    killed_at: Option<Instant>,
    exit: Option<ExitStatus>,
    has_exited: bool,
}

impl Supervisor<'_> {
    /// Runs until the lock can be released. Returns a message if a process is still running then.
    async fn run(&mut self, signals: &mut Signals) -> Option<&'static str> {
        let guard = self.guard;
        let mut lost = pin!(guard.lost());
        let (mut is_lost, mut has_warned) = (false, false);
        loop {
            let now = Instant::now();
            self.enforce_deadlines(now);
            if self.has_exited && !self.group.is_running() {
                return None;
            }
            let next = match self.killed_at {
                None => self.next_deadline(now),
                Some(killed_at) if now < killed_at + EXIT_TIMEOUT => now + KILL_INTERVAL,
                Some(_) if !self.can_keep_lock(now) => return Some(self.survivor()),
                Some(_) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        print_stderr(&format!("keeping the lock while {}", self.survivor()));
                    }
                    now + POLL_INTERVAL
                }
            };
            tokio::select! {
                biased;
                // Checked first, because the lease may have expired while this process was stopped.
                _ = &mut lost, if !is_lost => is_lost = true,
                exit = self.group.wait(), if !self.has_exited => {
                    self.on_exit(exit.ok(), signals).await;
                    if self.stop.is_none() && guard.is_held() {
                        return None;
                    }
                }
                event = signals.next() => {
                    self.on_signal(event);
                    self.check_witness().await;
                }
                () = sleep_until(next) => self.check_terminal(),
            }
        }
    }

    /// Sends SIGTERM or SIGKILL if it is due.
    fn enforce_deadlines(&mut self, now: Instant) {
        match self.deadline.step(self.guard.remaining(), now) {
            Step::Continue => {}
            Step::Terminate => {
                self.stop = Some(lost(self.guard));
                self.group.terminate();
            }
            Step::Kill => {
                self.stop.get_or_insert_with(|| lost(self.guard));
                self.killed_at = Some(now);
            }
        }
        if self.is_past_max_hold(now) && self.deadline.start_grace(now) {
            self.stop = Some(Stop::MaxHold);
            self.group.terminate();
        }
        if self.killed_at.is_some() {
            self.group.signal_all(Signal::KILL);
        }
    }

    fn next_deadline(&self, now: Instant) -> Instant {
        let next = self.deadline.next(now);
        let next = self.hold_until.filter(|until| *until > now).map_or(next, |until| until.min(next));
        next.max(now + Duration::from_millis(1))
    }

    fn is_past_max_hold(&self, now: Instant) -> bool {
        self.hold_until.is_some_and(|until| until <= now)
    }

    /// Returns `true` if the lock can go on protecting a process that survived SIGKILL.
    fn can_keep_lock(&self, now: Instant) -> bool {
        matches!(self.stop, Some(Stop::Interrupted | Stop::Signalled))
            && self.guard.is_held()
            && !self.is_past_max_hold(now)
    }

    fn survivor(&self) -> &'static str {
        if self.group.has_other_user() {
            "one of the command's processes is still running, because it belongs to another user and cannot be \
             killed; use `sudo distlock run ..` instead of `sudo` inside the command"
        } else {
            "one of the command's processes is still running after SIGKILL, probably because it is blocked on I/O"
        }
    }

    /// Records the command's exit. If the command has received a signal, starts the grace period of its descendants.
    async fn on_exit(&mut self, exit: Option<ExitStatus>, signals: &mut Signals) {
        (self.exit, self.has_exited) = (exit, true);
        // systemd signals every process of a unit, so the command can exit before a signal is seen here.
        while let Some(event) = signals.try_next().await {
            self.on_signal(event);
            // SIGCHLD is reported last, and exiting orphans could keep this loop going.
            if event == SignalEvent::Child {
                break;
            }
        }
        self.check_witness().await;
        // The signal may have been sent to the command directly.
        let killed_by = exit.and_then(|exit| exit.signal());
        if INTERRUPTS.iter().any(|signal| Some(signal.as_raw()) == killed_by) {
            self.stop_at_exit = Some(Stop::Interrupted);
        }
        // After a loss, the lease decides whether there is time for a grace period.
        if self.stop_at_exit.is_some() && self.guard.is_held() && self.deadline.start_grace(Instant::now()) {
            self.stop = self.stop_at_exit.take();
            // Many programs skip their cleanup on a second SIGTERM.
            if self.broadcast != Some(Signal::TERM) {
                self.group.terminate();
            }
        }
    }

    /// Handles a signal. SIGCONT is not forwarded if the lock was lost, because the command must be terminated
    /// first.
    fn on_signal(&mut self, event: SignalEvent) {
        match event {
            SignalEvent::Forward(Signal::TSTP) => self.job_control.suspend(self.group),
            SignalEvent::Forward(signal) => self.forward(signal),
            SignalEvent::Continued if self.guard.is_held() => self.job_control.resume(self.group),
            SignalEvent::Continued => {}
            SignalEvent::Child => {
                self.check_terminal();
                self.group.reap_orphans();
            }
        }
    }

    /// Handles Ctrl-C, Ctrl-\ and a hangup, which bypass this process while the command is in the foreground.
    async fn check_witness(&mut self) {
        let Some(signal) = self.group.witnessed().await else { return };
        // The witness also receives a signal that this job ignores, because it waits with all signals blocked.
        let means_stop = if Process::read(getpid()).is_some_and(|own| own.ignores(signal)) {
            false
        } else if signal == Signal::HUP {
            self.group.has_lost_terminal()
        } else {
            // At the prompt of an interactive shell, Ctrl-C only clears the line.
            !Process::read(self.group.id()).is_some_and(|command| command.controls_jobs())
        };
        if std::mem::take(&mut self.expects_echo) || !means_stop {
            return;
        }
        self.stop_at_exit = Some(Stop::Interrupted);
        if self.group.terminal().is_some_and(|terminal| terminal.is_foreground(self.group.id())) {
            self.missed = Some(signal);
        }
        if !self.signals_command_only {
            self.group.signal_others(signal);
        }
    }

    /// Handles a command that is stopped in a terminal. After a loss, the command must not be resumed here.
    fn check_terminal(&mut self) {
        if !self.has_exited
            && self.guard.is_held()
            && let Err(Stranded) = self.job_control.check(self.group, !self.deadline.is_stopping())
            && self.deadline.start_grace(Instant::now())
        {
            self.stop = Some(Stop::Stranded);
            self.group.terminate();
        }
    }

    /// Forwards a signal. Only one that means "stop" also goes to the descendants, because most programs die of a
    /// signal that they do not expect.
    fn forward(&mut self, signal: Signal) {
        let is_reload = signal == Signal::HUP && !self.group.has_lost_terminal();
        let means_stop = INTERRUPTS.contains(&signal) && !is_reload;
        if means_stop {
            self.stop_at_exit = Some(Stop::Interrupted);
        } else {
            self.stop_at_exit.get_or_insert(Stop::Signalled);
        }
        if means_stop && !self.signals_command_only {
            self.broadcast = Some(signal);
            self.expects_echo |= REPORTED.contains(&signal);
            self.group.signal_all(signal);
        } else {
            self.group.signal_command(signal);
        }
        // A stopped process only handles the signal once it is resumed.
        if means_stop && !self.has_exited && self.guard.is_held() && waits_for_terminal(self.group) {
            self.group.signal(Signal::CONT);
        }
    }
}

fn lost(guard: &LockGuard) -> Stop {
    Stop::Lost { key: guard.first_key_to_expire().to_owned() }
}

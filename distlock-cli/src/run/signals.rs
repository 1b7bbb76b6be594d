//! The signals that `distlock run` forwards.

use std::{
    fs, io,
    task::{Context, Poll},
};

use futures_util::FutureExt;
use rustix::process::{Signal, getpid};
use tokio::signal::unix::{Signal as Stream, SignalKind, signal};

use super::processes::bit;

/// The signals that are forwarded to the command.
const FORWARDED: [Signal; 7] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2, Signal::TSTP];

/// The signals that can tell the command to stop. SIGHUP only does if the terminal has hung up, or if it kills the
/// command. Otherwise it conventionally means "reload".
pub(super) const INTERRUPTS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The signal handlers of this process.
pub(super) struct Signals {
    forwarded: Vec<(Signal, Stream)>,
    continued: Stream,
    child: Stream,
}

/// A received signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SignalEvent {
    /// A signal to forward to the command.
    Forward(Signal),
    /// SIGCONT: this process was resumed.
    Continued,
    /// SIGCHLD: a child has stopped, resumed or exited.
    Child,
}

impl Signals {
    pub(super) fn register() -> io::Result<Self> {
        let ignored = ignored();
        let forwarded = FORWARDED.into_iter().filter(|signal| ignored & u64::from(bit(*signal)) == 0);
        let forwarded = forwarded.map(|signal| Ok((signal, stream(signal)?))).collect::<io::Result<_>>()?;
        Ok(Self { forwarded, continued: stream(Signal::CONT)?, child: stream(Signal::CHILD)? })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> SignalEvent {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    /// Returns a signal that has already arrived, without waiting for one.
    pub(super) async fn try_next(&mut self) -> Option<SignalEvent> {
        // Tokio only delivers signals between two polls of this task.
        tokio::task::yield_now().await;
        self.next().now_or_never()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<SignalEvent> {
        // SIGCONT comes first, so that the lease is checked before any signal is forwarded.
        if self.continued.poll_recv(context).is_ready() {
            return Poll::Ready(SignalEvent::Continued);
        }
        for (signal, stream) in &mut self.forwarded {
            if stream.poll_recv(context).is_ready() {
                return Poll::Ready(SignalEvent::Forward(*signal));
            }
        }
        self.child.poll_recv(context).map(|_| SignalEvent::Child)
    }
}

/// Ends this process by SIGINT. A shell takes any normal exit, even with status 130, to mean that the program has
/// handled Ctrl-C, and continues its script.
///
/// Returns if this process is PID 1, which the kernel protects from its own signals.
pub(super) fn die_of_interrupt() {
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
}

fn stream(kind: Signal) -> io::Result<Stream> {
    signal(SignalKind::from_raw(kind.as_raw()))
}

/// Returns the mask of the signals that were ignored at startup, for example under `nohup`. The command
/// inherits that disposition only if no handler is installed here.
fn ignored() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}

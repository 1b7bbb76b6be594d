//! `distlock run`: runs a command while holding a lock.
//!
//! The command runs in a separate process group, while this process monitors the lease.
//!
//! - [`supervisor`] watches the command and terminates it, at the times that [`lease`] calculates.
//! - [`child`] manages the child process, and [`descendants`] finds the processes that it starts.
//! - [`signals`] receives the signals to forward.
//! - [`job_control`] handles a stopped command, and [`terminal`] controls which process group is in the foreground.
//! - [`waiting`] reports for whom a run waits, and [`warnings`] reports an unsafe store.
//! - [`exec`] starts the user's program, [`guard`] kills it if this process dies, [`witness`] reports Ctrl-C, and
//!   [`sync`] writes the output to disk. Each of them is a hidden subcommand, which [`helper`] spawns.
//! - [`processes`] reads the state of a process.

use std::{env, os::unix::process::ExitStatusExt, process::ExitCode, time::Duration};

use distlock_core::{LockError, LockGuard, LockManager, LockRequest, LostReason};
use rustix::process::{Signal, kill_current_process_group};
use tokio::time::{Instant, timeout};

use crate::{
    args::{DurationArg, RunOptions, Wait},
    failure::{Failure, LOST, print_stderr},
    holder_text::open_transactions,
    server::{Servers, warn_about_namespace},
};

mod child;
mod descendants;
mod exec;
mod guard;
mod helper;
mod job_control;
mod lease;
mod processes;
mod signals;
mod supervisor;
mod sync;
mod terminal;
mod waiting;
mod warnings;
mod witness;

use child::Group;
use signals::{SignalEvent, Signals};
use supervisor::{Ending, Stop, supervise};

/// How long to wait for the server, or for a killed command, before exiting anyway.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a hidden subcommand and returns its exit status. Returns `None` for any other command line.
pub(crate) fn run_hidden_subcommand() -> Option<ExitCode> {
    let mut args = env::args_os().skip(1);
    match args.next()?.to_str()? {
        exec::SUBCOMMAND => Some(exec::main(args)),
        guard::SUBCOMMAND => Some(guard::main()),
        sync::SUBCOMMAND => Some(sync::main()),
        terminal::PROBE => Some(terminal::probe()),
        witness::SUBCOMMAND => Some(witness::main(args)),
        _ => None,
    }
}

/// Acquires the lock, runs the command, and releases the lock. If SIGINT has ended the run, it then ends this process.
pub(crate) async fn run(servers: &Servers, options: &RunOptions) -> Result<u8, Failure> {
    let mut signals = Signals::register()
        .map_err(|error| Failure::io(format!("failed to install signal handlers: {error}")))?;
    // The acquire opens the connection, so that `--wait` also covers a server outage.
    let manager = servers.build()?;
    servers.warn_if_in_memory();
    warn_about_namespace(&manager);
    warnings::print_warnings();
    let acquired = tokio::select! {
        acquired = acquire(servers, &manager, options) => acquired.map_err(NotStarted::Lock),
        signal = terminating_signal(&mut signals) => Err(NotStarted::Signal(signal)),
    };
    let exit = match acquired {
        Ok(Acquired { guard, holder_ids }) => {
            let hold_until = options.max_hold.and_then(|limit| Instant::now().checked_add(limit));
            let finished = run_locked(&guard, holder_ids, options, hold_until, &mut signals).await;
            if options.once.is_none() {
                release(guard).await;
            } else if let Ok(finished) = &finished
                && is_completed(finished, servers, hold_until, &mut signals).await
            {
                record_completion(&manager, guard).await;
            } else {
                // `release` would record the job as completed.
                guard.finish().await;
            }
            finished.map(|finished| finished.exit)
        }
        Err(NotStarted::Signal(signal)) => Ok(Exit {
            status: 128 + u8::try_from(signal.as_raw()).unwrap_or_default(),
            is_by_interrupt: signal == Signal::INT,
            missed: None,
        }),
        Err(NotStarted::Lock(error)) => not_acquired(error, &manager, options).await.map(|status| Exit {
            status,
            is_by_interrupt: false,
            missed: None,
        }),
    };
    // Lets a cancelled waiter leave the wait queue.
    let _ = timeout(EXIT_TIMEOUT, manager.shutdown()).await;
    drop(manager);
    let Exit { status, is_by_interrupt, missed } = exit?;
    if let Some(signal) = missed {
        // A script only stops if its shell has received the signal too.
        let _ = kill_current_process_group(signal);
    }
    if is_by_interrupt {
        signals::die_of_interrupt();
    }
    Ok(status)
}

/// How this process ends.
struct Exit {
    status: u8,
    /// Whether SIGINT has ended the wait or killed the command.
    is_by_interrupt: bool,
    /// See [`Ending::missed`].
    missed: Option<Signal>,
}

/// Decides whether a `--once` job gets a completion record. If a successful job does not, prints the reason.
async fn is_completed(
    finished: &Finished,
    servers: &Servers,
    hold_until: Option<Instant>,
    signals: &mut Signals,
) -> bool {
    if finished.exit.status != 0 {
        return false;
    }
    let completed = if finished.is_interrupted {
        Err("the command was interrupted by a signal".to_owned())
    } else if servers.is_directory() {
        sync::sync_output(signals, hold_until).await
    } else {
        Ok(())
    };
    completed
        .inspect_err(|reason| print_stderr(&format!("{reason}, so it is not recorded as completed")))
        .is_ok()
}

/// Converts a failed acquire to an exit status or a failure.
async fn not_acquired(
    mut error: LockError,
    manager: &LockManager,
    options: &RunOptions,
) -> Result<u8, Failure> {
    identify_open_transactions(manager, &mut error).await;
    match &error {
        LockError::Busy { key, .. } => {
            // A run that has waited has already printed the explanation.
            let explanation =
                if options.waits() { None } else { waiting::explain_busy(manager, key, options).await };
            skipped(error, options.conflict_exit_code).map_err(|failure| match explanation {
                Some(explanation) => {
                    Failure::new(failure.status, format!("{}; {explanation}", failure.message))
                }
                None => failure,
            })
        }
        LockError::AlreadyDone { .. } => {
            skipped(error, options.done_exit_code.unwrap_or(options.conflict_exit_code))
        }
        LockError::InvalidDuration { .. } => Err(invalid_duration(error, options)),
        _ => Err(error.into()),
    }
}

/// Looks up the open transactions that keep a busy key, because the reply to an acquire does not identify them.
async fn identify_open_transactions(manager: &LockManager, error: &mut LockError) {
    if let LockError::Busy { key, holder: Some(holder), .. } = error
        && !holder.open_transactions.is_empty()
        && let Ok(holders) = manager.inspect_all(key).await
        && let found @ [_, ..] = &open_transactions(&holders)[..]
    {
        holder.open_transactions = found.to_vec();
    }
}

/// Reports a busy or completed key with the status that the user chose. Status 0 prints nothing, because cron
/// sends any output by email.
fn skipped(error: LockError, status: u8) -> Result<u8, Failure> {
    if status == 0 { Ok(0) } else { Err(Failure { status, ..error.into() }) }
}

/// Why the command was not started.
enum NotStarted {
    Lock(LockError),
    Signal(Signal),
}

/// Releases the lock. Errors are only printed, so that they do not replace the command's exit status.
async fn release(guard: LockGuard) {
    match timeout(EXIT_TIMEOUT, guard.release()).await {
        Ok(Ok(()) | Err(LockError::Lost { .. })) => {}
        Ok(Err(error)) => print_stderr(&format!("{error}; the key may stay locked until its TTL expires")),
        Err(_) => print_stderr("the release timed out; the key may stay locked until its TTL expires"),
    }
}

/// Releases the lock and records the completion. There is no timeout here, because recording may use the rest
/// of the lease.
async fn record_completion(manager: &LockManager, guard: LockGuard) {
    if let Err(error) = guard.release().await {
        // The library keeps trying in the background, which a shutdown would stop.
        let _ = timeout(EXIT_TIMEOUT, manager.drain(EXIT_TIMEOUT)).await;
        print_stderr(&format!(
            "{error}; the command succeeded, but its completion may not be recorded, so it may run again"
        ));
    }
}

/// A held lock.
struct Acquired {
    guard: LockGuard,
    /// The value of [`waiting::HOLDERS`] for the command.
    holder_ids: String,
}

async fn acquire(
    servers: &Servers,
    manager: &LockManager,
    options: &RunOptions,
) -> Result<Acquired, LockError> {
    let guard = tokio::select! {
        biased;
        guard = request(manager, options).acquire() => guard?,
        never = waiting::announce(manager, options) => match never {},
    };
    if servers.is_directory() && !options.is_quiet() {
        servers.log_findings().await;
    }
    let holder_ids = waiting::holder_ids(manager, &guard, options).await;
    // A handed-over lease may have only half of its TTL left. Renew it, because the kill deadline is derived
    // from the remaining time.
    guard.renew().await?;
    Ok(Acquired { guard, holder_ids })
}

fn request(manager: &LockManager, options: &RunOptions) -> LockRequest {
    let mut request = if options.and.is_empty() {
        manager.lock(&options.key).permits(options.permit_count())
    } else {
        manager.lock_all([&options.key].into_iter().chain(&options.and))
    };
    if let Some(ttl) = &options.ttl {
        request = request.ttl(ttl.duration);
    }
    if let Some(at_least) = &options.at_least {
        request = request.at_least(at_least.duration);
    }
    if let Some(once) = &options.once {
        request = request.once(once.duration);
    }
    if options.shared {
        request = request.shared();
    }
    if options.fenced {
        request = request.fenced();
    }
    match options.wait {
        Some(Wait::UpTo(wait)) => request.wait(wait),
        Some(Wait::Forever) => request.wait_forever(),
        None => request,
    }
}

/// Converts an invalid-duration error, showing the durations as the user typed them.
fn invalid_duration(error: LockError, options: &RunOptions) -> Failure {
    let mut failure = Failure::from(error);
    for DurationArg { duration, text } in
        [&options.ttl, &options.at_least, &options.once].into_iter().flatten()
    {
        failure.message = failure.message.replace(&format!(" {duration:?}"), &format!(" {text}"));
    }
    failure
}

/// Waits for a terminating signal before the command has started.
async fn terminating_signal(signals: &mut Signals) -> Signal {
    loop {
        match signals.next().await {
            SignalEvent::Forward(Signal::TSTP) => terminal::suspend(),
            SignalEvent::Forward(signal) => return signal,
            SignalEvent::Child => descendants::reap_orphans(&[]),
            SignalEvent::Continued => {}
        }
    }
}

/// A command that kept its lock until it exited.
struct Finished {
    exit: Exit,
    /// Whether the command was told to stop. A shell script with a trap may then exit with 0 halfway through.
    is_interrupted: bool,
}

/// Runs the command under the lock.
async fn run_locked(
    guard: &LockGuard,
    holder_ids: String,
    options: &RunOptions,
    hold_until: Option<Instant>,
    signals: &mut Signals,
) -> Result<Finished, Failure> {
    let fence = guard.fencing_token_of(&options.key).map(|fence| fence.value().to_string());
    let variables = [
        ("DISTLOCK_KEY", Some(options.key.clone())),
        ("DISTLOCK_FENCE", fence),
        ("DISTLOCK_PERMIT", options.permits.map(|_| guard.permit().to_string())),
        (waiting::HOLDERS, Some(holder_ids)),
    ];
    let mut group = distlock_core::__private::share_presence()
        .and_then(|presence| Group::start(options, &variables, presence))
        .map_err(|error| Failure::io(format!("failed to start the command: {error}")))?;
    let Ending { exit, stop, survivor, missed } =
        supervise(guard, &mut group, options, hold_until, signals).await;
    group.finish().await;
    let cause = match stop {
        Some(Stop::Lost { key }) => lost_message(guard, &key).await,
        Some(Stop::MaxHold) => {
            format!("lock on `{}` reached its --max-hold limit", options.key.escape_debug())
        }
        Some(Stop::Stranded) => {
            "the command needs the terminal, but runs in the background, and no shell can move it \
                                 to the foreground; redirect its input, or run it in the foreground"
                .to_owned()
        }
        None | Some(Stop::Interrupted | Stop::Signalled) => {
            let exit = exit.ok_or_else(|| Failure::io("failed to get the command's exit status"))?;
            let is_interrupted = matches!(stop, Some(Stop::Interrupted));
            let is_by_interrupt = exit.signal() == Some(Signal::INT.as_raw());
            let exit = Exit { status: child::status(exit), is_by_interrupt, missed };
            return Ok(Finished { exit, is_interrupted });
        }
    };
    let status = exit.map(|exit| format!(" ({exit})")).unwrap_or_default();
    let outcome = survivor.map_or_else(|| format!("the command was terminated{status}"), str::to_owned);
    Err(Failure::new(LOST, format!("{cause}; {outcome}")))
}

async fn lost_message(guard: &LockGuard, key: &str) -> String {
    let reason = match timeout(Duration::ZERO, guard.lost()).await {
        Ok(reason) => reason,
        // The command was terminated shortly before the lease expired.
        Err(_) => LostReason::Expired,
    };
    let cause = guard.renewal_error().filter(|_| reason == LostReason::Expired);
    let cause = cause.map(|error| format!("; the last renewal failed: {error}")).unwrap_or_default();
    format!("lock on `{}` was lost: {reason}{cause}", key.escape_debug())
}

//! `distlock run`: runs a command while holding a lock.
//!
//! The command runs in a separate process group, while this process monitors the lease.
//!
//! - [`supervisor`] watches the command and terminates it, at the times that [`lease`] calculates.
//! - [`child`] manages the child process, and [`descendants`] finds the processes that it starts.
//! - [`signals`] receives the signals to forward.
//! - [`eviction`] warns about a server that may evict locks.
//! - [`terminal`] controls which process group is in the foreground.
//! - [`exec`] has the hidden subcommands that kill the command if this process dies.

use std::time::Duration;

use distlock_core::{LockError, LockGuard, LockManager, LockRequest, LostReason};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::{
    args::{DurationArg, RunOptions, Wait},
    failure::{Failure, LOST, print_stderr},
    holder_text::open_transactions,
    server::{Servers, warn_about_namespace},
};

mod child;
mod descendants;
mod eviction;
pub(crate) mod exec;
mod lease;
mod signals;
mod supervisor;
mod terminal;

use child::Group;
use signals::{SignalEvent, Signals};
use supervisor::{Ending, Stop, supervise};

/// How long to wait for the server, or for a killed command, before exiting anyway.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Acquires the lock, runs the command, and releases the lock.
pub(crate) async fn run(servers: &Servers, options: &RunOptions) -> Result<u8, Failure> {
    let mut signals = Signals::register()
        .map_err(|error| Failure::io(format!("failed to install signal handlers: {error}")))?;
    // The acquire opens the connection, so that `--wait` also covers a server outage.
    let manager = servers.build()?;
    servers.warn_if_in_memory();
    warn_about_namespace(&manager);
    eviction::print_warnings();
    let done_exit_code = options.done_exit_code.unwrap_or(options.conflict_exit_code);
    let exit = match acquire_or_signal(acquire(&manager, options), &mut signals).await {
        Ok(guard) => {
            let finished = run_locked(&guard, options, &mut signals).await;
            match (&options.once, &finished) {
                (None, _) => release(guard).await,
                (Some(_), Ok(Finished { status: 0, is_interrupted: false })) => {
                    record_completion(&manager, guard).await;
                }
                (Some(_), finished) => {
                    if matches!(finished, Ok(Finished { status: 0, .. })) {
                        print_stderr(
                            "the command was interrupted by a signal, so it is not recorded as completed",
                        );
                    }
                    // `release` would record the job as completed.
                    guard.finish().await;
                }
            }
            finished.map(|finished| finished.status)
        }
        Err(NotStarted::Signal(signal)) => Ok(128 + signal),
        Err(NotStarted::Lock(mut error @ LockError::Busy { .. })) => {
            identify_open_transactions(&manager, &mut error).await;
            skipped(error, options.conflict_exit_code)
        }
        Err(NotStarted::Lock(error @ LockError::AlreadyDone { .. })) => skipped(error, done_exit_code),
        Err(NotStarted::Lock(error @ LockError::InvalidDuration { .. })) => {
            Err(invalid_duration(error, options))
        }
        Err(NotStarted::Lock(error)) => Err(error.into()),
    };
    // Lets a cancelled waiter leave the wait queue.
    let _ = timeout(EXIT_TIMEOUT, manager.shutdown()).await;
    exit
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
    Signal(u8),
}

/// Acquires the lock, unless a terminating signal arrives first.
async fn acquire_or_signal(
    acquire: impl Future<Output = Result<LockGuard, LockError>>,
    signals: &mut Signals,
) -> Result<LockGuard, NotStarted> {
    tokio::select! {
        guard = acquire => guard.map_err(NotStarted::Lock),
        signal = terminating_signal(signals) => Err(NotStarted::Signal(signal)),
    }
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

async fn acquire(manager: &LockManager, options: &RunOptions) -> Result<LockGuard, LockError> {
    let guard = request(manager, options).acquire().await?;
    // A handed-over lease may have only half of its TTL left. Renew it, because the kill deadline is derived
    // from the remaining time.
    guard.renew().await?;
    Ok(guard)
}

fn request(manager: &LockManager, options: &RunOptions) -> LockRequest {
    let mut request = if options.and.is_empty() {
        manager.lock(&options.key).permits(options.permits.into())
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

/// Waits for a terminating signal before the command has started, and returns the signal number.
async fn terminating_signal(signals: &mut Signals) -> u8 {
    loop {
        match signals.next().await {
            SignalEvent::Forward(Signal::TSTP) => Group::suspend_self(),
            SignalEvent::Forward(signal) => return u8::try_from(signal.as_raw()).unwrap_or_default(),
            SignalEvent::Child => descendants::reap_orphans(&[]),
            SignalEvent::Continued => {}
        }
    }
}

/// A command that kept its lock until it exited.
struct Finished {
    status: u8,
    /// Whether the command was told to stop. A shell script with a trap may then exit with 0 halfway through.
    is_interrupted: bool,
}

/// Runs the command under the lock.
async fn run_locked(
    guard: &LockGuard,
    options: &RunOptions,
    signals: &mut Signals,
) -> Result<Finished, Failure> {
    let fence = guard.fencing_token_of(&options.key).map(|fence| fence.value().to_string());
    let permit = (options.permits > 1).then(|| guard.permit().to_string());
    let variables =
        [("DISTLOCK_KEY", Some(options.key.clone())), ("DISTLOCK_FENCE", fence), ("DISTLOCK_PERMIT", permit)];
    let mut group = Group::start(&options.command, &variables)
        .map_err(|error| Failure::io(format!("failed to start the command: {error}")))?;
    let Ending { exit, stop, survivor } = supervise(guard, &mut group, options, signals).await;
    group.finish().await;
    let cause = match stop {
        Some(Stop::Lost { key }) => lost_message(guard, &key).await,
        Some(Stop::MaxHold) => {
            format!("lock on `{}` reached its --max-hold limit", options.key.escape_debug())
        }
        None | Some(Stop::Interrupted | Stop::Signalled) => {
            let exit = exit.ok_or_else(|| Failure::io("failed to get the command's exit status"))?;
            let is_interrupted = matches!(stop, Some(Stop::Interrupted));
            return Ok(Finished { status: child::status(exit), is_interrupted });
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

//! `distlock run`: a command under a lock.
//!
//! The command runs in a process group of its own, and this process watches its lease.
//!
//! - [`lease`] says when the command has to be stopped.
//! - [`child`] is the command, and [`signals`] are those to forward.
//! - [`terminal`] says which process group may read from the terminal.
//! - [`exec`] has the hidden subcommands by which the command ends together with this process.

use std::{pin::pin, process::ExitStatus, time::Duration};

use distlock_core::{LockError, LockGuard, LockManager, LockRequest, LostReason};
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    args::{RunOptions, Wait, Written},
    failure::{Failure, LOST, say},
    server::Servers,
};

mod child;
pub(crate) mod exec;
mod lease;
mod signals;
mod terminal;

use child::Group;
use lease::{Deadline, Step};
use signals::{Signals, Told};

/// How long the end of this process waits for the server, and for a killed command.
const PATIENCE: Duration = Duration::from_secs(3);

/// Acquires the lock, runs the command, and releases the lock.
pub(crate) async fn run(servers: &Servers, options: &RunOptions) -> Result<u8, Failure> {
    let mut signals =
        Signals::receive().map_err(|error| Failure::io(format!("signals cannot be received: {error}")))?;
    // Connected by the acquire, which bears a server that is away if it waits.
    let manager = servers.make()?;
    servers.warn_of_memory();
    let ended = match until_signal(acquire(&manager, options), &mut signals).await {
        Ok(guard) => {
            let ended = under(&guard, options, &mut signals).await;
            match options.once {
                Some(_) if matches!(ended, Ok(0)) => note_done(guard).await,
                // Its release would note the work as done.
                Some(_) => guard.finish().await,
                None => release(guard).await,
            }
            ended
        }
        Err(Refusal::Signal(signal)) => Ok(128 + signal),
        Err(Refusal::Lock(LockError::Busy { .. } | LockError::AlreadyDone { .. }))
            if options.conflict_exit_code == 0 =>
        {
            Ok(0)
        }
        Err(Refusal::Lock(error @ (LockError::Busy { .. } | LockError::AlreadyDone { .. }))) => {
            Err(Failure { status: options.conflict_exit_code, ..error.into() })
        }
        Err(Refusal::Lock(error @ LockError::InvalidDuration { .. })) => Err(as_written(error, options)),
        Err(Refusal::Lock(error)) => Err(error.into()),
    };
    // A wait that was given up leaves its queue.
    let _ = timeout(PATIENCE, manager.shutdown()).await;
    ended
}

/// Why the command does not run.
enum Refusal {
    Lock(LockError),
    Signal(u8),
}

/// Acquires, unless a signal ends this process before.
async fn until_signal(
    acquire: impl Future<Output = Result<LockGuard, LockError>>,
    signals: &mut Signals,
) -> Result<LockGuard, Refusal> {
    tokio::select! {
        guard = acquire => guard.map_err(Refusal::Lock),
        signal = to_end(signals) => Err(Refusal::Signal(signal)),
    }
}

/// Releases the lock. What goes wrong does not replace the command's status.
async fn release(guard: LockGuard) {
    match timeout(PATIENCE, guard.release()).await {
        Ok(Ok(()) | Err(LockError::Lost { .. })) => {}
        Ok(Err(error)) => say(&format!("{error}; the key is free when the ttl is over")),
        Err(_) => say("the release was not confirmed; the key is free when the ttl is over"),
    }
}

/// Releases the lock, and notes that the work is done, for which the lease goes on until its end.
async fn note_done(guard: LockGuard) {
    if let Err(error) = guard.release().await {
        say(&format!("{error}; the command was done, which may not be noted: it may be run again"));
    }
}

async fn acquire(manager: &LockManager, options: &RunOptions) -> Result<LockGuard, LockError> {
    let guard = request(manager, options).acquire().await?;
    // A lease that was handed over may have only half of its ttl left, and the command is stopped by what is left.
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
    if options.fenced {
        request = request.fenced();
    }
    match options.wait {
        Some(Wait::UpTo(wait)) => request.wait(wait),
        Some(Wait::Forever) => request.wait_forever(),
        None => request,
    }
}

/// The failure for a duration that is refused, with the durations as the user has written them.
fn as_written(error: LockError, options: &RunOptions) -> Failure {
    let mut failure = Failure::from(error);
    for Written { duration, text } in [&options.ttl, &options.at_least, &options.once].into_iter().flatten() {
        failure.message = failure.message.replace(&format!(" {duration:?}"), &format!(" {text}"));
    }
    failure
}

/// Waits for a signal that ends this process, which has no command yet.
async fn to_end(signals: &mut Signals) -> u8 {
    loop {
        match signals.next().await {
            Told::Forward(Signal::TSTP) => Group::stop_with(),
            Told::Forward(signal) => return u8::try_from(signal.as_raw()).unwrap_or_default(),
            Told::Child => child::reap_orphans(&[]),
            Told::Continued => {}
        }
    }
}

/// Runs the command under the lock.
async fn under(guard: &LockGuard, options: &RunOptions, signals: &mut Signals) -> Result<u8, Failure> {
    let fence = guard.fencing_token_of(&options.key).map(|fence| fence.value().to_string());
    let permit = (options.permits > 1).then(|| guard.permit().to_string());
    let variables =
        [("DISTLOCK_KEY", Some(options.key.clone())), ("DISTLOCK_FENCE", fence), ("DISTLOCK_PERMIT", permit)];
    let mut deadline = Deadline::new(guard.remaining(), options.grace, Instant::now());
    let mut group = Group::start(&options.command, &variables)
        .map_err(|error| Failure::io(format!("the command cannot be started: {error}")))?;
    let ended = watch(guard, &mut group, &mut deadline, signals).await;
    let is_lost = deadline.is_over() || !guard.is_held();
    if is_lost {
        // What the command has started must not go on without the lock.
        group.signal(Signal::KILL);
    }
    let goes_on = is_lost && group.goes_on().await;
    group.finish().await;
    if is_lost {
        let reason = match timeout(Duration::ZERO, guard.lost()).await {
            Ok(reason) => reason,
            // It was stopped before the end of the lease.
            Err(_) => LostReason::Expired,
        };
        let cause = guard.renewal_error().filter(|_| reason == LostReason::Expired);
        let cause = cause.map(|error| format!("; the last renewal failed: {error}")).unwrap_or_default();
        let key = options.key.escape_debug();
        let outcome = if goes_on {
            "a process of the command goes on, because it belongs to another user and cannot be stopped; in place of \
             `sudo` in the command, write `sudo distlock run ..`"
                .to_owned()
        } else {
            let status = ended.map(|ended| format!(" ({ended})")).unwrap_or_default();
            format!("the command was stopped{status}")
        };
        return Err(Failure::new(LOST, format!("lock on `{key}` was lost: {reason}{cause}; {outcome}")));
    }
    match ended {
        Some(ended) => Ok(child::status(ended)),
        None => Err(Failure::io("the command's end cannot be observed")),
    }
}

/// Waits for the command to end, stops it when the lease is lost or about to end, and forwards signals.
/// `None` if the command does not end although it was killed.
async fn watch(
    guard: &LockGuard,
    group: &mut Group,
    deadline: &mut Deadline,
    signals: &mut Signals,
) -> Option<ExitStatus> {
    let mut killed: Option<Instant> = None;
    let mut lost = pin!(guard.lost());
    let mut is_lost = false;
    loop {
        let now = Instant::now();
        match deadline.step(guard.remaining(), now) {
            Step::GoOn => {}
            Step::Terminate => group.terminate(),
            Step::Kill => {
                group.signal(Signal::KILL);
                killed = Some(now);
            }
        }
        if killed.is_some_and(|killed| killed + PATIENCE < now) {
            return None;
        }
        let next = deadline.next(now).max(now + Duration::from_millis(1));
        tokio::select! {
            biased;
            // First: a lease that ended while this process was stopped.
            _ = &mut lost, if !is_lost => is_lost = true,
            ended = group.ended() => return ended.ok(),
            told = signals.next() => follow(told, guard, group),
            () = sleep_until(next) => {}
        }
    }
}

/// Does what a signal asks for, unless the lease is over: the command is ended first.
fn follow(told: Told, guard: &LockGuard, group: &Group) {
    match told {
        Told::Forward(Signal::TSTP) => {
            group.signal(Signal::TSTP);
            Group::stop_with();
        }
        Told::Forward(signal) => group.signal(signal),
        Told::Continued if guard.is_held() => group.signal(Signal::CONT),
        Told::Continued => {}
        Told::Child => {
            group.follow_stop();
            group.reap_orphans();
        }
    }
}

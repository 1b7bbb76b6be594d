//! The tasks of a program: its calls and its shutdown.

use std::{future::pending, time::Duration};

use distlock_core::{
    LockError, LockGuard, LockManager, LockRequest, LostReason, Release, StoreErrorKind, TermEnd,
};

use super::{
    clock,
    history::{self, History, Phase, Stage},
    host, log,
    plan::{Call, FIRST_PROCESS, Form, Shutdown},
    scheduler,
};

const ONCE_WINDOW: Duration = Duration::from_secs(3600);
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Starts the call and cancels it at the planned events, and checks its result.
pub(super) async fn play(call: Call, manager: LockManager) {
    wait_for_event(call.starts_at_event).await;
    history::with(|history| history.on_started(&call));
    let cancellation = async {
        match call.cancelled_at_event {
            Some(event) => wait_for_event(event).await,
            None => pending().await,
        }
    };
    let result = tokio::select! {
        biased;
        result = Box::pin(make(&call, &manager)) => Some(result),
        () = cancellation => None,
    };
    log::trace(|| format!("  call {} ends with {result:?}", call.id));
    history::with(|history| {
        match result {
            None => history.count("cancellations"),
            Some(Err(error)) if !is_expected(&error, &call, history) => {
                log::violated(format!("call {} failed: {error}", call.id));
            }
            Some(_) => {}
        }
        history.on_returned(&call);
    });
}

/// Shuts the first process's manager down, and exits that process.
pub(super) async fn shut_down(shutdown: Shutdown, manager: LockManager) {
    wait_for_event(shutdown.at_event).await;
    log::trace(|| "  the shutdown starts".to_owned());
    if shutdown.drains {
        history::with(|history| history.phase = Phase::Draining);
        manager.drain(GRACE_PERIOD).await;
    } else {
        history::with(|history| history.phase = Phase::ShuttingDown);
        manager.shutdown().await;
    }
    log::trace(|| "  the first process exits".to_owned());
    history::with(History::on_exit);
    host::exit(&FIRST_PROCESS);
}

async fn wait_for_event(event: u64) {
    history::until(|history| history.round > 0 && history.events >= event).await;
}

fn is_expected(error: &LockError, call: &Call, history: &History) -> bool {
    match error {
        LockError::Busy { .. } => history.may_be_busy(call),
        LockError::AlreadyDone { .. } => history.may_have_record,
        LockError::Store { source, .. } if source.kind() == StoreErrorKind::ShutDown => {
            history.may_reject(call)
        }
        LockError::Lost { reason: LostReason::Shutdown, .. } => history.may_cancel(call),
        _ => false,
    }
}

fn request(call: &Call, manager: &LockManager) -> LockRequest {
    let mut request = match call.keys {
        [key] => manager.lock(*key),
        keys => manager.lock_all(keys.to_vec()),
    };
    request = match call.wait {
        Some(wait) => request.wait(wait),
        None => request.wait_forever(),
    };
    if call.permits > 1 {
        request = request.permits(call.permits);
    }
    if call.is_shared {
        request = request.shared();
    }
    if call.is_fenced {
        request = request.fenced();
    }
    if let Some(ms) = call.lock_delay_ms {
        request = request.lock_delay(Duration::from_millis(ms));
    }
    request.fair(call.is_fair)
}

async fn make(call: &Call, manager: &LockManager) -> Result<(), LockError> {
    let request = request(call, manager);
    match call.form {
        Form::Run => request.run(work(call, None)).await,
        Form::RunAndReleaseInBackground => request.release(Release::Background).run(work(call, None)).await,
        Form::AcquireAndRelease | Form::AcquireAndDrop => {
            let guard = request.acquire().await?;
            guard.run(work(call, Some(&guard))).await?;
            if call.form == Form::AcquireAndRelease { guard.release().await } else { Ok(()) }
        }
        Form::Once { succeeds } => run_once(call, request, succeeds).await,
        Form::Election { terms } => lead(call, request, terms).await,
    }
}

async fn run_once(call: &Call, request: LockRequest, succeeds: bool) -> Result<(), LockError> {
    let attempt = async {
        work(call, None).await;
        history::with(|history| history.may_have_record |= succeeds);
        if succeeds { Ok(()) } else { Err(()) }
    };
    if request.once(ONCE_WINDOW).run_once(attempt).await?.is_ok() {
        history::with(|history| history.on_completed(call));
    }
    Ok(())
}

async fn lead(call: &Call, request: LockRequest, terms: u64) -> Result<(), LockError> {
    let mut election = request.election();
    for _ in 0..terms {
        history::with(|history| history.set_stage(call, Stage::Acquiring));
        let term = election.campaign().await?;
        let end = term.run(async |guard| {
            work(call, Some(&*guard)).await;
            Ok(())
        });
        match end.await {
            TermEnd::Finished => history::with(|history| history.count("terms")),
            TermEnd::Lost(LostReason::Shutdown) if history::with(|history| history.may_cancel(call)) => {}
            end => log::violated(format!("the term of call {} ended with {end:?}", call.id)),
        }
    }
    Ok(())
}

/// Ends a call's hold in the history, also if its locked function is cancelled.
struct Hold<'a> {
    call: &'a Call,
    granted_ms: u64,
    is_finished: bool,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        history::with(|history| {
            if !self.is_finished {
                history.on_cancelled(self.call, self.granted_ms);
            }
            history.set_stage(self.call, Stage::Releasing);
        });
    }
}

/// The locked function.
async fn work(call: &Call, guard: Option<&LockGuard>) {
    let token = guard.and_then(LockGuard::fencing_token);
    history::with(|history| {
        history.on_granted(call);
        history.check_not_completed(call);
        if let Some(token) = token {
            history.on_fencing_token(call, token.value());
        }
    });
    let mut hold = Hold { call, granted_ms: clock::now_ms(), is_finished: false };
    scheduler::step();
    if call.lingers {
        let round = history::with(|history| history.round);
        history::with(|history| history.set_stage(call, Stage::Lingering));
        history::until(|history| history.round > round).await;
    }
    if call.tick_ms > 0 && history::with(History::take_tick) {
        clock::advance(call.tick_ms);
    }
    history::announce(|history| history.events += 1);
    scheduler::step();
    hold.is_finished = true;
}

//! tokio's paused clock. The runtime provides the timers, but none of the core's tasks run on it.

use std::{
    cell::{Cell, RefCell},
    task::Waker,
    time::Duration,
};

use tokio::runtime::{Builder, Runtime};

use super::{log, scheduler};

thread_local! {
    static RUNTIME: RefCell<Option<Runtime>> = const { RefCell::new(None) };
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
    static LISTENER: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// Calls `run` in the context of a new runtime, whose clock starts at zero.
pub(super) fn with_paused_clock(run: impl FnOnce()) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    let handle = runtime.handle().clone();
    RUNTIME.set(Some(runtime));
    NOW_MS.set(0);
    let context = handle.enter();
    run();
    drop(context);
    LISTENER.take();
    RUNTIME.take();
}

pub(super) fn now_ms() -> u64 {
    NOW_MS.get()
}

/// Wakes `waker` when the clock next moves, instead of the previous one.
pub(super) fn wake_on_advance(waker: &Waker) {
    LISTENER.set(Some(waker.clone()));
}

/// Moves the clock, and fires the timers that are due.
pub(super) fn advance(ms: u64) {
    NOW_MS.set(now_ms() + ms);
    // tokio does not allow a second `block_on` on this real thread meanwhile.
    let was_preemptive = scheduler::set_preemptive(false);
    RUNTIME.with_borrow(|runtime| {
        runtime.as_ref().expect("a schedule is running").block_on(async {
            tokio::time::advance(Duration::from_millis(ms)).await;
            tokio::task::yield_now().await;
        });
    });
    scheduler::set_preemptive(was_preemptive);
    if ms > 0 {
        log::trace(|| format!("the clock is at {} ms", now_ms()));
        LISTENER.take().into_iter().for_each(Waker::wake);
    }
}

/// Runs the other threads until all of them are waiting, without moving the clock. Only for the driver.
pub(super) fn settle() {
    scheduler::run_others();
    loop {
        advance(0);
        if !scheduler::run_others() {
            return;
        }
    }
}

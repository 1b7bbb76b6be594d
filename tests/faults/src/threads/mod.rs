//! Small programs on the real core, with thread switches at each mutex and atomic.
//!
//! shuttle runs each task as a simulated thread, so a task can be paused in the middle of a poll, as on a multi-thread
//! runtime. Nothing fails, and no locked function waits for a timer. The clock therefore only has to move far if the
//! library sleeps although it could continue, which is a lost wake-up.
//!
//! From the bottom up:
//! - `log` collects the trace, the violations and the panics.
//! - `scheduler` decides which thread runs, and `clock` is tokio's paused clock.
//! - `network` connects clients to the model of a Redis server, and `host` is the core's view of all that.
//! - [`plan`] generates a program, and `history` tracks and checks its calls.
//! - `calls` makes the calls, and `driver` runs a program from start to end.
//!
//! A schedule runs on one real thread, so each module keeps its state in a thread-local.

use std::rc::Rc;

use distlock_core::simulation::{live_in, set_threads};

use crate::schedules::Report;

mod calls;
mod clock;
mod driver;
mod history;
mod host;
mod log;
mod network;
pub mod plan;
mod scheduler;

use plan::{Plan, StoreKind};

/// Runs the program with this number. `seed` determines the thread switches and all other randomness.
#[must_use]
pub fn schedule(store: StoreKind, program: u64, seed: u64, is_traced: bool) -> Report {
    let plan = Plan::draw(program);
    log::reset(format!("program {program}, seed {seed}"), is_traced);
    network::reset(seed);
    history::reset(plan.ttl);
    clock::with_paused_clock(|| {
        live_in(Rc::new(host::Host::new(seed)), || {
            set_threads(Some(&scheduler::Hooks));
            scheduler::run(seed, move || driver::run(store, &plan));
            set_threads(None);
        });
    });
    let (lines, violations) = log::finish();
    let mut counts = history::counts();
    counts.push(("thread switches within a poll", scheduler::preemptions()));
    Report { violations, lines, counts, ..Report::default() }
}

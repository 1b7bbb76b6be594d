//! `spawn_cron`. `processes` runs the `nightly_job` example on real servers, and most other modules use the paused clock.

#[path = "../../apps/recipes/instance.rs"]
#[expect(dead_code, reason = "the recipes' tests use the rest")]
mod instance;
mod measurements;
mod processes;
mod record;
#[path = "../../locking/events/recorder.rs"]
#[expect(dead_code, reason = "the tests of the other events use the rest")]
mod recorder;
mod reports;
mod runs;
mod schedules;
mod service;
mod simulation;
mod startup;
mod status;
mod stores;
mod tzdata;

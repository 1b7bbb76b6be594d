//! End-to-end tests of the CLI, with real processes and real servers.

mod cases;
mod conflicts;
mod connecting;
mod doctor;
mod file;
mod holders;
mod jobs;
mod keys;
#[cfg(target_os = "linux")]
mod many_keys;
mod open_transactions;
mod passwords;
mod patterns;
mod postgres;
mod postgres_schema;
mod process;
mod readers;
mod records;
#[cfg(target_os = "linux")]
mod run_caller;
#[cfg(target_os = "linux")]
mod run_comparison;
#[cfg(target_os = "linux")]
mod run_crontab;
#[cfg(target_os = "linux")]
mod run_descendants;
mod run_endings;
mod run_failover;
#[cfg(target_os = "linux")]
mod run_file;
#[cfg(target_os = "linux")]
mod run_group;
#[cfg(target_os = "linux")]
mod run_job_control;
#[cfg(target_os = "linux")]
mod run_kills;
mod run_loss;
#[cfg(target_os = "linux")]
mod run_nemesis;
mod run_shell;
#[cfg(target_os = "linux")]
mod run_shortage;
#[cfg(target_os = "linux")]
mod run_shutdown;
mod run_signals;
mod run_slow_link;
#[cfg(target_os = "linux")]
mod run_stopped;
#[cfg(target_os = "linux")]
mod run_suspend;
mod run_terminal;
mod run_waiting;
#[cfg(target_os = "linux")]
mod scene;
mod scheduled_jobs;
mod semaphores;
#[cfg(target_os = "linux")]
mod slow_dns;
mod terminal;
mod top;
mod topologies;
mod ui;
mod usage;

use std::time::Duration;

/// A generous timeout for anything that should happen immediately.
const SOON: Duration = Duration::from_secs(20);

/// The timeout for a scan of thousands of keys. That takes seconds of CPU time, which other tests compete for, so this
/// only detects a hang.
const BULK: Duration = Duration::from_secs(300);

//! Writes the command's output to disk before a completion record is stored on `file://`.
//!
//! The store syncs its records. After a power failure, a record could otherwise say that a job was completed, while
//! the job's files were lost with the page cache. The command can have written anywhere, so all file systems are
//! synced.

use std::{future::pending, process::Stdio};

use tokio::{
    process::Command,
    time::{Instant, sleep_until},
};

use super::events::{Event, Events};
use crate::run::{common::helper, sync};

/// Syncs all file systems, unless this process is told to stop or `hold_until` passes first.
///
/// # Errors
/// Returns the reason why the command's output may not be on disk.
pub(super) async fn sync_output(events: &mut Events, hold_until: Option<Instant>) -> Result<(), String> {
    let failed = |error| format!("failed to sync the command's output to disk: {error}");
    // A sync cannot be interrupted. In a thread, it would keep this process from exiting.
    let mut command = Command::from(helper::command(sync::SUBCOMMAND).map_err(failed)?);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut process = helper::with_signals_blocked(|| command.spawn()).map_err(failed)?;
    let max_hold = async || match hold_until {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    };
    let reason = loop {
        tokio::select! {
            biased;
            exit = process.wait() => match exit.map_err(failed)? {
                exit if exit.success() => return Ok(()),
                _ => break "the sync process was killed",
            },
            event = events.next() => match event {
                Event::Signal(received) if received.means_stop() => break "a signal arrived",
                Event::WrapperDied => break "distlock was killed",
                // There is no command left to reload.
                Event::Signal(_) | Event::ChildExited | Event::Flushed => {}
            },
            () = max_hold() => break "--max-hold elapsed",
        }
    };
    Err(format!("{reason} before the command's output was synced to disk"))
}

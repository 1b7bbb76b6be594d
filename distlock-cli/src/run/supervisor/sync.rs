//! Writes the command's output to disk before a completion record is stored on `file://`.
//!
//! The store syncs its records. After a power failure, a record could otherwise say that a job was completed, while
//! the job's files were lost with the page cache. The command can have written anywhere, so all file systems are
//! synced.

use std::{
    future::pending,
    io,
    pin::pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use distlock_core::__private::is_shortage;
use tokio::{
    process::Command,
    time::{Instant, sleep, sleep_until},
};

use super::events::{Event, Events};
use crate::run::{common::helper, sync};

/// How long a shortage of processes or descriptors may delay the sync. Giving up makes the job run again.
const START_RETRY_WINDOW: Duration = Duration::from_secs(30);
const START_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Syncs all file systems, unless this process is told to stop or `hold_until` passes first.
///
/// # Errors
/// Returns the reason why the command's output may not be on disk.
pub(super) async fn sync_output(events: &mut Events, hold_until: Option<Instant>) -> Result<(), String> {
    let failed = |error| format!("failed to sync the command's output to disk: {error}");
    let mut sync = pin!(run_sync_process());
    let max_hold = async || match hold_until {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    };
    let reason = loop {
        tokio::select! {
            biased;
            exit = &mut sync => match exit.map_err(failed)? {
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

/// A sync cannot be interrupted. In a thread, it would keep this process from exiting.
async fn run_sync_process() -> io::Result<ExitStatus> {
    let mut command = Command::from(helper::command(sync::SUBCOMMAND)?);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let deadline = Instant::now() + START_RETRY_WINDOW;
    loop {
        match helper::with_signals_blocked(|| command.spawn()) {
            Err(error) if is_shortage(&error) && Instant::now() < deadline => sleep(START_RETRY_DELAY).await,
            spawned => return spawned?.wait().await,
        }
    }
}

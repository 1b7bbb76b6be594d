//! `distlock forget`: deletes a completion record.

use distlock_core::{LockError, LockManager};
use serde_json::json;

use crate::{
    args::ForgetOptions,
    failure::Failure,
    jobs::records::{FinishedRuns, job_with_progress_at},
    key_text::shown_key,
    output,
    server::Servers,
};

/// The exit status if the key has no completion record.
const NO_RECORD: u8 = 1;

/// Deletes the key's completion record, and leaves its holder alone.
pub(crate) async fn run(servers: &Servers, options: &ForgetOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let removal = describe_removal(&manager, &options.key).await;
    let is_removed = manager.forget(&options.key).await?;
    let key = shown_key(&options.key);
    let outcome = if is_removed {
        // A damaged record cannot be described, but must still be removed.
        removal.unwrap_or_else(|_| format!("removed the completion record of `{key}`"))
    } else {
        format!("`{key}` has no completion record")
    };
    let text = if options.json { format!("{:#}", json!({ "removed": is_removed })) } else { outcome.clone() };
    // On its own, the write error would not show whether the record still exists.
    output::print(&format!("{text}\n"))
        .map_err(|failure| Failure::new(failure.status, format!("{} ({outcome})", failure.message)))?;
    if !is_removed && !options.json {
        servers.explain_not_found(&manager.key(&options.key)?);
    }
    Ok(if is_removed { 0 } else { NO_RECORD })
}

/// Returns the message for after the removal of the key's record, which must still exist.
async fn describe_removal(manager: &LockManager, key: &str) -> Result<String, LockError> {
    if let Some(job) = job_with_progress_at(manager, key).await? {
        return Ok(format!(
            "erased the progress of the scheduled job `{}`; unless a running instance stores it again, the job will \
             not catch up on a missed or failed run",
            shown_key(job)
        ));
    }
    let runs = FinishedRuns::read(manager, [key]).await?;
    let effect = runs
        .describe_removal(key)
        .map_or_else(|| "it can run again".to_owned(), |effect| format!("this {effect}"));
    Ok(format!("removed the completion record of `{}`; {effect}", shown_key(key)))
}

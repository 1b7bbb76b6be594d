//! `distlock forget`: deletes a completion record.

use serde_json::json;

use crate::{args::ForgetOptions, failure::Failure, key_text::shown_key, output, server::Servers};

/// The exit status if the key has no completion record.
const NO_RECORD: u8 = 1;

/// Deletes the key's completion record, and leaves its holder alone.
pub(crate) async fn run(servers: &Servers, options: &ForgetOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let is_removed = manager.forget(&options.key).await?;
    let key = shown_key(&options.key);
    let outcome = if is_removed {
        format!("removed the completion record of `{key}`; it can run again")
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

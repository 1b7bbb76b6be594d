//! Standard output.

use std::io::{self, Write};

use crate::failure::Failure;

/// Writes to standard output and flushes it.
///
/// # Errors
/// Fails if the write fails, for example because of a broken pipe.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written =
        ensure_open().and_then(|()| stdout.write_all(text.as_bytes())).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::io(format!("failed to write to standard output: {error}")))
}

/// Fails if this process was started with a closed standard output.
#[cfg_attr(not(unix), expect(clippy::unnecessary_wraps, reason = "only Unix can tell"))]
fn ensure_open() -> io::Result<()> {
    #[cfg(unix)]
    if crate::closed_streams::was_output_closed() {
        return Err(io::Error::other("the stream is closed"));
    }
    Ok(())
}

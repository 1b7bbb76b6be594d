//! Standard output, and hints for a person who reads it.

use std::io::{self, IsTerminal, Write};

use crate::{
    failure::{Failure, print_stderr},
    key_text::shown_key,
};

/// Writes to standard output and flushes it.
///
/// # Errors
/// Fails if the write fails, for example because of a broken pipe.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::io(format!("failed to write to standard output: {error}")))
}

/// Prints a hint on standard error if standard output is a terminal. A script gets none, because cron emails any output.
pub(crate) fn hint(text: &str) {
    if io::stdout().is_terminal() {
        print_stderr(text);
    }
}

/// Returns the end of a message that nothing was found, such as `` with the prefix `order:` ``.
pub(crate) fn with_prefix(prefix: &str) -> String {
    if prefix.is_empty() { String::new() } else { format!(" with the prefix `{}`", shown_key(prefix)) }
}

/// Explains why nothing was found for a key or a prefix, if it looks like a pattern.
pub(crate) fn hint_if_pattern(argument: &str) {
    if argument.contains('*') {
        hint(&format!(
            "`{}` is not a pattern, so `*` only matches itself; to list the keys that start with a prefix, use \
             `distlock ls PREFIX`",
            shown_key(argument)
        ));
    }
}

//! Recognises the operating system's transient errors.

use std::io::{self, ErrorKind};

/// Returns whether the process or the system is out of descriptors, threads or memory.
///
/// Such an error says nothing about the file or the feature that was requested. It must be returned or retried, and
/// never be taken for "not available here".
pub fn is_shortage(error: &io::Error) -> bool {
    is_out_of_descriptors(error) || matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::OutOfMemory)
}

/// Windows has no limit that a program is likely to reach.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    // Every Unix has these numbers.
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    cfg!(unix) && matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Like [`Result::ok`], for something that a system may lack, but keeps the error of a [shortage](is_shortage).
///
/// # Errors
/// Returns the error of `result` if it is a shortage.
pub fn if_available<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_shortage(&error) => Err(error),
        result => Ok(result.ok()),
    }
}

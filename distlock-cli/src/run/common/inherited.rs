//! Reads what this process has inherited from its parent: ignored signals, and descriptors.
#![allow(unsafe_code, reason = "neither has a safe interface")]

use std::{
    ffi::OsStr,
    mem,
    os::fd::{FromRawFd, OwnedFd, RawFd},
    ptr,
};

use nix::libc;
use rustix::process::Signal;

/// Returns `true` if the signal is ignored, for example under `nohup`.
pub(crate) fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeroes are a valid `sigaction`. Without a new action, the call only writes to `current`.
    unsafe {
        let mut current: libc::sigaction = mem::zeroed();
        libc::sigaction(signal.as_raw(), ptr::null(), &raw mut current) == 0
            && current.sa_sigaction == libc::SIG_IGN
    }
}

/// Takes ownership of the descriptor whose number is in an argument, and keeps child processes from inheriting it.
/// Returns `None` if this process has inherited no such descriptor.
pub(crate) fn descriptor(argument: &OsStr) -> Option<OwnedFd> {
    let number: RawFd = argument.to_str()?.parse().ok().filter(|number| *number > libc::STDERR_FILENO)?;
    // SAFETY: the descriptor is open, because its flags can be read. It has no other owner, because every descriptor
    // that this process has opened or adopted is close-on-exec.
    unsafe {
        let is_inherited = libc::fcntl(number, libc::F_GETFD) == 0;
        (is_inherited && libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) == 0)
            .then(|| OwnedFd::from_raw_fd(number))
    }
}

//! Spawns helper processes, which are this program with a hidden subcommand.

use std::{
    env, io,
    os::{
        fd::{AsFd, OwnedFd, RawFd},
        unix::process::CommandExt,
    },
    path::Path,
    process,
};

use distlock_core::__private::if_available;
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::{
    io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{Pid, Signal},
};

use crate::failure::Failure;

/// On Linux, this is the running binary, even if the file on disk has been replaced.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Shell scripts use the descriptors below this one for their own redirections, as in `exec 9>file`.
const FIRST_INHERITED: RawFd = 10;
/// The supervisor's hidden subcommand. Do not rename it: users find the process by this name, and outside Linux, other
/// versions of this program use it to start a replaced binary and to recognise a nested run.
pub(crate) const SUPERVISOR: &str = "__holder";

/// Builds a command that runs a hidden subcommand.
pub(crate) fn command(subcommand: &str) -> io::Result<process::Command> {
    let program = if cfg!(target_os = "linux") {
        if if_available(Path::new(OWN_PROGRAM).symlink_metadata())?.is_none() {
            return Err(io::Error::other(format!(
                "`{OWN_PROGRAM}` does not exist; `distlock run` needs `/proc`, so mount it with `mount -t proc proc /proc`"
            )));
        }
        OWN_PROGRAM.into()
    } else {
        env::current_exe()?
    };
    let mut command = process::Command::new(program);
    command.arg0("distlock").arg(subcommand);
    Ok(command)
}

/// Calls a function with all signals blocked. A helper that it spawns inherits that mask, so Ctrl-C cannot kill the helper.
pub(crate) fn with_signals_blocked<T>(function: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let result = function();
    before.thread_set_mask()?;
    result
}

/// Returns a copy of a descriptor, which every process inherits that is spawned while the copy is open.
pub(crate) fn inheritable(descriptor: impl AsFd) -> io::Result<OwnedFd> {
    let copy = fcntl_dupfd_cloexec(descriptor, FIRST_INHERITED)?;
    fcntl_setfd(&copy, FdFlags::empty())?;
    Ok(copy)
}

/// Tells the kernel to send this process a signal when the thread that spawned it exits. Only Linux can.
pub(crate) fn signal_on_parent_death(signal: Signal) {
    // On failure, the other processes of the run still react to the death.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::process::set_parent_process_death_signal(Some(signal));
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = signal;
}

/// The error for a hidden subcommand that was started by hand.
pub(crate) fn misused(subcommand: &str) -> Failure {
    Failure::io(format!("`{subcommand}` is internal to `distlock run`"))
}

pub(crate) fn parse_id(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|id| *id > 0)?)
}

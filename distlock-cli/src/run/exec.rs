//! `distlock __exec PARENT PIPE FOREGROUND COMMAND..`: prepares the command's process, and executes the user's program in it.

use std::{
    ffi::OsString,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::process::CommandExt,
    },
    process::{self, ExitCode},
};

use nix::sys::signal::{SigSet, Signal::SIGPIPE};
use rustix::process::{Pid, getpid, getppid};

use super::{guard, helper, processes::parse_id, terminal};
use crate::{
    closed_streams,
    failure::{LOST, print_stderr},
};

/// The hidden subcommand.
pub(super) const SUBCOMMAND: &str = "__exec";

/// Builds the process that executes the user's command. `pipe` leads to the guard.
pub(super) fn command(
    args: &[OsString],
    pipe: &OwnedFd,
    in_foreground: bool,
) -> io::Result<process::Command> {
    let mut command = helper::command(SUBCOMMAND)?;
    command.args([getpid().as_raw_pid(), pipe.as_raw_fd()].map(|number| number.to_string()));
    command.arg(in_foreground.to_string()).args(args);
    Ok(command)
}

/// Replaces this process with the command. Only returns if that fails.
pub(super) fn main(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let parent = args.next().and_then(|word| parse_id(word.to_str()?));
    let pipe = args.next().and_then(|word| word.to_str()?.parse().ok());
    let in_foreground = args.next().is_some_and(|word| word == "true");
    let (Some(parent), Some(pipe), Some(program)) = (parent, pipe, args.next()) else {
        print_stderr("`__exec` is internal to `distlock run`");
        return ExitCode::from(LOST);
    };
    if !die_with(parent) {
        return ExitCode::from(LOST);
    }
    if let Err(error) = guard::register(pipe) {
        print_stderr(&format!(
            "failed to reach the helper process: {error}; if distlock is killed, the command's children will keep running"
        ));
    }
    if in_foreground {
        terminal::request();
    }
    terminal::allow_requests(parent);
    closed_streams::close_on_exec();
    let error = process::Command::new(&program).args(args).exec();
    // `exec` has reset SIGPIPE to its default action. Block it, so that printing to a broken pipe cannot
    // replace the exit status.
    let _ = SigSet::from(SIGPIPE).thread_block();
    print_stderr(&format!("failed to run `{}`: {error}", program.to_string_lossy().escape_debug()));
    // The same codes that shells use.
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

/// Ties this process's life to its parent's, where the system can. Returns `false` if the parent has already died.
pub(super) fn die_with(parent: Pid) -> bool {
    kill_on_parent_death();
    getppid() == Some(parent)
}

/// Tells the kernel to kill this process when the thread that spawned it exits.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn kill_on_parent_death() {
    use rustix::process::{Signal, set_parent_process_death_signal};

    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        print_stderr(&format!(
            "failed to set the parent-death signal: {error}; the command may keep running if distlock is killed"
        ));
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn kill_on_parent_death() {}

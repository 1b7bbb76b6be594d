//! Spawns helper processes, which are this program with a hidden subcommand.

use std::{env, io, os::unix::process::CommandExt, path::Path, process};

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::process::Pid;
use tokio::process::{Child, Command};

/// On Linux, this is the running binary, even if the file on disk has been replaced.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Builds a command that runs a hidden subcommand.
pub(super) fn command(subcommand: &str) -> io::Result<process::Command> {
    let program = if cfg!(target_os = "linux") {
        if Path::new(OWN_PROGRAM).symlink_metadata().is_err() {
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

/// Spawns a helper in `group` or in a new process group, with all signals blocked. A new process starts out in this
/// process's group, where Ctrl-C would otherwise kill it.
pub(super) fn spawn_in(group: Option<Pid>, command: &mut Command) -> io::Result<Child> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let started = command.process_group(Pid::as_raw(group)).spawn();
    before.thread_set_mask()?;
    started
}

/// Returns a child's process ID, unless the child has been reaped.
pub(super) fn id_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

//! The guard: a helper process that kills the command's process group if `distlock run` dies.
//!
//! The guard starts before the command, and reads a pipe until EOF. The command's process writes its ID to the
//! pipe, and closes its end before it executes the user's program. `distlock run` keeps its end open. So the user's
//! program never runs unguarded, whenever `distlock run` dies.
//!
//! On `file://`, the guard inherits the descriptors that keep the lock from being taken over. It therefore only
//! exits when the killed processes are gone, because they may have closed their own copies.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::{OwnedFd, RawFd},
    process::{ExitCode, Stdio},
    thread,
    time::Duration,
};

use rustix::{
    io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{Pid, Signal, getpid, kill_process_group, test_kill_process_group},
};
use tokio::process::{Child, Command};

use super::{helper, processes};

/// The hidden subcommand.
pub(super) const SUBCOMMAND: &str = "__guard";

/// Shell scripts use the descriptors below this one for their own redirections, as in `exec 9>file`.
const FIRST_INHERITED: RawFd = 10;
/// The longest pause between two checks for a process that survives SIGKILL.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A running guard. If this is dropped, the guard kills the command's process group.
pub(super) struct Guard {
    process: Child,
    pipe: OwnedFd,
}

impl Guard {
    pub(super) fn start() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let mut command = Command::from(helper::command(SUBCOMMAND)?);
        // The guard must not inherit the output streams, because a reader may be waiting for EOF on them.
        command.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { process: helper::spawn_in(None, &mut command)?, pipe: writer.into() })
    }

    /// Returns a descriptor for the command's process to inherit, and to pass to [`register`].
    pub(super) fn pipe(&self) -> io::Result<OwnedFd> {
        inheritable(&self.pipe)
    }

    pub(super) fn id(&self) -> Option<Pid> {
        helper::id_of(&self.process)
    }

    /// Ends the guard, and leaves the command's process group alone.
    pub(super) async fn dismiss(mut self) {
        let _ = self.process.kill().await;
    }
}

/// Returns a copy of a descriptor, which every process inherits that is spawned while the copy is open.
pub(super) fn inheritable(descriptor: &OwnedFd) -> io::Result<OwnedFd> {
    let copy = fcntl_dupfd_cloexec(descriptor, FIRST_INHERITED)?;
    fcntl_setfd(&copy, FdFlags::empty())?;
    Ok(copy)
}

/// Makes the guard responsible for the process group that this process leads, and closes the inherited `pipe`.
pub(super) fn register(pipe: RawFd) -> io::Result<()> {
    // Only unsafe code could write to the descriptor itself.
    let descriptors = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };
    let mut reopened = File::options().write(true).open(format!("{descriptors}/{pipe}"))?;
    reopened.write_all(getpid().as_raw_pid().to_string().as_bytes())?;
    Ok(nix::unistd::close(pipe)?)
}

/// The guard's `main`. Blocks until `distlock run` has died, and then kills the group.
pub(super) fn main() -> ExitCode {
    let registered = io::read_to_string(io::stdin()).unwrap_or_default();
    if let Some(group) = processes::parse_id(&registered) {
        // Only once, because an unrelated group may get the same ID later.
        let _ = kill_process_group(group, Signal::KILL);
        let mut pause = Duration::from_millis(1);
        loop {
            thread::sleep(pause);
            if has_exited(group) {
                break;
            }
            pause = MAX_PAUSE.min(pause + pause / 2);
        }
    }
    ExitCode::SUCCESS
}

fn has_exited(group: Pid) -> bool {
    if test_kill_process_group(group) == Err(Errno::SRCH) {
        return true;
    }
    // A zombie stays in its group, and PID 1 of a container may never reap it.
    let members = processes::members_of(group);
    !members.is_empty() && members.iter().all(|member| member.is_zombie)
}

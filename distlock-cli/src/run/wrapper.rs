//! The wrapper: the process that the caller has started, and which represents the run in the caller's job.
//!
//! Job control stops and resumes it like any other program. It spawns the supervisor, relays signals to it, and ends as the
//! supervisor does. If the supervisor dies, the wrapper kills the command and its descendants.

use std::{
    env, io,
    os::{
        fd::AsRawFd,
        unix::{net::UnixStream, process::ExitStatusExt},
    },
    process::ExitStatus,
    time::Duration,
};

use nix::sys::signal::{SigSet, Signal::SIGCHLD};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait, waitpid};
use tokio::time::{Instant, sleep};

use super::{
    EXIT_TIMEOUT,
    common::{
        arguments,
        descendants::{Descendants, Subreaper},
        helper,
        link::{Link, Message, Started},
        signals::{self, Exit, Handlers},
    },
};
use crate::failure::{Failure, print_stderr};

/// The longest pause between two rounds of SIGKILL.
const MAX_KILL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the supervisor with this process's arguments, and returns its exit status. If SIGINT has ended the run, it ends this
/// process.
pub(crate) async fn run() -> Result<u8, Failure> {
    let failed = |error| Failure::io(format!("failed to start the command: {error}"));
    let mut subreaper = Subreaper::start().map_err(failed)?;
    let (status, link) = run_supervisor(subreaper.as_mut()).await.map_err(failed)?;
    let Some(Message::Started(started)) = link.last() else {
        return Ok(Exit::from(status).end_process());
    };
    kill_descendants(started, subreaper).await;
    // This lets the witness exit, which frees the key on `file://`.
    drop(link);
    let _ = waitpid(Some(started.witness), WaitOptions::empty());
    Err(Failure::io(format!("the process that held the lock has died ({status}); the command was killed")))
}

/// Spawns the supervisor, and relays signals until it has exited.
async fn run_supervisor(mut subreaper: Option<&mut Subreaper>) -> io::Result<(ExitStatus, Link)> {
    let mut handlers = Handlers::install(signals::has_terminal()?)?;
    let (mut child_exits, mut resumes) = (signals::stream(Signal::CHILD)?, signals::stream(Signal::CONT)?);
    let (supervisor, link) = spawn_supervisor()?;
    // The caller may have blocked this signal. The supervisor has already inherited that mask, for the command.
    SigSet::from(SIGCHLD).thread_unblock()?;
    loop {
        tokio::select! {
            received = handlers.next() => link.send(Message::Signal(received)),
            // SIGSTOP for the job can stop the supervisor just as it leaves the job, where `fg` does not reach it.
            _ = resumes.recv() => {
                let _ = kill_process(supervisor, Signal::CONT);
            }
            // As PID 1, this process is the parent of other orphans too.
            _ = child_exits.recv() => while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
                if child == supervisor {
                    return Ok((ExitStatus::from_raw(status.as_raw()), link));
                }
                if let Some(subreaper) = &mut subreaper {
                    subreaper.on_reaped(child);
                }
            },
        }
    }
}

fn spawn_supervisor() -> io::Result<(Pid, Link)> {
    let (socket, supervisor_end) = UnixStream::pair()?;
    let supervisor_end = helper::inheritable(supervisor_end)?;
    let mut command = helper::command(helper::SUPERVISOR)?;
    command.arg(supervisor_end.as_raw_fd().to_string());
    let supervisor = Pid::from_child(&command.spawn()?);
    drop(supervisor_end);
    // This only fails if the supervisor has died, which its exit status reports.
    let _ = arguments::send(&socket, env::args_os());
    Ok((supervisor, Link::new(socket.into())?))
}

/// Kills the command and its descendants, and waits until they are gone.
async fn kill_descendants(started: Started, subreaper: Option<Subreaper>) {
    let mut descendants = Descendants::of(started, subreaper);
    if let Descendants::Groups { .. } = descendants {
        // The command may have joined another group.
        let _ = kill_process(started.command, Signal::KILL);
    }
    let mut warn_at = Some(Instant::now() + EXIT_TIMEOUT);
    let mut pause = Duration::from_millis(1);
    while !descendants.is_empty() {
        // If they cannot be listed, the next round tries again.
        let _ = descendants.kill();
        sleep(pause).await;
        pause = MAX_KILL_INTERVAL.min(pause + pause / 8);
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            print_stderr(&format!(
                "the process that held the lock has died, but {}",
                descendants.survivor_message()
            ));
        }
    }
}

//! Reads the state of a process from Linux's `/proc`. Other systems report nothing.

use std::{fs, path::Path};

use rustix::process::{Pid, Signal, getpid};

/// The state of a process at one moment.
pub(super) struct Process {
    /// `None` if the parent is outside this PID namespace.
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
    pub(super) is_stopped: bool,
    /// Whether all of its threads have exited, and it only waits to be reaped.
    pub(super) is_zombie: bool,
    ignored: u32,
    caught: u32,
}

impl Process {
    /// Returns `None` if the process does not exist, or if this system does not show it.
    pub(super) fn read(id: Pid) -> Option<Self> {
        if !is_proc_usable() {
            return None;
        }
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{}/stat", id.as_raw_pid())).ok()?))
    }

    fn parse(stat: &str) -> Option<Self> {
        // The second field is the program's name, which can contain spaces and parentheses.
        let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
        // The fields are numbered as in proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3).copied();
        let (state, threads) = (field(3)?, field(20)?);
        Some(Self {
            parent: parse_id(field(4)?),
            group: parse_id(field(5)?),
            is_stopped: state == "T",
            is_zombie: state == "Z" && threads == "1",
            ignored: field(33)?.parse().ok()?,
            caught: field(34)?.parse().ok()?,
        })
    }

    pub(super) fn ignores(&self, signal: Signal) -> bool {
        self.ignored & bit(signal) != 0
    }

    /// Returns `true` for an interactive shell. A script may ignore SIGTSTP too, but only a process that moves jobs to the
    /// foreground has a reason to ignore SIGTTOU as well.
    pub(super) fn controls_jobs(&self) -> bool {
        self.ignores(Signal::TSTP) && self.ignores(Signal::TTOU)
    }

    pub(super) fn catches(&self, signal: Signal) -> bool {
        self.caught & bit(signal) != 0
    }
}

/// Returns `true` if the process runs a program such as `sh`, `bash` or `zsh`.
pub(super) fn is_shell(id: Pid) -> bool {
    const SHELLS: [&str; 7] = ["sh", "ash", "bash", "dash", "ksh", "zsh", "busybox"];
    let program = fs::read_link(format!("/proc/{}/exe", id.as_raw_pid()));
    program.is_ok_and(|program| SHELLS.iter().any(|shell| program.ends_with(shell)))
}

/// Lists the members of a process group.
pub(super) fn members_of(group: Pid) -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| Process::read(parse_id(entry.file_name().to_str()?)?));
    processes.filter(|process| process.group == Some(group)).collect()
}

/// Returns `false` if there is no `/proc`, or if it was mounted in another PID namespace, which has different IDs.
pub(super) fn is_proc_usable() -> bool {
    fs::read_link("/proc/self").is_ok_and(|id| id == Path::new(&getpid().as_raw_pid().to_string()))
}

pub(super) fn parse_id(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|id| *id > 0)?)
}

/// Returns the bit of a standard signal in a signal mask.
pub(super) fn bit(signal: Signal) -> u32 {
    1 << (signal.as_raw() - 1)
}

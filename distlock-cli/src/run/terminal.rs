//! Job control: which process group is in the foreground of the terminal.

use std::fs::File;

use nix::sys::signal::{SigSet, Signal};
use rustix::{
    io::Errno,
    process::{Pid, getpgrp},
    termios::{tcgetpgrp, tcsetpgrp},
};

/// The controlling terminal of this process.
pub(super) struct Terminal {
    device: File,
    /// This process's group. In a shell, that is the whole pipeline.
    own_group: Pid,
}

impl Terminal {
    /// Opens the controlling terminal, if there is one.
    pub(super) fn open() -> Option<Self> {
        let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
        Some(Self { device, own_group: getpgrp() })
    }

    /// Moves `group` to the foreground if this process is in the foreground. Returns `true` on success.
    pub(super) fn give_to(&self, group: Pid) -> bool {
        self.is_foreground(self.own_group) && tcsetpgrp(&self.device, group).is_ok()
    }

    /// Moves this process back to the foreground if `group` is there. Returns `true` on success.
    pub(super) fn take_back_from(&self, group: Pid) -> bool {
        if !self.is_foreground(group) {
            return false;
        }
        // Unless SIGTTOU is blocked, the kernel stops a background group that calls `tcsetpgrp`.
        let stopping = SigSet::from(Signal::SIGTTOU);
        let is_blocked = stopping.thread_block().is_ok();
        let is_taken = is_blocked && tcsetpgrp(&self.device, self.own_group).is_ok();
        let _ = stopping.thread_unblock();
        is_taken
    }

    /// Returns `true` if the terminal was closed, or its session has ended.
    pub(super) fn has_hung_up(&self) -> bool {
        matches!(tcgetpgrp(&self.device), Err(Errno::IO | Errno::NOTTY | Errno::NXIO))
    }

    fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device) == Ok(group)
    }
}

//! Finds the command's descendants on Linux, including those that have left its process group.
//!
//! This process becomes a *subreaper*: the kernel makes it the parent of every orphaned descendant. No
//! descendant can then leave the tree, not even with a double fork and `setsid`.
//!
//! A walk through `/proc` is not atomic, so it can miss a process that is being forked or reparented. Callers
//! therefore repeat SIGKILL until [`Descendants::is_empty`], which is exact.
//!
//! Use a list of process IDs immediately, and never keep it. Linux assigns IDs cyclically, so the ID of a
//! process that has just exited is only reused after the whole range has been used.

use std::{fs, path::Path};

use rustix::process::{Pid, WaitOptions, getpid, waitpid};

use super::processes::is_proc_usable;

/// The processes below this one that belong to the command.
pub(super) struct Descendants {
    /// The children that do not belong to the command.
    excluded: Vec<Pid>,
}

impl Descendants {
    /// Starts tracking. Call this before spawning the command. Returns `None` on other systems than Linux, and
    /// if `/proc` does not list children.
    pub(super) fn track() -> Option<Self> {
        let is_usable = is_proc_usable() && Path::new("/proc/thread-self/children").exists();
        // The guard is a child. There may be more, which have survived an `exec`: `sidecar & exec distlock run ..`.
        (is_usable && become_subreaper()).then(|| Self { excluded: children_of(getpid()) })
    }

    /// Leaves out a child of this process, and everything below that child.
    pub(super) fn exclude(&mut self, child: Pid) {
        self.excluded.push(child);
    }

    /// Stops excluding the children that have been reaped, because a descendant may get the same ID.
    pub(super) fn prune_excluded(&mut self) {
        let children = children_of(getpid());
        self.excluded.retain(|child| children.contains(child));
    }

    /// Returns `true` if every descendant has exited and been reaped.
    ///
    /// Every descendant is a child of this process or below one, and a child stays listed until this process
    /// reaps it. So a concurrent fork or exit cannot cause a wrong result.
    pub(super) fn is_empty(&self) -> bool {
        self.roots().is_empty()
    }

    /// Lists the descendants, parents first.
    pub(super) fn all(&self) -> Vec<Pid> {
        self.walk(|_| true)
    }

    /// Lists the descendants, except for those below a nested `distlock run`. That process forwards signals
    /// itself, and many programs skip their cleanup on a second signal.
    pub(super) fn outside_nested_runs(&self) -> Vec<Pid> {
        let program = |process: Pid| fs::read_link(format!("/proc/{}/exe", process.as_raw_pid())).ok();
        let own_program = program(getpid());
        self.walk(|process| own_program.is_none() || program(process) != own_program)
    }

    fn walk(&self, descends_into: impl Fn(Pid) -> bool) -> Vec<Pid> {
        let mut found = self.roots();
        let mut next = 0;
        while let Some(&parent) = found.get(next) {
            if descends_into(parent) {
                found.extend(children_of(parent));
            }
            next += 1;
        }
        found
    }

    fn roots(&self) -> Vec<Pid> {
        let mut children = children_of(getpid());
        children.retain(|child| !self.excluded.contains(child));
        children
    }
}

/// Reaps the adopted children that have exited. The children in `own` are skipped, because other code waits
/// for their exit status.
pub(super) fn reap_orphans(own: &[Option<Pid>]) {
    // The kernel assigns orphans to the main thread, which is the one that calls this.
    for child in read_ids(Path::new("/proc/thread-self/children")) {
        if !own.contains(&Some(child)) {
            let _ = waitpid(Some(child), WaitOptions::NOHANG);
        }
    }
}

/// Lists the children of a process. Each of its threads has a separate list.
fn children_of(process: Pid) -> Vec<Pid> {
    let threads =
        fs::read_dir(format!("/proc/{}/task", process.as_raw_pid())).into_iter().flatten().flatten();
    threads.flat_map(|thread| read_ids(&thread.path().join("children"))).collect()
}

fn read_ids(file: &Path) -> Vec<Pid> {
    let ids = fs::read_to_string(file).unwrap_or_default();
    ids.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?)).collect()
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn become_subreaper() -> bool {
    rustix::process::set_child_subreaper(Some(getpid())).is_ok()
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn become_subreaper() -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::{WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn the_status_of_an_own_child_is_left_to_those_who_wait_for_it() {
        let mut child = std::process::Command::new("sh").args(["-c", "exit 7"]).spawn().unwrap();
        let id = Pid::from_child(&child);
        waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
        reap_orphans(&[Some(id)]);
        assert_eq!(child.wait().unwrap().code(), Some(7));
    }
}

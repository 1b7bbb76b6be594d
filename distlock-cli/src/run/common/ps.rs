//! Finds descendants with `ps`, on systems that have neither a subreaper nor `/proc`.
//!
//! An orphan is only found if an earlier search has seen it.

use std::process::{Command, Stdio};

use rustix::process::{Pid, getpid, test_kill_process};

use super::helper::{SUPERVISOR, parse_id};

/// The descendants that the latest search has found.
pub(crate) struct Search {
    found: Vec<Descendant>,
}

#[derive(Clone, Copy)]
struct Descendant {
    id: Pid,
    /// Whether this is the supervisor of a nested `distlock run`, or is below one.
    is_in_nested_run: bool,
}

/// A live process in the output of `ps`.
struct Row {
    id: Pid,
    parent: Option<Pid>,
    is_supervisor: bool,
}

impl Search {
    pub(crate) fn below(command: Pid) -> Self {
        Self { found: vec![Descendant { id: command, is_in_nested_run: false }] }
    }

    /// Lists the command and its descendants.
    pub(crate) fn all(&mut self) -> Vec<Pid> {
        self.refresh();
        self.found.iter().map(|process| process.id).collect()
    }

    /// Like [`all`](Self::all), but lists only the wrapper of a nested run.
    pub(crate) fn outside_nested_runs(&mut self) -> Vec<Pid> {
        self.refresh();
        self.found.iter().filter(|process| !process.is_in_nested_run).map(|process| process.id).collect()
    }

    /// Removes the processes that have exited, and adds the descendants of the others.
    fn refresh(&mut self) {
        let Some(rows) = run_ps() else {
            self.found.retain(|process| test_kill_process(process.id).is_ok());
            return;
        };
        self.found.retain(|process| rows.iter().any(|row| row.id == process.id));
        let mut next = 0;
        while let Some(&parent) = self.found.get(next) {
            for row in rows.iter().filter(|row| row.parent == Some(parent.id)) {
                if !self.found.iter().any(|process| process.id == row.id) {
                    let is_in_nested_run = parent.is_in_nested_run || row.is_supervisor;
                    self.found.push(Descendant { id: row.id, is_in_nested_run });
                }
            }
            next += 1;
        }
    }
}

/// Lists all live processes. Returns `None` if `ps` does not work.
fn run_ps() -> Option<Vec<Row>> {
    let mut ps = Command::new("/bin/ps");
    ps.args(["-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "args="]);
    let ps = ps.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let (own_id, output) = (Pid::from_child(&ps), ps.wait_with_output().ok()?);
    let rows: Vec<_> = String::from_utf8_lossy(&output.stdout).lines().filter_map(parse_row).collect();
    // With the `/proc` of another PID namespace, the IDs would be those of unrelated processes.
    rows.iter().any(|row| row.id == own_id && row.parent == Some(getpid())).then_some(rows)
}

/// Parses a line of `ps`. Returns `None` for a zombie.
fn parse_row(line: &str) -> Option<Row> {
    let mut words = line.split_whitespace();
    let (id, parent, state) = (parse_id(words.next()?)?, parse_id(words.next()?), words.next()?);
    let is_supervisor = words.nth(1) == Some(SUPERVISOR);
    (!state.starts_with('Z')).then_some(Row { id, parent, is_supervisor })
}

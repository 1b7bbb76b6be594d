//! The trace and the violations of the current schedule.

use std::{cell::RefCell, panic, process, sync::Once};

#[derive(Default)]
struct Log {
    /// Identifies the schedule.
    name: String,
    /// `None` unless the schedule is traced.
    lines: Option<Vec<String>>,
    violations: Vec<String>,
}

thread_local! {
    /// `None` between schedules.
    static LOG: RefCell<Option<Log>> = const { RefCell::new(None) };
}

fn with<T>(access: impl FnOnce(&mut Log) -> T) -> T {
    LOG.with_borrow_mut(|log| access(log.as_mut().expect("a schedule is running")))
}

pub(super) fn reset(name: String, is_traced: bool) {
    LOG.set(Some(Log { name, lines: is_traced.then(Vec::new), violations: Vec::new() }));
}

/// Returns the trace and the violations.
pub(super) fn finish() -> (Vec<String>, Vec<String>) {
    let log = LOG.take().unwrap_or_default();
    (log.lines.unwrap_or_default(), log.violations)
}

pub(super) fn trace(line: impl FnOnce() -> String) {
    if with(|log| log.lines.is_some()) {
        let line = line();
        with(|log| log.lines.get_or_insert_default().push(line));
    }
}

pub(super) fn violated(violation: impl Into<String>) {
    let violation = violation.into();
    trace(|| format!("VIOLATION: {violation}"));
    with(|log| log.violations.push(violation));
}

pub(super) fn has_violation() -> bool {
    with(|log| !log.violations.is_empty())
}

/// Reports a violation and exits the process. This is for threads that are stuck inside a poll: unwinding them would
/// run destructors that get stuck too.
pub(super) fn exit(violation: &str) -> ! {
    with(|log| {
        log.lines.iter().flatten().for_each(|line| println!("{line}"));
        // A test harness captures `eprintln!`, and would lose the text at the exit.
        let text = format!("{}: {violation}\n", log.name);
        _ = std::io::Write::write_all(&mut std::io::stderr(), text.as_bytes());
    });
    process::exit(1)
}

/// Turns every panic during a schedule into a violation, even if the core catches the panic.
pub(super) fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let is_in_schedule = LOG.try_with(|log| log.try_borrow().is_ok_and(|log| log.is_some()));
            if is_in_schedule == Ok(true) {
                violated(panic.to_string().replace('\n', " "));
            } else {
                previous_hook(panic);
            }
        }));
    });
}

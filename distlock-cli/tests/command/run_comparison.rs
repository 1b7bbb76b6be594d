//! "The lock does not change who gets a signal": each case runs with and without `distlock run`, and must have the same
//! outcome, apart from the [`DIFFERENCES`] that the README states.
//!
//! Every process reports to one log, in lines of the form `NAME EVENT NUMBER`. `signal_probe.c` has the programs.

use std::{collections::BTreeMap, os::unix::process::ExitStatusExt, process::ExitStatus};

use nix::sys::signal::Signal;
use test_support::eventually;

use crate::{
    SOON,
    scene::{Process, Scene, Store},
};

const README: &str = include_str!("../../README.md");

/// The TTL and the grace period outlast a case, so neither interferes on a busy host.
const RUN: &str = "distlock run k --ttl 10m --grace 5m --";

const COMMANDS: [Command; 5] = [
    Command { line: "probe work command", workers: &["command"] },
    Command { line: "plain-script", workers: &["step"] },
    Command { line: "script-with-trap", workers: &["step"] },
    Command { line: "pipeline", workers: &["left", "right"] },
    Command { line: "script-with-exec", workers: &["command"] },
];
const SIGNALS: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP];
const TARGETS: [Target; 3] = [Target::Process, Target::Group, Target::Timeout];

/// The scripts of [`COMMANDS`]. Each also reports its start, and that it has reached its last line.
const SCRIPTS: [(&str, &str); 4] = [
    ("plain-script", "probe work step"),
    (
        "script-with-trap",
        r#"for n in 1 2 15; do trap "echo command received $n >>log" $n; done; probe work step"#,
    ),
    ("pipeline", "probe work left | probe work right"),
    ("script-with-exec", "env true; exec probe work command"),
];

const DIFFERENCES: [Difference; 3] = [
    Difference {
        readme: "If the command exits at any time after that, its remaining descendants get SIGTERM, and later \
                 SIGKILL. This also happens after a SIGHUP for the group has killed the command.",
        apply: |outcome| {
            for (name, signals) in &mut outcome.signals {
                if outcome.has_left_steps && *name != "command" {
                    signals.entry(Signal::SIGTERM).or_insert(1);
                }
            }
        },
    },
    Difference {
        readme: "`distlock` only releases the lock and exits when the last descendant has exited.",
        apply: |outcome| outcome.has_left_steps = false,
    },
    Difference {
        readme: "As in a shell, that is 128 + N if signal N killed the command, and 126 or 127 if the command could not \
                 be executed. For SIGINT, `distlock` ends by that signal",
        apply: |outcome| {
            if let Ending::Killed(signal @ (Signal::SIGTERM | Signal::SIGHUP)) = outcome.ending {
                outcome.ending = Ending::Exited(128 + signal as i32);
            }
        },
    },
];

#[tokio::test]
async fn the_lock_does_not_change_who_gets_a_signal_without_a_terminal() {
    compare_all(false).await;
}

#[tokio::test]
async fn the_lock_does_not_change_who_gets_a_signal_in_a_terminal() {
    compare_all(true).await;
}

#[test]
fn the_readme_states_each_difference() {
    let readme = README.replace('\n', " ");
    for difference in DIFFERENCES {
        assert!(readme.contains(difference.readme), "{}", difference.readme);
    }
}

#[derive(Clone, Copy, Debug)]
struct Command {
    line: &'static str,
    /// The names of its `probe work` processes. The command's own process is always named `command`.
    workers: &'static [&'static str],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    /// The process that the caller has started.
    Process,
    /// That process's group.
    Group,
    /// The caller starts `timeout`, which signals its child and then its group.
    Timeout,
}

/// An intended effect of `distlock run`.
struct Difference {
    /// The sentence that states it.
    readme: &'static str,
    /// Changes an outcome without the lock into the outcome with it.
    apply: fn(&mut Outcome),
}

#[derive(Debug, PartialEq)]
struct Outcome {
    /// How often each process has handled each signal.
    signals: BTreeMap<&'static str, BTreeMap<Signal, usize>>,
    /// The programs that have finished their cleanup, and `command` if a script has reached its last line.
    finished: Vec<&'static str>,
    /// What the caller saw.
    ending: Ending,
    /// Whether the caller saw that while steps were still running.
    has_left_steps: bool,
}

#[derive(Debug, PartialEq)]
enum Ending {
    Exited(i32),
    Killed(Signal),
}

async fn compare_all(has_terminal: bool) {
    let scene = Scene::new(Store::File);
    scene.compile("probe", include_str!("signal_probe.c")).await;
    for (name, script) in SCRIPTS {
        scene.write(
            name,
            &format!("echo command started $$ >>log\n{script}\necho command finished 0 >>log; exit 3"),
        );
    }
    let mut failures = Vec::new();
    for command in COMMANDS {
        for signal in SIGNALS {
            for target in TARGETS {
                let case = Case { scene: &scene, command, signal, target, has_terminal };
                let name = format!("`{}`, {signal} for {target:?}", command.line);
                // This names the case if it hangs.
                println!("{name}");
                let mut expected = case.run(false).await;
                // Two runs in which the signal got lost would be equal too.
                let has_reached_all =
                    command.workers.iter().all(|name| expected.signals[name].contains_key(&signal));
                assert!(has_reached_all || target == Target::Process, "{name}: {expected:?}");
                for difference in DIFFERENCES {
                    (difference.apply)(&mut expected);
                }
                let actual = case.run(true).await;
                if actual != expected {
                    failures.push(format!("{name}\n  expected {expected:?}\n  but got  {actual:?}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

struct Case<'a> {
    scene: &'a Scene,
    command: Command,
    signal: Signal,
    target: Target,
    has_terminal: bool,
}

impl Case<'_> {
    /// Starts the command and sends the signal. Once that has had all of its effects, lets the workers finish.
    async fn run(&self, has_lock: bool) -> Outcome {
        self.scene.remove("log");
        let line = self.caller_line(has_lock);
        let _terminal = self.has_terminal.then(|| self.scene.start_in_terminal(&["bash", "-c", &line]));
        let _script = (!self.has_terminal).then(|| self.scene.script(&line).spawn().expect("bash"));
        let mut workers = Vec::new();
        for name in self.command.workers {
            workers.push(Process(self.first_report(name, "ready").await));
        }
        let processes = self.started("caller").await.tree();
        until_idle(&processes).await;

        let command = self.started("command").await;
        let sleeps = command.sleeps();
        self.send(has_lock).await;
        // `distlock run` may wait before it forwards a signal. A shell that defers the signal only shows it by waking up.
        eventually(SOON, async || command.sleeps() != sleeps).await;
        until_idle(&processes).await;
        let has_left_steps = !self.reports("caller", "saw").is_empty();

        for worker in &workers {
            worker.signal(Signal::SIGUSR1);
        }
        for worker in workers {
            worker.exited().await;
        }
        let status = ExitStatus::from_raw(self.first_report("caller", "saw").await);
        self.outcome(status, has_left_steps)
    }

    fn caller_line(&self, has_lock: bool) -> String {
        let timeout = match self.target {
            Target::Timeout => &format!("timeout --preserve-status -s {} 10m", self.signal),
            Target::Process | Target::Group => "",
        };
        format!("exec probe call {timeout} {} {}", if has_lock { RUN } else { "" }, self.command.line)
    }

    async fn send(&self, has_lock: bool) {
        let job = self.started("job").await;
        match self.target {
            Target::Process => job.signal(self.signal),
            Target::Group => job.signal_group(self.signal),
            Target::Timeout => {
                // A busy host could pause `timeout` between its two signals. They are followed by SIGCONT, on which
                // `distlock run` resumes the supervisor.
                if has_lock {
                    let supervisor = self.scene.supervisor();
                    supervisor.signal(Signal::SIGSTOP);
                    supervisor.stopped().await;
                }
                // `timeout` takes this for the end of its time.
                job.signal(Signal::SIGALRM);
            }
        }
    }

    fn outcome(&self, status: ExitStatus, has_left_steps: bool) -> Outcome {
        let to_signal = |number| Signal::try_from(number).expect("a signal");
        let mut signals = BTreeMap::new();
        for &name in self.command.workers.iter().chain(&["command"]) {
            let mut counts = BTreeMap::new();
            for number in self.reports(name, "received") {
                *counts.entry(to_signal(number)).or_default() += 1;
            }
            // The child of `timeout` gets both of its signals, unless the kernel merges them. If that child is
            // `distlock run`, it may forward both.
            if self.target == Target::Timeout && name == "command" && counts.get(&self.signal) == Some(&2) {
                counts.insert(self.signal, 1);
            }
            signals.insert(name, counts);
        }
        let finished =
            signals.keys().copied().filter(|name| !self.reports(name, "finished").is_empty()).collect();
        let ending = match status.signal() {
            Some(number) => Ending::Killed(to_signal(number)),
            None => Ending::Exited(status.code().expect("an exit status")),
        };
        Outcome { signals, finished, ending, has_left_steps }
    }

    /// Returns the number of each line that a process has logged for this event.
    fn reports(&self, name: &str, event: &str) -> Vec<i32> {
        let (log, prefix) = (self.scene.read("log"), format!("{name} {event} "));
        log.split_inclusive('\n')
            .filter_map(|line| line.strip_prefix(&prefix)?.strip_suffix('\n')?.parse().ok())
            .collect()
    }

    async fn first_report(&self, name: &str, event: &str) -> i32 {
        eventually(SOON, async || !self.reports(name, event).is_empty()).await;
        self.reports(name, event)[0]
    }

    async fn started(&self, name: &str) -> Process {
        Process(self.first_report(name, "started").await)
    }
}

/// Waits until all of these processes are blocked or gone at the same moment, so that no signal is in flight among them.
async fn until_idle(processes: &[Process]) {
    // One pass could miss a process that another one wakes just before blocking.
    let pass = || processes.iter().map(|process| process.sleeps()).collect::<Option<Vec<_>>>();
    eventually(SOON, async || pass().is_some_and(|first| Some(first) == pass())).await;
}

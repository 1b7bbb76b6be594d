//! The released version and this one lock the same keys on one server, as they do during a deployment.
//!
//! `./test.sh long upgrade` runs these tests once for each store.

use std::{
    collections::BTreeSet,
    io::read_to_string,
    path::Path,
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle, sleep},
    time::Duration,
};

use test_support::judge::{Held, judge};

mod setup;

use setup::{Server, released_program};

/// A section of 5 ms, after which the task asks again at once.
const SHORT: [u32; 2] = [5, 0];
const SECOND: Duration = Duration::from_secs(1);
/// The longest that a call waits because of the other version, beside the sections of the others.
const LONGEST: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Version {
    Released,
    New,
}
use Version::{New, Released};

/// A process that takes both keys again and again.
struct Service {
    version: Version,
    process: Child,
    written: JoinHandle<String>,
}

impl Service {
    /// Starts it with so many tasks for each key, and so many ms for a section and for the pause after it.
    fn start(version: Version, url: &str, tasks: u32, [lasts, pause]: [u32; 2]) -> Self {
        let program = match version {
            Released => released_program("upgrade"),
            New => env!("CARGO_BIN_EXE_upgrade").into(),
        };
        Self::run(version, &program, url, [tasks, lasts, pause])
    }

    /// Starts a process whose tasks each hold a permit of one semaphore for 100 ms, again and again.
    fn start_with_permits(version: Version, url: &str, tasks: u32, permits: u32) -> Self {
        let program = match version {
            Released => released_program("permits"),
            New => env!("CARGO_BIN_EXE_permits").into(),
        };
        Self::run(version, &program, url, [tasks, 100, permits])
    }

    fn run(version: Version, program: &Path, url: &str, numbers: [u32; 3]) -> Self {
        let mut command = Command::new(program);
        command.arg(url).args(numbers.map(|number| number.to_string()));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        let output = process.stdout.take().expect("its output");
        Self { version, process, written: thread::spawn(|| read_to_string(output).expect("UTF-8")) }
    }

    /// Ends it as a deployment does: calls that wait give up.
    fn end(mut self) -> Ended {
        drop(self.process.stdin.take());
        let is_fine = self.process.wait().expect("its status").success();
        self.read(is_fine)
    }

    /// Kills it while it has or wants the keys.
    fn kill(mut self) -> Ended {
        self.process.kill().expect("it runs");
        self.process.wait().expect("its status");
        self.read(true)
    }

    fn read(self, is_fine: bool) -> Ended {
        let written = self.written.join().expect("its output");
        let calls = written.lines().map(|line| {
            let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().expect("a number")).collect();
            let [key, asked, from, to, token] = numbers[..] else { panic!("{line}") };
            (Held { key, token, asked: from, leased: from, from, to }, Duration::from_micros(from - asked))
        });
        Ended { version: self.version, is_fine, calls: calls.collect() }
    }
}

/// What a service has done: each call, and for how long it waited.
struct Ended {
    version: Version,
    /// Whether no lock was lost, and no call failed.
    is_fine: bool,
    calls: Vec<(Held, Duration)>,
}

/// Asserts that no two sections overlapped, that tokens rose in their order, and that each service had its turns and
/// waited no longer than this.
fn keep_the_promises(services: &[Ended], longest: Duration) {
    let held: Vec<_> = services.iter().flat_map(|service| &service.calls).map(|(held, _)| *held).collect();
    let mut broken: Vec<_> = judge(&held, &[]).into_iter().map(|found| found.text).collect();
    for (number, Ended { version, is_fine, calls }) in services.iter().enumerate() {
        if !is_fine {
            broken.push(format!("{version:?} service {number} failed"));
        }
        for key in 0..2 {
            let calls = calls.iter().filter(|(held, _)| held.key == key);
            let turns = calls.clone().filter(|(held, _)| held.from < held.to).count();
            let waited = calls.map(|(_, waited)| *waited).max().unwrap_or_default();
            let said =
                format!("{version:?} service {number}, key {key}: {turns} turns, waited for {waited:?}");
            println!("{said}");
            if turns == 0 || waited > longest {
                broken.push(said);
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
#[ignore = "run by `./test.sh long upgrade`"]
fn locks_exclude_each_other_and_nobody_starves_while_services_are_replaced() {
    let server = Server::start();
    let start = |version| Service::start(version, &server.url(), 2, SHORT);
    let (mut running, mut ended) = (Vec::from([Released; 4].map(start)), Vec::new());
    for _ in 0..2 {
        sleep(3 * SECOND);
        running.push(start(New));
        ended.push(running.remove(0).end());
    }
    sleep(10 * SECOND);
    // A deployment that is rolled back.
    ended.extend(running.pop().map(Service::end));
    sleep(4 * SECOND);
    ended.extend(running.into_iter().map(Service::end));
    keep_the_promises(&ended, LONGEST);
}

/// Lets a service of one version wait behind long sections of the other.
fn waits_behind(waiter: Version, holder: Version, pause: u32) {
    let server = Server::start();
    // Longer than what this version notes of others.
    let section = 7;
    let holder = Service::start(holder, &server.url(), 1, [section * 1000, pause]);
    sleep(SECOND);
    let waiter = Service::start(waiter, &server.url(), 1, SHORT);
    sleep(15 * SECOND);
    keep_the_promises(&[holder.end(), waiter.end()], section * SECOND + LONGEST);
}

#[test]
#[ignore = "run by `./test.sh long upgrade`"]
fn a_released_service_waits_behind_one_long_section_of_a_new_one() {
    waits_behind(Released, New, 0);
}

/// A process of the released version that is alone with its lock takes it by `SET NX`, whoever polls.
#[test]
#[ignore = "run by `./test.sh long upgrade`"]
fn a_new_service_waits_behind_one_long_section_of_a_released_one_that_pauses() {
    waits_behind(New, Released, 300);
}

#[test]
#[ignore = "run by `./test.sh long upgrade`"]
fn a_new_service_goes_on_with_what_killed_ones_have_left() {
    let server = Server::start();
    let ttl = 3;
    let url = format!("{}?ttl={ttl}s", server.url());
    let killed = [Released; 3].map(|version| Service::start(version, &url, 2, SHORT));
    sleep(2 * SECOND);
    let killed = killed.map(Service::kill);
    let new = [New; 2].map(|version| Service::start(version, &url, 2, SHORT));
    sleep(8 * SECOND);
    let ended: Vec<_> = killed.into_iter().chain(new.map(Service::end)).collect();
    keep_the_promises(&ended, ttl * SECOND + LONGEST);
}

#[test]
#[ignore = "run by `./test.sh long upgrade`"]
fn a_large_semaphore_keeps_its_limit_beside_released_services_with_64_permits() {
    const LIMIT: u32 = 100;
    let server = Server::start();
    let url = format!("{}?ttl=3s", server.url());
    let released = || Service::start_with_permits(Released, &url, 30, 64);
    let new = || Service::start_with_permits(New, &url, 60, LIMIT);
    let (mut running, mut ended) = (vec![released(), new(), released(), new()], Vec::new());
    for replacement in [Released, New] {
        sleep(4 * SECOND);
        ended.push(running.remove(0).kill());
        running.push(if replacement == New { new() } else { released() });
    }
    sleep(6 * SECOND);
    ended.extend(running.into_iter().map(Service::end));

    // Each permit is judged as a lock, so the limit holds if no number is too high.
    let held: Vec<_> = ended.iter().flat_map(|service| &service.calls).map(|(held, _)| *held).collect();
    assert_eq!(judge(&held, &[]), []);
    let permits: BTreeSet<_> = held.iter().map(|held| held.key).collect();
    assert_eq!(permits, (0..LIMIT.into()).collect());
    for Ended { version, is_fine, calls } in &ended {
        let waited = calls.iter().map(|(_, waited)| *waited).max();
        println!("{version:?} service: {} turns, waited for {waited:?}", calls.len());
        assert!(*is_fine && waited.is_some_and(|waited| waited < 3 * SECOND + LONGEST), "{version:?}");
    }
}

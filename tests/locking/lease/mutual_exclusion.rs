//! Mutual exclusion, observed from outside: processes write the begin and the end of every section to one
//! shared log.

use std::{
    collections::HashMap,
    fs::{File, OpenOptions},
    io::Write,
    process::{Command, Stdio},
    time::Duration,
};

use distlock::{LockError, LockManager, distributed_lock};
use test_support::{
    RedisServer,
    judge::{Held, judge},
};

use crate::long_timeouts;

const PROCESSES: usize = 4;
const TASKS: usize = 6;
const SECTIONS: usize = 12;
const KEYS: usize = 2;

#[distributed_lock(key = "shared:{key}", ttl = 10, wait = "60s", locks = locks)]
async fn section(locks: &LockManager, mut log: &File, key: usize, name: String) -> Result<(), LockError> {
    // Each line is appended by one write, so the order of the lines is that of the events.
    log.write_all(format!("{key} {name}\n").as_bytes()).expect("a line in the log");
    tokio::time::sleep(Duration::from_micros(300)).await;
    log.write_all(format!("{key} {name}\n").as_bytes()).expect("a line in the log");
    Ok(())
}

/// Not a test: what each process runs. It is this test binary again, with the URL and the log in its
/// environment.
#[tokio::test]
#[ignore = "a child process of another test"]
async fn helper_worker_process() {
    let (Ok(url), Ok(log)) = (std::env::var("WORKER_URL"), std::env::var("WORKER_LOG")) else { return };
    let locks = long_timeouts::connect(&url).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..TASKS {
        let locks = locks.clone();
        let log = OpenOptions::new().append(true).open(&log).unwrap();
        tasks.spawn(async move {
            for number in 0..SECTIONS {
                let name = format!("{}-{task}-{number}", std::process::id());
                section(&locks, &log, number % KEYS, name).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
}

#[tokio::test]
async fn sections_of_several_processes_never_overlap() {
    let server = RedisServer::start();
    let log = std::env::temp_dir().join(format!("distlock-test-log-{}", std::process::id()));
    File::create(&log).unwrap();
    let spawn = || {
        Command::new(std::env::current_exe().unwrap())
            .args(["lease::mutual_exclusion::helper_worker_process", "--exact", "--ignored"])
            .env("WORKER_URL", server.url())
            .env("WORKER_LOG", &log)
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    };
    let workers: Vec<_> = (0..PROCESSES).map(|_| spawn()).collect();
    let fine = tokio::task::spawn_blocking(|| {
        workers.into_iter().all(|mut worker| worker.wait().unwrap().success())
    });
    let fine = fine.await.unwrap();
    let text = std::fs::read_to_string(&log).unwrap();
    std::fs::remove_file(&log).unwrap();
    assert!(fine, "a worker failed");
    let mut sections: HashMap<&str, Held> = HashMap::new();
    for (at, line) in (0..).zip(text.lines()) {
        let key = line.split(' ').next().and_then(|key| key.parse().ok()).expect("a key");
        let begun = Held { key, from: at, ..Held::default() };
        sections.entry(line).and_modify(|section| section.to = at).or_insert(begun);
    }
    let sections: Vec<_> = sections.into_values().collect();
    assert_eq!(judge(&sections, &[]), []);
    let ended = sections.iter().filter(|section| section.to > section.from).count();
    assert_eq!(ended, PROCESSES * TASKS * SECTIONS, "no section is lost");
    assert_eq!(server.keys().await, [""; 0]);
}

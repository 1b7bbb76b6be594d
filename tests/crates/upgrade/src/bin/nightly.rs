//! An instance of a service with a nightly job. It prints a line once it has spawned the job, and drains when its input ends.
//!
//! The instances of a service share a folder with these files:
//!
//! - `clock` has the time of the wall clock, in microseconds since 1970.
//! - A run cannot finish while `hold` exists.
//! - Each run appends `NAME starts DUE` and `NAME finishes DUE` to `journal`.
//!
//! `./test.sh long upgrade` also builds this program with the previous release, so it can only use that API.

use std::{
    error::Error,
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use distlock::LockManager;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_hours(1);

fn append_to_journal(folder: &Path, line: &str) -> io::Result<()> {
    // One write keeps the lines of two processes apart.
    OpenOptions::new().append(true).open(folder.join("journal"))?.write_all(format!("{line}\n").as_bytes())
}

async fn run(folder: PathBuf, name: String, due: String) -> Result<(), Box<dyn Error + Send + Sync>> {
    append_to_journal(&folder, &format!("{name} starts {due}"))?;
    while folder.join("hold").exists() {
        distlock::fail_if_draining()?;
        sleep(Duration::from_millis(20)).await;
    }
    Ok(append_to_journal(&folder, &format!("{name} finishes {due}"))?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().collect();
    let [_, url, folder, name] = &words[..] else {
        return Err("usage: nightly URL FOLDER NAME".into());
    };
    let (folder, name) = (PathBuf::from(folder), name.clone());
    let locks = LockManager::connect(url).await?;
    let clock = folder.join("clock");
    locks.set_cron_clock(move || fs::read_to_string(&clock).expect("the clock").parse().expect("a number"));
    let nightly = locks.lock("nightly").max_hold(HOUR);
    nightly.spawn_cron("0 3 * * *", "Europe/London", move |due| {
        run(folder.clone(), name.clone(), due.to_string())
    })?;
    println!("spawned");
    tokio::task::spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await??;
    locks.drain(HOUR).await;
    Ok(())
}

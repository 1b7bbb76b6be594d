//! The process that takes locks, and the handle that controls it.

use std::{
    env,
    fs::File,
    io::{self, Write},
    path::PathBuf,
    process::{self, Child, Command, Stdio},
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use distlock::{FencingToken, LockError, LockManager};
use test_support::TempDir;
use tokio::time::sleep;

use crate::file::LONG;

pub(super) const TTL: Duration = Duration::from_millis(400);

/// The permits of `pool` that the test holds throughout. They make the shard's writes span several pages, which a
/// kill can tear.
pub(super) const BALLAST: usize = 100;
pub(super) const FREE_PERMITS: usize = 2;

/// Dropping the handle kills the process.
pub(super) struct Worker(Child);

impl Worker {
    pub(super) fn start(directory: &TempDir, seed: u64) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "file::soak::worker::main", "--ignored", "--nocapture"]);
        command
            .env("DISTLOCK_WORKER_DIRECTORY", directory.path())
            .env("DISTLOCK_WORKER_SEED", seed.to_string());
        Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    }

    pub(super) fn signal(&mut self, signal: &str) {
        assert_eq!(self.0.try_wait().unwrap(), None, "a worker has exited by itself");
        let sent = Command::new("kill").args([format!("-{signal}"), self.0.id().to_string()]).status();
        assert!(sent.unwrap().success());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn now() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros()
}

/// Logs these lines, with times in microseconds:
///
/// - `held KEY PERMIT IS_READER TOKEN FROM UNTIL`: the lease is valid for at least this time.
/// - `left TIME`: the worker is about to release that lease.
/// - `recorded KEY TIME`: the job's completion record has been stored.
/// - `failed ERROR`: a call got an error that killed or stopped processes must not cause.
#[tokio::test]
#[ignore = "a child process of the soak"]
async fn main() {
    let Some(directory) = env::var_os("DISTLOCK_WORKER_DIRECTORY").map(PathBuf::from) else { return };
    let seed: u64 = env::var("DISTLOCK_WORKER_SEED").unwrap().parse().unwrap();
    // Exit with the test, however it ends.
    thread::spawn(|| process::exit(io::copy(&mut io::stdin(), &mut io::sink()).is_err().into()));
    let mut file = File::create(directory.join(format!("{seed}.log"))).unwrap();
    let mut log = |line: String| file.write_all(format!("{line}\n").as_bytes()).unwrap();
    let locks =
        LockManager::builder().url(format!("file://{}/locks", directory.display())).ttl(TTL).build().unwrap();
    let mut random = fastrand::Rng::with_seed(seed);
    loop {
        let job = format!("job:{}", now() / 200_000);
        let (request, key, is_reader) = match random.u8(..4) {
            0 => (locks.lock("ledger").fenced(), "ledger", false),
            1 => (locks.lock("ledger").shared(), "ledger", true),
            2 => (locks.lock("pool").permits(BALLAST + FREE_PERMITS), "pool", false),
            _ => (locks.lock(&job).once(LONG), &*job, false),
        };
        let call = async {
            let guard = request.wait(TTL / 2).acquire().await?;
            let from = now();
            let until = from + guard.remaining().as_micros();
            let token = guard.fencing_token().map_or(0, FencingToken::value);
            log(format!("held {key} {} {is_reader} {token} {from} {until}", guard.permit()));
            sleep(Duration::from_millis(random.u64(..20))).await;
            log(format!("left {}", now()));
            guard.release().await
        };
        match call.await {
            Ok(()) if key == job => log(format!("recorded {key} {}", now())),
            Ok(()) | Err(LockError::Busy { .. } | LockError::AlreadyDone { .. } | LockError::Lost { .. }) => {
            }
            Err(LockError::Store { source, .. }) if source.is_transient() => {}
            Err(error) => log(format!("failed {error}")),
        }
    }
}

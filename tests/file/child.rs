//! Takes a lock in a child process, which can have another user, working directory or file size limit.

use std::{
    env,
    path::PathBuf,
    process::{Command, Output},
    time::Duration,
};

use distlock::{LockError, LockManager};

use super::{LONG, TIMEOUT};

/// The number of permits with which the child locks the key `k`.
pub(super) const PERMITS: usize = 1000;

/// The environment variable that shortens the child's response timeout.
pub(super) const RESPONSE_TIMEOUT_MS: &str = "DISTLOCK_CHILD_RESPONSE_TIMEOUT_MS";

/// Returns the path of the test binary. On Linux, it also works for a user who may not enter the checkout.
pub(super) fn program() -> PathBuf {
    if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe().unwrap() }
}

/// Runs the child with `command`, which starts the test binary.
///
/// The child takes a permit of `k`, and then runs the job `job` once.
pub(super) fn run(mut command: Command, url: &str) -> Output {
    command.args(["--exact", "file::child::main", "--ignored", "--nocapture"]).env("DISTLOCK_CHILD_URL", url);
    command.output().unwrap_or_else(|error| panic!("failed to start {command:?}: {error}"))
}

/// [Runs](run) the child, and returns `ran`, or the error.
pub(super) fn lock(command: Command, url: &str) -> String {
    let output = run(command, url);
    let text = String::from_utf8_lossy(&output.stdout);
    let outcome = text.lines().find_map(|line| Some(line.split_once("outcome: ")?.1));
    outcome.unwrap_or_else(|| panic!("{output:?}")).to_owned()
}

#[tokio::test]
#[ignore = "a child process of other tests"]
async fn main() {
    let Ok(url) = env::var("DISTLOCK_CHILD_URL") else { return };
    let timeout =
        env::var(RESPONSE_TIMEOUT_MS).map_or(TIMEOUT, |ms| Duration::from_millis(ms.parse().unwrap()));
    let run = async {
        let locks = LockManager::builder().url(url).response_timeout(timeout).connect().await?;
        // A relative path must keep its meaning.
        env::set_current_dir("/").unwrap();
        locks.lock("k").permits(PERMITS).run(async {}).await?;
        locks.lock("job").once(LONG).fenced().acquire().await?.release().await
    };
    match run.await {
        Ok(()) => println!("outcome: ran"),
        Err(LockError::Store { source, .. }) => println!("outcome: {:?}: {source}", source.kind()),
        Err(error) => println!("outcome: {error}"),
    }
}

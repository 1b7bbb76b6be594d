//! Takes a lock in a child process, which can have another user, working directory or file size limit.

use std::{
    env,
    path::{Path, PathBuf},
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

/// Runs the calling test again in a child process, which `shell` starts after running `setup`. Returns true in that
/// child, and false in the parent once the child has passed.
fn is_rerun(test: &str, shell: &[&str], setup: &str) -> bool {
    const IS_RERUN: &str = "DISTLOCK_CHILD_IS_RERUN";
    if env::var_os(IS_RERUN).is_some() {
        return true;
    }
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).args(["-c", &format!(r#"{setup} && exec "$0" "$@""#)]);
    command.arg(env::current_exe().unwrap()).args(["--include-ignored", "--exact", &format!("file::{test}")]);
    command.env(IS_RERUN, "1");
    let output = command.output().unwrap_or_else(|error| panic!("failed to start {command:?}: {error}"));
    let (out, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && out.contains("1 passed"), "{out}{errors}");
    false
}

/// [Reruns](is_rerun) the calling test in a process that runs no other test.
#[cfg(target_os = "linux")]
pub(super) fn has_own_process(test: &str) -> bool {
    is_rerun(test, &["sh"], "true")
}

/// [Reruns](is_rerun) the calling test in a process that can have 128 files open.
pub(super) fn has_few_descriptors(test: &str) -> bool {
    is_rerun(test, &["sh"], "ulimit -n 128")
}

/// [Reruns](is_rerun) the calling test in a process that may mount file systems, which no other process sees.
#[cfg(target_os = "linux")]
pub(super) fn has_own_mounts(test: &str) -> bool {
    is_rerun(test, &["unshare", "--map-root-user", "--mount", "sh"], "true")
}

/// Runs a shell command in `directory`.
pub(super) fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

#[tokio::test]
#[ignore = "a child process of other tests"]
async fn main() {
    let Ok(url) = env::var("DISTLOCK_CHILD_URL") else { return };
    #[cfg(target_os = "linux")]
    super::hardened::apply_requested_filters();
    let timeout =
        env::var(RESPONSE_TIMEOUT_MS).map_or(TIMEOUT, |ms| Duration::from_millis(ms.parse().unwrap()));
    let run = async {
        let locks = LockManager::builder().url(url).response_timeout(timeout).connect().await?;
        // A relative path must keep its meaning.
        env::set_current_dir("/").unwrap();
        locks.lock("k").permits(PERMITS).run(async {}).await?;
        locks.lock("job").once(LONG).fenced().acquire_once().await?.complete().await
    };
    match run.await {
        Ok(()) => println!("outcome: ran"),
        Err(LockError::Store { source, .. }) => println!("outcome: {:?}: {source}", source.kind()),
        Err(error) => println!("outcome: {error}"),
    }
}

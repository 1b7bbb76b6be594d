//! Builds a broken copy, and runs the test that has to notice.

use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::patch::Patch;

/// The result of running a patch's test.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The test failed or timed out.
    Noticed,
    /// The test passed, so it does not check the guarantee.
    Survived,
    /// The patch does not apply or compile, or its test does not exist.
    Invalid(String),
}

/// Much longer than any test takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(150);

/// Builds the sources in `tree` and runs a patch's test. The build stays in `target`, so that the next patch
/// only compiles what differs. The output goes to `NAME.log` in `target`.
///
/// The test has to fail twice, because a busy machine can also make it fail.
///
/// # Errors
/// Cargo does not run, or its output cannot be saved.
pub fn run(patch: &Patch, tree: &Path, target: &Path) -> io::Result<Outcome> {
    let log = target.join(format!("{}.log", patch.name));
    if !cargo(&["--no-run"], patch, tree, target, &log)?.status()?.success() {
        return Ok(Outcome::Invalid("it does not compile".to_owned()));
    }
    for _ in 0..2 {
        let has_passed = succeeds_in_time(&mut cargo(&[], patch, tree, target, &log)?)?;
        let outcome = judge(has_passed, &fs::read_to_string(&log)?);
        if outcome != Outcome::Noticed {
            return Ok(outcome);
        }
    }
    Ok(Outcome::Noticed)
}

/// `options` go before the patch's arguments, which may end with arguments for the test binary.
fn cargo(options: &[&str], patch: &Patch, tree: &Path, target: &Path, log: &Path) -> io::Result<Command> {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // As the whole suite is built, so that no patch compiles the dependencies again.
    command.args(["test", "--workspace", "--all-features"]).args(options).args(&patch.test).current_dir(tree);
    command
        .env("CARGO_TARGET_DIR", target)
        .env("CARGO_INCREMENTAL", "1")
        .env("CARGO_PROFILE_DEV_DEBUG", "0")
        .env("CARGO_TERM_COLOR", "never");
    let log = File::create(log)?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Interprets the result and the output of `cargo test`.
fn judge(has_passed: bool, output: &str) -> Outcome {
    if !output.lines().any(|line| line.starts_with("running ") && !line.starts_with("running 0 ")) {
        Outcome::Invalid("its filter matches no test".to_owned())
    } else if has_passed {
        Outcome::Survived
    } else {
        Outcome::Noticed
    }
}

/// Runs a command, and kills it after [`TEST_TIMEOUT`].
fn succeeds_in_time(command: &mut Command) -> io::Result<bool> {
    // Cargo runs the tests in child processes, so the whole process group has to be killed.
    let mut child = command.process_group(0).spawn()?;
    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status.success());
        }
        if Instant::now() >= end {
            Command::new("kill").args(["-KILL", "--", &format!("-{}", child.id())]).status()?;
            child.wait()?;
            return Ok(false);
        }
        thread::sleep(Duration::from_millis(50));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_that_ran_and_failed_notices_a_patch() {
        assert_eq!(judge(false, "running 1 test\n"), Outcome::Noticed);
        assert_eq!(judge(true, "running 1 test\n"), Outcome::Survived);
        assert!(matches!(judge(true, "running 0 tests\n"), Outcome::Invalid(_)));
        assert!(matches!(judge(false, "error: no test target\n"), Outcome::Invalid(_)));
    }
}

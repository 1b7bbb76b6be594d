//! `./test.sh` reports every failure and every skip. A runner that lost one would hide it from all other checks.

use std::{
    fs,
    process::{self, Command},
};

use crate::root;

const TESTS: &str = r#"
    #[test] fn passes() {}
    #[test] fn fails() { panic!("the cause") }
    #[test] fn exits() { std::process::exit(0) }
    #[test] fn crashes() { std::process::abort() }
    #[test] #[ignore = "needs Redis; a hint"] fn passes_with_redis() {}
    #[test] #[ignore = "needs Redis"] fn fails_with_redis() { panic!() }
    #[test] #[ignore = "needs FUSE"] fn passes_elsewhere() { panic!() }
    #[test] #[ignore = "long"] fn left_out() { panic!() }
"#;

/// Returns a directory for this process, because `./test.sh repeat` runs copies of a test side by side.
fn scratch() -> String {
    format!("{}/runner-{}", env!("CARGO_TARGET_TMPDIR"), process::id())
}

/// Runs a Bash script in the repository's root. Returns whether it succeeded, and its output.
fn bash(script: &str) -> (bool, String) {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]).env("scratch", scratch());
    let output = command.current_dir(root()).output().unwrap();
    (output.status.success(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
}

#[test]
fn the_report_has_the_output_of_failed_tests_and_ends_with_the_names_and_the_counts() {
    fs::create_dir_all(scratch()).unwrap();
    fs::write(format!("{}/sample.rs", scratch()), TESTS).unwrap();
    assert_eq!(bash(r#"rustc --test "$scratch/sample.rs" --out-dir "$scratch""#), (true, String::new()));
    let run = |filter: &str| {
        bash(&format!(
            r#"source tests/scripts/runner.sh
               start_report FUSE
               run_tests {filter} <<<"$scratch|$scratch/sample"
               finish_report"#
        ))
    };
    let ending = "
SKIPPED: sample passes_elsewhere (needs FUSE)
FAILED: sample crashes
FAILED: sample exits
FAILED: sample fails
FAILED: sample fails_with_redis
2 passed, 4 failed, 1 skipped
";
    let (has_passed, output) = run("");
    assert!(!has_passed && output.ends_with(ending), "{output}");
    let (while_running, report) = output.split_once("The last lines").expect(&output);
    assert!(while_running.contains("the cause"), "{output}");
    assert!(report.contains("---- sample fails\n") && report.contains("the cause"), "{output}");
    let (has_passed, output) = run("passes");
    assert!(has_passed && output.ends_with("\n2 passed, 0 failed, 1 skipped\n"), "{output}");
    assert!(!run("no_such_test").0);

    let (has_passed, output) = bash(
        r#"source tests/scripts/runner.sh
           start_report
           for _ in 1 2; do echo "$scratch|$scratch/sample"; done | run_tests --exact passes exits
           finish_report 2"#,
    );
    let ending = "\nFAILED 2 of 2 runs: sample exits\n2 passed, 2 failed, 0 skipped\n";
    assert!(!has_passed && output.ends_with(ending), "{output}");
    fs::remove_dir_all(scratch()).unwrap();
}

#[test]
fn a_program_that_cannot_be_installed_is_named() {
    let (has_passed, output) = bash(
        "source tests/scripts/programs.sh
         apt-get() { return 100; }
         as_root() { return 100; }
         install missing-program Missing missing missing missing",
    );
    assert!(!has_passed && output.contains("the tests need the program missing-program"), "{output}");
}

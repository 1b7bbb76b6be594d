//! The GitHub workflow has no check that only runs on GitHub, where a mistake would go unnoticed until a push.

use crate::{none, text};

#[test]
fn every_cargo_command_of_the_workflow_is_also_in_a_script() {
    let (workflow, scripts) =
        (text(".github/workflows/ci.yml"), text(".ci/run") + &text("tests/scripts/long.sh"));
    let lines = workflow.lines().map(|line| line.trim_start_matches([' ', '-']).trim_start_matches("run: "));
    let missing = lines.filter(|line| line.starts_with("cargo ") && !scripts.contains(&format!("{line}\n")));
    none(missing.map(|command| format!("add `{command}` to .ci/run or to a part of `./test.sh long`")));
}

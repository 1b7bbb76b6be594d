//! Breaks promises one at a time, and counts how many schedules it takes to notice.
//!
//! Each row of `tests/faults/broken.md` names a patch. It is applied to a copy of the sources, which is built
//! and runs schedules for a minute at the most with each of the [`Kinds`]. A patch of scripts alone is left to
//! the server of the simulation, which takes no build. A row without a result is run, and so is one that has
//! none because the patch was wrong.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use mutations::{evidence, root, tree::Tree};

use crate::{Outcome, simulate::plan::Kinds};

/// Runs the patches that have no result, or `only` this one, or all of them `again`.
///
/// # Errors
/// A file cannot be read or written, or a patch is missing.
pub fn run(only: Option<&str>, seconds: u64, again: bool) -> Outcome<()> {
    let root = root();
    let table = root.join("tests/faults/broken.md");
    let work = root.join("target/faults");
    let tree = Tree::new(root.clone(), work.join("tree"));
    for (name, result) in evidence::broken(&fs::read_to_string(&table)?) {
        let is_known = !result.starts_with(['-', '|']);
        let is_wanted = only.map_or(again || !is_known, |only| only == name);
        if !is_wanted || result.starts_with(evidence::INVISIBLE) {
            continue;
        }
        let patch = evidence::patch_of(&root, &name).ok_or(format!("no patch `{name}`"))?;
        let found = if is_of_scripts(&patch)? {
            find(&root, &root.join("target"), &["--scripts".as_ref(), patch.as_os_str()], seconds)
        } else {
            tree.reset()?;
            tree.apply(&patch).and_then(|()| find(tree.path(), &work.join("target"), &[], seconds))
        };
        let found = found.unwrap_or_else(|fault| format!("- | | {fault}"));
        println!("{name}: {found}");
        let text = fs::read_to_string(&table)?;
        fs::write(
            &table,
            text.replace(&format!("| `{name}` | {result} |"), &format!("| `{name}` | {found} |")),
        )?;
    }
    Ok(())
}

/// Whether a patch changes nothing but scripts.
fn is_of_scripts(patch: &PathBuf) -> std::io::Result<bool> {
    let text = fs::read_to_string(patch)?;
    let mut files = text.lines().filter_map(|line| line.strip_prefix("+++ "));
    Ok(files.all(|file| Path::new(file).extension().is_some_and(|extension| extension == "lua")))
}

/// How a broken variant is built: what a patch touches is compiled anew and nothing else, without optimising
/// it much. Most variants are found within a few hundred schedules, which take less time than a compiler
/// does.
const CHEAP: [(&str, &str); 5] = [
    ("CARGO_INCREMENTAL", "1"),
    ("CARGO_PROFILE_RELEASE_INCREMENTAL", "true"),
    ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "64"),
    ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1"),
    ("CARGO_PROFILE_RELEASE_LTO", "off"),
];

/// Builds the sources, if anything of them has changed, and runs schedules. Gives back a row's cells: how
/// many schedules it took, the seed, and what was seen.
fn find(sources: &Path, target: &Path, options: &[&OsStr], seconds: u64) -> Result<String, String> {
    let mut build = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    build.args(["build", "--release", "--package", "faults", "--target-dir"]);
    build.arg(target).current_dir(sources);
    if options.is_empty() {
        build.envs(CHEAP);
    }
    let built = build.output().map_err(|error| format!("cargo does not run: {error}"))?;
    if !built.status.success() {
        let errors = String::from_utf8_lossy(&built.stderr).into_owned();
        let first = errors.lines().find(|line| line.starts_with("error")).unwrap_or("no error");
        return Err(format!("does not compile: {first}"));
    }
    let mut count = 0;
    for (_, kinds) in Kinds::ALL {
        let mut run = Command::new(target.join("release/faults"));
        run.args(["simulate", "--once-broken", "--seeds", "10000000", "--seconds", &seconds.to_string()]);
        run.args(kinds.split_whitespace()).args(options);
        let ran = run.output().map_err(|error| format!("it does not run: {error}"))?;
        let text = String::from_utf8_lossy(&ran.stdout);
        let schedules =
            text.lines().find_map(|line| line.split_once(" schedules in ")?.0.parse::<u64>().ok());
        let schedules = schedules.ok_or("it does not say how many schedules ran")?;
        let mut found = text.lines().skip_while(|line| !line.starts_with("seed "));
        if let (Some(seed), Some(seen)) = (found.next(), found.next()) {
            let seed = seed.trim_start_matches("seed ").trim_end_matches(':');
            let with = if kinds.is_empty() { String::new() } else { format!("with `{kinds}`, ") };
            return Ok(format!("{schedules} | {seed} | {with}{}", seen.trim().replace('|', "/")));
        }
        count += schedules;
    }
    Ok(format!("not found in {count} | | a gap"))
}

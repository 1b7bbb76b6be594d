//! Breaks promises one at a time, and counts how many schedules it takes to notice.
//!
//! `tests/faults/broken.md` lists the patches. Each is applied to a copy of the sources, which is built and
//! runs schedules for up to a minute with each of the [`Kinds`]. A patch that only changes scripts is applied
//! by the simulated server, which needs no build. The results go to `target/faults/broken.md`.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use mutations::{root, tree::Tree, variants};

use crate::{Outcome, simulate::plan::Kinds};

const TABLE_HEAD: &str = "| patch | schedules | seed | seen |\n| --- | --- | --- | --- |\n";

/// Starts the result of a patch that could not be run. The next run retries such a patch.
const NOT_RUN: &str = "- | |";

/// Runs the patches that have no result, or `only` this one, or all of them `again`.
///
/// # Errors
/// A file cannot be read or written, or a patch is missing.
pub fn run(only: Option<&str>, seconds: u64, again: bool) -> Outcome<()> {
    let root = root();
    let work = root.join("target/faults");
    fs::create_dir_all(&work)?;
    let table = work.join("broken.md");
    let mut results = read_results(&table);
    let tree = Tree::new(root.clone(), work.join("tree"));
    for name in variants::names(&root)? {
        let is_known = results.get(&name).is_some_and(|result| !result.starts_with(NOT_RUN));
        if !only.map_or(again || !is_known, |only| only == name) {
            continue;
        }
        let patch = variants::patch_of(&root, &name).ok_or(format!("no patch `{name}`"))?;
        let found = if is_of_scripts(&patch)? {
            find(&root, &root.join("target"), &["--scripts".as_ref(), patch.as_os_str()], seconds)
        } else {
            tree.reset()?;
            tree.apply(&patch).and_then(|()| find(tree.path(), &work.join("target"), &[], seconds))
        };
        let found = found.unwrap_or_else(|fault| format!("{NOT_RUN} {}", fault.replace('\n', " ")));
        println!("{name}: {found}");
        results.insert(name, found);
        let rows: Vec<_> = results.iter().map(|(name, found)| format!("| `{name}` | {found} |\n")).collect();
        fs::write(&table, TABLE_HEAD.to_owned() + &rows.concat())?;
    }
    println!("results: {}", table.display());
    Ok(())
}

/// Reads the results of earlier runs, by patch name.
fn read_results(table: &Path) -> BTreeMap<String, String> {
    let row = |line: &str| {
        let (name, result) = line.strip_prefix("| `")?.strip_suffix(" |")?.split_once("` | ")?;
        Some((name.to_owned(), result.to_owned()))
    };
    fs::read_to_string(table).unwrap_or_default().lines().filter_map(row).collect()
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

//! The page evidence.md: the numbers behind each claim of claims.md, which is written by hand.
//!
//! What other programs have found stays on the page until they run again.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use crate::{
    patch::Patch,
    promises,
    table::{Seen, Table},
};

/// What each claim has a paragraph about, in this order.
const LAYERS: [&str; 4] =
    ["**With fenced writes.** ", "**Without fencing.** ", "**Liveness.** ", "**What breaks it.** "];

/// The programs whose output the page has, each with its package and arguments.
pub const RUNS: [(&str, &str, &str); 7] = [
    ("Model", "protocol-model", ""),
    ("Simulation", "faults", "simulate --keep-going --seeds 20000"),
    ("Quorum simulation", "faults", "quorum --keep-going --seeds 2000"),
    ("Soak", "faults", "soak one --seconds 45 --seed 0"),
    ("Quorum soak", "faults", "soak quorum --seconds 45 --seed 0"),
    ("Cluster soak", "faults", "soak cluster --seconds 45 --seed 0"),
    ("Sentinel soak", "faults", "soak sentinel --seconds 45 --seed 0"),
];

/// The other results that a claim can name.
const TABLES: [&str; 2] = ["Broken variants", "Patches"];

/// A part of `claims.md`, from one heading to the next.
#[derive(Debug, PartialEq, Eq)]
pub struct Section {
    heading: String,
    /// The promises, as tests/promises.md has them; none if the section is not about promises.
    promises: Vec<String>,
    /// What has checked them.
    checks: Vec<String>,
    prose: String,
}

/// Reads the sections of `claims.md`.
#[must_use]
pub fn parse(text: &str) -> Vec<Section> {
    let section = |text: &str| {
        let (heading, body) = text.split_once('\n').unwrap_or((text, ""));
        let claim = body.split_once("Promises:\n- ").and_then(|(_, rest)| rest.split_once("\nChecked: "));
        let (promises, rest) = claim.unwrap_or(("", body));
        let (checks, prose) =
            if claim.is_some() { rest.split_once('\n').unwrap_or((rest, "")) } else { ("", rest) };
        let list = |text: &str, separator| -> Vec<String> {
            text.split(separator).filter(|word| !word.is_empty()).map(str::to_owned).collect()
        };
        Section {
            heading: format!("#{heading}"),
            promises: list(promises, "\n- "),
            checks: list(checks, ", "),
            prose: prose.trim().to_owned(),
        }
    };
    format!("\n{text}").split("\n#").skip(1).map(section).collect()
}

/// Finds promises that no section or more than one has, unknown ones, layers that are missing, and numbers.
#[must_use]
pub fn faults(sections: &[Section], promises: &[String]) -> Vec<String> {
    let mut faults = Vec::new();
    let claimed: Vec<_> = sections.iter().flat_map(|section| &section.promises).collect();
    for promise in promises.iter().chain(claimed.iter().copied()) {
        let count = |found: usize, place| (found != 1).then(|| format!("{found} of `{promise}` in {place}"));
        faults.extend(count(claimed.iter().filter(|claimed| **claimed == promise).count(), "claims.md"));
        faults.extend(count(promises.iter().filter(|one| *one == promise).count(), "tests/promises.md"));
    }
    for Section { heading, promises, checks, prose } in sections {
        let places: Vec<_> = LAYERS.iter().filter_map(|layer| prose.find(layer)).collect();
        if !promises.is_empty() && (places.len() < LAYERS.len() || !places.is_sorted()) {
            faults.push(format!("claims.md, `{heading}`: write {} in this order", LAYERS.join(", ")));
        }
        if prose.contains(|char: char| char.is_ascii_digit()) {
            faults.push(format!("claims.md, `{heading}`: the text has a number; let a run say it"));
        }
        let names = || RUNS.iter().map(|run| run.0).chain(TABLES);
        let unknown = checks.iter().filter(|check| !names().any(|name| name == *check));
        faults.extend(unknown.map(|check| format!("claims.md, `{heading}`: there is no check `{check}`")));
    }
    faults.sort();
    faults.dedup();
    faults
}

/// What a run has found. Of a soak, this is its first line, and what comes after its counts of faults and calls.
/// Of the model, it is a line for each variant, in place of one for each starting state.
#[must_use]
pub fn findings(printed: &str) -> String {
    let (first, rest) = printed.split_once('\n').unwrap_or((printed, ""));
    match rest.find("  promises broken") {
        Some(at) => format!("{first}\n{}", &rest[at..]),
        None if first.starts_with("| variant |") => variants(rest),
        None => printed.to_owned(),
    }
}

fn variants(rows: &str) -> String {
    let mut found: Vec<(&str, u32, u64, u32)> = Vec::new();
    for row in rows.lines().skip(1) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let [_, name, _, _, states, refuted, ..] = cells[..] else { continue };
        if found.last().is_none_or(|last| last.0 != name) {
            found.push((name, 0, 0, 0));
        }
        if let Some((_, starts, all, refutations)) = found.last_mut() {
            *starts += 1;
            *all += states.parse::<u64>().unwrap_or_default();
            *refutations += u32::from(refuted != "nothing");
        }
    }
    let line = |(name, starts, states, refuted): &(&str, u32, u64, u32)| {
        format!("{name}: {states} states, refuted from {refuted} of {starts} starting states")
    };
    found.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Returns the part of the page about a run: the command, and what it printed.
#[must_use]
pub fn result_of<'page>(page: &'page str, run: &str) -> Option<&'page str> {
    let (_, rest) = page.split_once(&format!("\n### {run}\n\n"))?;
    Some(rest.split("\n### ").next().unwrap_or(rest).trim_end())
}

/// Writes the page. `result` gives the part about a run.
pub fn page<'page>(
    root: &Path,
    sections: &[Section],
    patches: &[Patch],
    result: impl Fn(&str) -> Option<&'page str>,
) -> String {
    let text_of_promises = fs::read_to_string(root.join("tests/promises.md")).unwrap_or_default();
    let table = Table::read(&root.join("tests/mutations/results.md"));
    let count = |promise: Option<&String>, seen| {
        let own = patches.iter().filter(|patch| promise.is_none_or(|promise| patch.promise == *promise));
        own.filter(|patch| table.seen(patch) == seen).count()
    };
    let mut text = "# Evidence\n\nThe numbers behind the claims of [claims.md](claims.md), written by `cargo run --release -p \
                    mutations --bin evidence`.\n\n"
        .to_owned();
    for Section { heading, promises, checks, .. } in sections.iter().filter(|one| !one.promises.is_empty()) {
        let link = |check: &String| format!("[{check}](#{})", check.to_lowercase().replace(' ', "-"));
        let links: Vec<_> = checks.iter().map(link).collect();
        let _ = writeln!(text, "{heading}\n\nChecked by: {}.\n", links.join(", "));
        text.push_str("| promise | tests named | patches that tests noticed | survived | not run since |\n");
        text.push_str("| --- | ---: | ---: | ---: | ---: |\n");
        for promise in promises {
            let tests = promises::tests_of(&text_of_promises, promise).len();
            let [red, survived, not_run] =
                [Some(Seen::Red), Some(Seen::Survived), None].map(|seen| count(Some(promise), seen));
            let _ = writeln!(text, "| {promise} | {tests} | {red} | {survived} | {not_run} |");
        }
        text.push('\n');
    }
    text.push_str("## The runs\n");
    for (run, ..) in RUNS {
        let _ = writeln!(text, "\n### {run}\n\n{}", result(run).unwrap_or("No result is stored."));
    }
    let broken = broken(&fs::read_to_string(root.join("tests/faults/broken.md")).unwrap_or_default());
    let gaps: Vec<_> = broken.iter().filter(|(_, result)| result.ends_with("a gap")).collect();
    let not_run = broken.iter().filter(|(_, result)| result.starts_with('|')).count();
    let seen = broken.iter().filter(|(_, result)| !result.starts_with(INVISIBLE)).count() - not_run;
    let names: Vec<_> = gaps.iter().map(|(name, _)| format!("`{name}`")).collect();
    let _ = writeln!(
        text,
        "\n### Broken variants\n\nThe simulation ran with {seen} [patches that break a promise](../faults/broken.md), and \
         noticed {}. Gaps: {}. {not_run} more have no result.\n\n### Patches\n\n`cargo run -p mutations` has {} patches. Tests noticed {}, and did not notice {}. \
         {} were not run since they were last changed.",
        seen - gaps.len(),
        if names.is_empty() { "none".to_owned() } else { names.join(", ") },
        patches.len(),
        count(None, Some(Seen::Red)),
        count(None, Some(Seen::Survived)),
        count(None, None),
    );
    text
}

/// Finds promises that have no row on the page.
#[must_use]
pub fn missing(sections: &[Section], page: &str) -> Vec<String> {
    let rows =
        sections.iter().flat_map(|section| &section.promises).map(|promise| format!("\n| {promise} | "));
    rows.filter(|row| !page.contains(row)).collect()
}

/// What tests/faults/broken.md has in place of a count where the simulation does not see the patch.
pub const INVISIBLE: &str = "not visible";

/// Reads the rows of tests/faults/broken.md: patches with their results.
#[must_use]
pub fn broken(text: &str) -> Vec<(String, String)> {
    let row = |line: &str| {
        let (name, result) = line.strip_prefix("| `")?.strip_suffix(" |")?.split_once("` | ")?;
        Some((name.to_owned(), result.to_owned()))
    };
    text.lines().filter_map(row).collect()
}

/// The patch of a row: one of the simulation's own, or one that tests have to notice, too.
#[must_use]
pub fn patch_of(root: &Path, name: &str) -> Option<PathBuf> {
    let places = ["tests/faults/patches", "tests/mutations/patches"];
    let mut places = places.iter().map(|folder| root.join(folder).join(format!("{name}.patch")));
    places.find(|place| place.exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Page\nText.\n\n## It holds\n\nPromises:\n- A\n- B by 2 s\nChecked: Model, Quorum soak\n\n\
        **With fenced writes.** a\n\n**Without fencing.** b\n\n**Liveness.** c\n\n**What breaks it.** d\n";

    #[test]
    fn what_does_not_fit_is_a_fault() {
        let promises = ["A", "B by 2 s"].map(str::to_owned);
        assert_eq!(faults(&parse(TEXT), &promises), [""; 0]);
        assert_eq!(faults(&parse(TEXT), &promises[..1]).len(), 1);
        for (from, to) in [
            ("- A\n", "- C\n"),
            ("- A\n", ""),
            ("Text.", "In 3 s."),
            ("**Liveness.** c", "c"),
            ("Model", "Proof"),
        ] {
            assert_ne!(faults(&parse(&TEXT.replace(from, to)), &promises), [""; 0], "{to}");
        }
    }

    #[test]
    fn a_soak_is_kept_without_its_counts() {
        let printed = "one soak: seed 7\n  calls granted      9\n  promises broken    1\n    two holders";
        assert_eq!(findings(printed), "one soak: seed 7\n  promises broken    1\n    two holders");
        assert_eq!(
            findings("9 schedules\nand none broke a promise"),
            "9 schedules\nand none broke a promise"
        );
    }

    #[test]
    fn the_model_has_a_line_for_each_variant() {
        let printed = "| variant | counters | proposals | states | refuted | seconds |\n| --- |\n\
                       | complete | [1] | [0] | 5 | nothing | 0.1 |\n| complete | [2] | [0] | 6 | nothing | 0.1 |\n\
                       | no raise | | | 3 | rising | 0.1 |";
        let lines = "complete: 11 states, refuted from 0 of 2 starting states\n\
                     no raise: 3 states, refuted from 1 of 1 starting states";
        assert_eq!(findings(printed), lines);
    }

    #[test]
    fn a_result_ends_at_the_next_heading() {
        let page = "## Runs\n\n### Soak\n\nall well\n\n### Patches\n\nfew\n";
        assert_eq!(result_of(page, "Soak"), Some("all well"));
        assert_eq!(result_of(page, "Model"), None);
    }
}

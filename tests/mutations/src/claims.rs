//! Checks that `claims.md` has one complete claim for each promise of tests/promises.md.

/// What each claim has a paragraph about, in this order.
const LAYERS: [&str; 4] =
    ["**With fenced writes.** ", "**Without fencing.** ", "**Liveness.** ", "**What breaks it.** "];

/// The checks that a claim can list after `Checked:`.
const CHECKS: [&str; 9] = [
    "Model",
    "Simulation",
    "Quorum simulation",
    "Soak",
    "Quorum soak",
    "Cluster soak",
    "Sentinel soak",
    "Broken variants",
    "Patches",
];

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
        let unknown = checks.iter().filter(|check| !CHECKS.contains(&check.as_str()));
        faults.extend(unknown.map(|check| format!("claims.md, `{heading}`: there is no check `{check}`")));
    }
    faults.sort();
    faults.dedup();
    faults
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
}

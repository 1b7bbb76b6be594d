//! Every link between the pages leads to a file and a section, on GitHub and in rustdoc.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::PathBuf,
};

use crate::{INDEX, manual, none, root, text};

/// The pages outside the manual whose links are checked.
const OTHER_PAGES: [&str; 9] = [
    "examples/README.md",
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "DESIGN.md",
    "RELEASING.md",
    "SECURITY.md",
    "distlock-cli/README.md",
    "distlock-macros/attribute.md",
];

/// The definitions that replace those of the pages in rustdoc.
const RUSTDOC_LINKS: &str = "src/guide-links.md";

/// The definitions that replace those of the index in rustdoc.
const RUSTDOC_INDEX_LINKS: &str = "src/index-links.md";

/// Returns the lines of a page that are not in code blocks, with their numbers.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the anchors that GitHub gives the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = prose(page).filter(|(_, line)| line.starts_with('#'));
    let name = |line: &str| line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    headings
        .map(|(_, line)| name(line).replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
        .collect()
}

/// Splits `[label]: target`.
fn definition(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('[')?.split_once("]: ")
}

/// Returns the target on GitHub of a label such as `jobs.md` or `jobs#at-an-interval`.
fn target_on_github(label: &str) -> String {
    let (page, anchor) = split_label(label);
    match page {
        "attribute" => format!("../distlock-macros/attribute.md{anchor}"),
        "cli" => format!("../distlock-cli/README.md{anchor}"),
        "examples" => format!("../examples/README.md{anchor}"),
        _ if page == page.to_uppercase() => format!("../{page}.md{anchor}"),
        _ => format!("{page}.md{anchor}"),
    }
}

/// Returns the repository's URL from the manifest, or `None` while that is a placeholder.
fn repository() -> Option<String> {
    let manifest = text("Cargo.toml");
    let url = manifest.lines().find_map(|line| line.strip_prefix("repository = ")).expect("a repository");
    url.contains("://").then(|| url.trim_matches('"').to_owned())
}

/// Returns the target of a label in rustdoc. Pages that rustdoc lacks are in the repository.
fn target_in_rustdoc(label: &str, repository: Option<&str>) -> String {
    let (page, anchor) = split_label(label);
    if page == "attribute" {
        return format!("macro@crate::distributed_lock{anchor}");
    }
    let file = format!("docs/{page}.md");
    if file == INDEX || !root().join(file).exists() {
        let Some(repository) = repository else { return "crate::guide#more-pages".to_owned() };
        let path = format!("docs/{}", target_on_github(label)).replace("docs/../", "");
        return format!("{repository}/blob/main/{path}");
    }
    // `file` is also the name of a macro.
    let kind = if page == "file" { "mod@" } else { "" };
    format!("{kind}crate::guide::{}{anchor}", page.replace('-', "_"))
}

/// Splits a label into the name of the page, and the anchor with its `#`.
fn split_label(label: &str) -> (&str, &str) {
    let (page, anchor) = label.split_at(label.find('#').unwrap_or(label.len()));
    (page.trim_end_matches(".md"), anchor)
}

/// Returns the labels of other pages that a line refers to.
fn labels(line: &str) -> impl Iterator<Item = &str> {
    let brackets = line.split('[').skip(1).filter_map(|rest| rest.split_once(']').map(|parts| (rest, parts)));
    brackets.filter_map(move |(rest, (name, after))| {
        // In `[jobs.md][label]`, the next bracket follows directly, and the first one only has the text.
        let is_text = after.starts_with('(') || after.is_empty() && line.contains(&format!("[{rest}["));
        (names_page(name) && !is_text).then_some(name)
    })
}

fn names_page(label: &str) -> bool {
    !label.contains(' ') && (label.contains(".md") || label.contains('#') || label == "cli")
}

#[test]
fn every_link_leads_to_a_file_and_a_section() {
    let others = OTHER_PAGES.into_iter().chain([INDEX]).map(|page| (page.to_owned(), text(page)));
    let pages: BTreeMap<_, _> = manual().into_iter().chain(others).collect();
    let mut complaints = Vec::new();
    for (file, page) in &pages {
        for (number, line) in prose(page) {
            let line: String = line.split('`').step_by(2).collect();
            let inline = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            // Only definitions can be replaced for rustdoc.
            if !OTHER_PAGES.contains(&file.as_str()) && inline.clone().any(|target| target.contains(".md")) {
                complaints.push(format!("{file}:{number}: link to another page as `[text][page#section]`"));
            }
            let defined = definition(&line).map(|(_, target)| target);
            for target in inline.chain(defined).filter(|target| !target.contains("://")) {
                let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
                let own_folder = &file[..file.rfind('/').map_or(0, |at| at + 1)];
                let folder = if path.starts_with("../") { "" } else { own_folder };
                let path = if path.is_empty() {
                    file.clone()
                } else {
                    format!("{folder}{}", path.trim_start_matches("../"))
                };
                let has_anchor = |page: &String| anchors(page).iter().any(|own| own == anchor);
                if !root().join(&path).exists()
                    || !anchor.is_empty() && !pages.get(&path).is_some_and(has_anchor)
                {
                    complaints.push(format!("{file}:{number}: the link to {target} leads nowhere"));
                }
            }
        }
    }
    none(complaints);
}

/// Returns the labels of other pages that a page uses.
fn used_labels(page: &str) -> BTreeSet<String> {
    let lines = prose(page).filter(|(_, line)| definition(line).is_none());
    let lines = lines.map(|(_, line)| line.split('`').step_by(2).collect::<String>());
    lines.flat_map(|line| labels(&line).map(str::to_owned).collect::<Vec<_>>()).collect()
}

/// Returns the lines that define these labels.
fn definitions(labels: &BTreeSet<String>, target: impl Fn(&str) -> String) -> BTreeSet<String> {
    labels.iter().map(|label| format!("[{label}]: {}", target(label))).collect()
}

/// Returns what has to change in a file's text, so that it has exactly these definitions for pages.
fn changes(file: &str, text: &str, needed: &BTreeSet<String>) -> Vec<String> {
    let is_link_to_page = |line: &&str| {
        definition(line).is_some_and(|(label, target)| names_page(label) || !target.contains("://"))
    };
    let defined: BTreeSet<_> = text.lines().filter(is_link_to_page).map(str::to_owned).collect();
    let missing = needed.difference(&defined).map(|line| format!("{file}: add {line}"));
    missing.chain(defined.difference(needed).map(|line| format!("{file}: remove {line}"))).collect()
}

#[test]
fn every_label_is_defined_for_github_and_for_rustdoc() {
    let mut complaints = Vec::new();
    let (mut in_guide, mut in_index) = (BTreeSet::new(), BTreeSet::new());
    for (file, page) in manual().into_iter().chain([(INDEX.to_owned(), text(INDEX))]) {
        let labels = used_labels(&page);
        complaints.extend(changes(&file, &page, &definitions(&labels, target_on_github)));
        if file == INDEX { &mut in_index } else { &mut in_guide }.extend(labels);
    }

    let repository = repository();
    for (file, labels) in [(RUSTDOC_LINKS, in_guide), (RUSTDOC_INDEX_LINKS, in_index)] {
        let needed = definitions(&labels, |label| target_in_rustdoc(label, repository.as_deref()));
        if env::var_os("UPDATE_LINKS").is_some() {
            let lines: String = needed.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
            fs::write(root().join(file), lines).unwrap_or_else(|error| panic!("{file}: {error}"));
        }
        complaints.extend(changes(file, &text(file), &needed));
    }
    none(complaints);
}

#[test]
fn a_label_can_lead_to_the_repository() {
    let labels = BTreeSet::from(["cli#install".to_owned()]);
    let needed = definitions(&labels, |label| target_in_rustdoc(label, Some("https://example.com/distlock")));
    let line = "[cli#install]: https://example.com/distlock/blob/main/distlock-cli/README.md#install";
    none(changes("links.md", line, &needed));
    assert_eq!(changes("links.md", line, &BTreeSet::new()), [format!("links.md: remove {line}")]);
}

/// rustdoc does not check anchors, and renames a heading whose anchor it needs for itself.
#[test]
#[ignore = "`.ci/run` runs it after `cargo doc`"]
fn every_link_in_the_built_guide_leads_to_a_section() {
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from);
    let folder = target.join("doc/distlock");
    let read = |file: &PathBuf| {
        fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
    };
    let pages = manual().into_keys();
    let modules = pages.map(|file| file.replace("docs/", "guide/").replace(".md", "").replace('-', "_"));

    let (mut checked, mut complaints) = (0, Vec::new());
    for module in modules.chain([String::new(), "guide".to_owned()]) {
        let file = folder.join(&module).join("index.html");
        for link in read(&file).split("href=\"").skip(1).filter_map(|rest| rest.split('"').next()) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let is_page = path.is_empty()
                || path.ends_with("index.html")
                || path.ends_with("attr.distributed_lock.html");
            if link.contains("://") || anchor.is_empty() || !is_page {
                continue;
            }
            let target = if path.is_empty() { file.clone() } else { folder.join(&module).join(path) };
            checked += 1;
            if !read(&target).contains(&format!("id=\"{anchor}\"")) {
                complaints.push(format!("distlock/{module}: the link to {link} leads nowhere"));
            }
        }
    }
    none(complaints);
    assert!(checked > 100, "only {checked} links were found");
}

//! Every link between the pages leads to a file and a heading, and the code of every page is compiled.

use std::collections::BTreeMap;

use crate::{files, none, root, text};

/// The pages outside `docs/` whose links are checked.
const OTHER_PAGES: [&str; 5] =
    ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "DESIGN.md", "distlock-cli/README.md"];

/// The pages for users and for contributors.
fn pages() -> BTreeMap<String, String> {
    let others = OTHER_PAGES.map(|page| (page.to_owned(), text(page)));
    own_pages().into_iter().chain(others).collect()
}

/// The pages of `docs/`, without other names for them.
fn own_pages() -> BTreeMap<String, String> {
    let mut pages = files("docs", ".md");
    pages.retain(|file, _| !root().join(file).is_symlink());
    pages
}

/// The lines of a page that are not in code blocks, with their numbers.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// What the headings of a page are called in links.
fn anchors(page: &str) -> Vec<String> {
    let headings = prose(page).filter(|(_, line)| line.starts_with('#'));
    let name = |line: &str| line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    headings
        .map(|(_, line)| name(line).replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
        .collect()
}

/// The target of `[name]: target`.
fn definition(line: &str) -> Option<&str> {
    line.strip_prefix('[')?.split_once("]: ").map(|(_, target)| target)
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let pages = pages();
    let mut complaints = Vec::new();
    for (file, page) in &pages {
        for (number, line) in prose(page) {
            // Without what stands between back-quotes.
            let line: String = line.split('`').step_by(2).collect();
            let inline = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            // The documentation of the crate has the pages as modules, and follows definitions alone.
            if file.starts_with("docs/") && inline.clone().any(|target| target.contains(".md")) {
                complaints.push(format!("{file}:{number}: write a link to a page as `[name.md]`"));
            }
            for target in inline.chain(definition(&line)).filter(|target| !target.contains("://")) {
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
            for (name, after) in line.split('[').skip(1).filter_map(|rest| rest.split_once(']')) {
                let is_link = after.starts_with('(') || page.contains(&format!("\n[{name}]: "));
                if name.contains(".md") && !is_link {
                    complaints
                        .push(format!("{file}:{number}: define `[{name}]: {name}` at the end of the page"));
                }
            }
        }
    }
    none(complaints);
}

#[test]
fn the_readme_names_every_page_and_its_code_is_compiled() {
    let (readme, guide) = (text("README.md"), text("src/guide.rs"));
    for (file, page) in own_pages() {
        assert!(readme.contains(&file), "README.md: name {file} in the table of pages");
        assert!(guide.contains(&format!("\"../{file}\"")), "src/guide.rs: include {file}");
        // `tests/drivers` compiles this block with sqlx 0.8.
        let page =
            page.replace(&format!("```rust,ignore\n{}", text("tests/drivers/tests/sqlx_0_8/wrapper.rs")), "");
        assert!(!page.contains("```rust,ignore"), "{file}: a block is ignored; let it compile");
    }
}

/// A type of another crate binds the major version of ours to that crate's.
#[test]
fn every_foreign_type_in_the_public_interface_is_justified() {
    let (listing, contributing) = (text("tests/tidy/public-api.txt"), text("CONTRIBUTING.md"));
    let paths =
        listing.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).map(|path| path.trim_matches(':'));
    let is_foreign = |path: &&str| {
        let own = [
            "std",
            "proc_macro",
            "distlock_core",
            "distlock_macros",
            "testing",
            "store",
            "diagnosis",
            "schema",
            "sealed",
        ];
        path.split_once("::").is_some_and(|(first, _)| first == first.to_lowercase() && !own.contains(&first))
    };
    none(paths.filter(is_foreign).filter(|path| !contributing.contains(&format!("`{path}`"))).map(|path| {
        format!("CONTRIBUTING.md, `Foreign types in the public interface`: say why {path} is worth it")
    }));
}

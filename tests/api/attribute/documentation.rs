//! The attribute's reference page must read well both in rustdoc and as a standalone Markdown file.

const FACADE: &str = include_str!("../../../src/lib.rs");
const PAGE: &str = include_str!("../../../distlock-macros/attribute.md");

/// The widest line of code that rustdoc shows without a scroll bar.
const WIDTH: usize = 80;

/// Returns the doc comment on the attribute's re-export, which rustdoc shows above the page.
fn summary() -> String {
    let before = FACADE.split("pub use distlock_macros::distributed_lock;").next().unwrap();
    let mut lines: Vec<_> = before.lines().rev().map_while(|line| line.strip_prefix("///")).collect();
    lines.reverse();
    lines.concat()
}

/// Returns the lines of all code blocks on the page.
fn code_lines() -> impl Iterator<Item = &'static str> {
    PAGE.split("```").skip(1).step_by(2).flat_map(str::lines)
}

#[test]
fn rustdoc_shows_a_summary_above_the_title() {
    let summary = summary();
    assert!(summary.starts_with(" Runs an async function"), "{summary}");
}

#[test]
fn the_page_begins_with_a_title_an_introduction_and_an_example() {
    let blocks: Vec<_> = PAGE.split("\n\n").collect();
    assert!(blocks[0].starts_with("# "), "{}", blocks[0]);
    assert!(blocks[1].starts_with(char::is_alphabetic), "{}", blocks[1]);
    assert!(blocks[2].starts_with("```rust"), "{}", blocks[2]);
}

#[test]
fn the_examples_are_no_wider_than_the_page() {
    for line in code_lines() {
        assert!(line.len() <= WIDTH, "{line}");
    }
}

/// Only rustdoc hides lines that start with `#`. Other Markdown viewers would show them.
#[test]
fn the_examples_have_no_hidden_lines() {
    for line in code_lines() {
        assert!(!line.trim_start().starts_with("# "), "{line}");
    }
}

#[test]
fn every_link_within_the_page_leads_to_a_heading() {
    let headings = PAGE.lines().filter(|line| line.starts_with("##"));
    let anchors: Vec<_> =
        headings.map(|line| line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-")).collect();
    for link in PAGE.split("](#").skip(1) {
        let (target, _) = link.split_once(')').unwrap();
        assert!(anchors.iter().any(|anchor| anchor == target), "no heading for #{target}");
    }
}

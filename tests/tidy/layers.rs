//! The modules of a folder form no cycle, and follow the reading order if the folder lists one.
//!
//! These checks compare sibling modules, each together with everything inside it. A module and its own parent
//! may use each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    files,
    imports::{ModulePath, dependencies, module_of},
    none,
};

const CORE: &str = "distlock-core/src";
/// The core's folders that list their modules below [`HEADING`]. The first is the crate's root.
const ORDERED: [&str; 7] = ["", "engine", "store", "telemetry", "runtime", "types", "util"];
const HEADING: &str = "//! # The modules, in reading order";
/// Folders that group the files of one topic. Their state is below `key_op` and their operations are above it, so each
/// of their files counts as a sibling of the folder.
const TOPICS: [&str; 2] = ["store::redis::permits", "store::redis::readers"];

/// The siblings that each module uses, with one of the uses as evidence.
type Graph = BTreeMap<ModulePath, BTreeMap<ModulePath, String>>;

fn sources(folder: &str) -> BTreeMap<ModulePath, String> {
    let files = files(folder, ".rs").into_iter();
    files.map(|(file, source)| (module_of(&file[folder.len() + 1..]), source)).collect()
}

/// Turns `permits::hints` into the single name `permits/hints`, if `permits` is one of the [`TOPICS`].
fn lift_out_of_topic(mut module: ModulePath) -> ModulePath {
    if let Some(depth) =
        (1..module.len()).find(|&depth| TOPICS.contains(&module[..depth].join("::").as_str()))
    {
        let file = module.remove(depth);
        module[depth - 1] = format!("{}/{file}", module[depth - 1]);
    }
    module
}

fn sibling_graph(sources: &BTreeMap<ModulePath, String>) -> Graph {
    let mut graph = Graph::new();
    for (user, used) in dependencies(sources) {
        let (user, used) = (lift_out_of_topic(user), lift_out_of_topic(used));
        if let Some(fork) = user.iter().zip(&used).position(|(one, other)| one != other) {
            let evidence = format!("`{}` uses `{}`", user.join("::"), used.join("::"));
            graph.entry(user[..=fork].to_vec()).or_default().insert(used[..=fork].to_vec(), evidence);
        }
    }
    graph
}

/// Returns the uses that lead from one module to another, if there are any.
fn route<'a>(
    graph: &'a Graph,
    from: &ModulePath,
    to: &ModulePath,
    seen: &mut BTreeSet<&'a ModulePath>,
) -> Option<String> {
    graph.get(from)?.iter().find_map(|(next, evidence)| {
        if next == to {
            Some(evidence.clone())
        } else if seen.insert(next) {
            Some(format!("{evidence}, {}", route(graph, next, to, seen)?))
        } else {
            None
        }
    })
}

fn cycles(graph: &Graph) -> Vec<String> {
    graph.keys().filter_map(|module| route(graph, module, module, &mut BTreeSet::new())).collect()
}

#[test]
fn each_module_uses_only_those_below_it() {
    let sources = sources(CORE);
    let graph = sibling_graph(&sources);
    let mut complaints = Vec::new();
    for folder in ORDERED {
        let parent: ModulePath = folder.split_terminator('/').map(str::to_owned).collect();
        let (_, list) =
            sources[&parent].split_once(HEADING).unwrap_or_else(|| panic!("`{folder}` has no list"));
        let order: Vec<_> =
            list.lines().filter_map(|line| line.strip_prefix("//! - `")?.split('`').next()).collect();
        let place = |module: &ModulePath| order.iter().position(|name| *name == module[parent.len()]);
        let children =
            sources.keys().filter(|module| module.len() == parent.len() + 1 && module.starts_with(&parent));
        let children: Vec<_> = children.collect();
        assert_eq!(
            order.len(),
            children.len(),
            "the list of `{CORE}/{folder}` has each module once: {order:?}"
        );
        for module in children {
            assert!(place(module).is_some(), "`{}` is missing from the reading order", module.join("::"));
            let upward =
                graph.get(module).into_iter().flatten().filter(|(used, _)| place(used) < place(module));
            complaints.extend(upward.map(|(_, evidence)| format!("{evidence}, which is above it")));
        }
    }
    none(complaints);
}

#[test]
fn no_modules_use_each_other() {
    for folder in [CORE, "distlock-cli/src", "distlock-macros/src"] {
        let graph = sibling_graph(&sources(folder));
        assert!(graph.len() > 9, "the imports of {folder} are found");
        none(cycles(&graph).into_iter().map(|cycle| format!("{folder}: {cycle}")));
    }
}

#[test]
fn a_cycle_is_found_however_the_path_is_written() {
    let has_cycle = |source_of_b: &str| {
        let files = [
            ("lib.rs", "pub use group::A;"),
            ("group/mod.rs", "pub use a::{A, A as Alias}; struct InParent;"),
            ("group/a.rs", "use super::b::B;"),
            ("group/b.rs", source_of_b),
        ];
        let sources = files.into_iter().map(|(file, source)| (module_of(file), source.to_owned()));
        !cycles(&sibling_graph(&sources.collect())).is_empty()
    };
    for source in [
        "use super::a::A;",
        "use crate::group::{InParent, a::{self}};",
        "use {std::fmt, super::a::*};",
        "use super::Alias;",
        "use crate::A;",
        "fn f(a: crate::group::a::A) {}",
        "mod tests { use super::super::a::A; }",
    ] {
        assert!(has_cycle(source), "{source}");
    }
    for source in ["use super::InParent;", "mod tests { use super::a; }", "/// [`crate::A`]\nstruct B;"] {
        assert!(!has_cycle(source), "{source}");
    }
}

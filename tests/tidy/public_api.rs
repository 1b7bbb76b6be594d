//! `public-api.txt` lists everything that users of the published crates can name: no change goes unseen.
//!
//! The listing is made of the sources, so that it is the same with every compiler. It relies on the lint
//! `unreachable_pub`: a `pub` item is one that users reach. Names from other crates have their whole path, and
//! names of this one stand alone. Auto traits, and the items that a crate's own `macro_rules!` writes, are not
//! listed.
//!
//! cargo-public-api (0.52) is no substitute, because it does not run on stable Rust. It reads rustdoc's JSON output,
//! which needs `-Z unstable-options`, and it switches to the nightly toolchain if it finds a stable one. Parsing the
//! sources also compiles no published crate. `auto_traits.rs` tests the auto traits.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use proc_macro2::{Group, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{
    Attribute, Block, Expr, File, Ident, ImplItem, Item, ItemImpl, ItemUse, TraitItem, UseTree, Visibility,
    visit_mut::{self, VisitMut},
};

use crate::{root, text};

const FILE: &str = "tests/tidy/public-api.txt";
const UPDATE: &str = "UPDATE_PUBLIC_API=1 cargo test -p tidy public_api";

/// The published libraries, each with its folder.
const CRATES: [(&str, &str); 4] = [
    ("distlock", ""),
    ("distlock-core", "distlock-core/"),
    ("distlock-macros", "distlock-macros/"),
    ("distlock-store-tests", "distlock-store-tests/"),
];

/// A module with its items, those for tests left out.
#[derive(Default)]
struct Module {
    /// `testing::` for a public module; empty for private ones, whose items the root exports.
    path: String,
    is_public: bool,
    gates: Vec<String>,
    items: Vec<Item>,
}

fn parse(file: &Path) -> Vec<Item> {
    let source = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    syn::parse_file(&source).unwrap_or_else(|error| panic!("{}: {error}", file.display())).items
}

/// Adds a module and those below it, whose files are in a folder.
fn take(folder: &Path, items: Vec<Item>, mut module: Module, all: &mut Vec<Module>) {
    // `pin_project! { struct .. }` has items for its input.
    let inside = |item: Item| match &item {
        Item::Macro(call) => syn::parse2(call.mac.tokens.clone()).map_or(vec![item], |file: File| file.items),
        _ => vec![item],
    };
    let items = items.into_iter().flat_map(inside).filter(|item| !is_left_out(head(item).0));
    let (below, items): (Vec<_>, Vec<_>) = items.partition(|item| matches!(item, Item::Mod(_)));
    module.items = items;
    let mut names = Qualify(BTreeMap::new());
    for (_, path, name) in imports(&module) {
        let first = path.split("::").next().unwrap_or_default();
        let is_own =
            matches!(first, "crate" | "self" | "super") || below.iter().any(|own| head(own).2 == first);
        // The prelude has it.
        if !is_own && name != "Future" {
            names.0.insert(name, syn::parse_str(&path).expect("a path"));
        }
    }
    module.items.iter_mut().for_each(|item| names.visit_item_mut(item));
    for item in below {
        let Item::Mod(child) = item else { continue };
        let is_public = module.is_public && is_pub(&child.vis);
        let path = if is_public { format!("{}{}::", module.path, child.ident) } else { String::new() };
        let gates = [&module.gates[..], &gates_of(&child.attrs)].concat();
        let folder = folder.join(child.ident.to_string());
        let file = folder.with_extension("rs");
        let file = if file.exists() { file } else { folder.join("mod.rs") };
        let items = child.content.map_or_else(|| parse(&file), |(_, items)| items);
        take(&folder, items, Module { path, is_public, gates, items: Vec::new() }, all);
    }
    all.push(module);
}

/// The attributes, the visibility and the name of an item that can be listed.
fn head(item: &Item) -> (&[Attribute], Option<&Visibility>, String) {
    let (attributes, visibility, name) = match item {
        Item::Const(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Enum(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Fn(item) => (&item.attrs, &item.vis, &item.sig.ident),
        Item::Mod(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Static(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Struct(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Trait(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Type(item) => (&item.attrs, &item.vis, &item.ident),
        Item::Macro(item) => return (&item.attrs, None, String::new()),
        Item::Impl(item) => return (&item.attrs, None, String::new()),
        Item::Use(item) => return (&item.attrs, Some(&item.vis), String::new()),
        _ => return (&[], None, String::new()),
    };
    (attributes, Some(visibility), name.to_string())
}

fn is_pub(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Whether an item is hidden, or for tests and documentation alone.
fn is_left_out(attributes: &[Attribute]) -> bool {
    let is_hidden = |attribute: &Attribute| code(&attribute.meta) == "doc(hidden)";
    let of_tests = |gate: &String| {
        let words: Vec<_> = gate.split(|c: char| !c.is_alphanumeric()).collect();
        !words.contains(&"not") && ["test", "doc", "doctest"].iter().any(|word| words.contains(word))
    };
    attributes.iter().any(is_hidden) || gates_of(attributes).iter().any(of_tests)
}

/// The conditions under which an item is compiled.
fn gates_of(attributes: &[Attribute]) -> Vec<String> {
    let cfg = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    cfg.filter_map(|cfg| Some(code(&cfg.meta.require_list().ok()?.tokens))).collect()
}

/// The conditions at the end of a line that the item around does not have.
fn suffix(gates: &[String], outer: &[String]) -> String {
    let own: BTreeSet<_> = gates.iter().filter(|gate| !outer.contains(gate)).cloned().collect();
    if own.is_empty() { String::new() } else { format!("  [{}]", Vec::from_iter(own).join(", ")) }
}

/// Code in one line, without attributes, bodies, trailing commas and `mut` before an argument.
fn code(tokens: &impl ToTokens) -> String {
    let tokens = without_attributes(tokens.to_token_stream()).to_string();
    let mut text = String::new();
    for word in tokens.replace(" :: ", "::").replace(":: ", "::").split_whitespace() {
        let follows_sign = ["->", "=", ",", "+", ":", "{"].iter().any(|sign| text.ends_with(sign));
        let is_joined = text.is_empty()
            || text.ends_with(['(', '<', '&', '[', '?'])
            || word.starts_with([')', '>', ',', ';', ':', ']'])
            || !follows_sign && word.starts_with(['(', '<']);
        text.extend((!is_joined).then_some(' '));
        text.push_str(word);
    }
    let changes = "(mut =(|, mut =, |,)=)|,>=>|, {= {|, }= }|; }= }| {}=| { }=";
    let changes = changes.split('|').filter_map(|change| change.split_once('='));
    let text = changes.fold(text, |text, (written, normal)| text.replace(written, normal));
    text.trim_end_matches([',', ';']).to_owned()
}

fn without_attributes(tokens: TokenStream) -> TokenStream {
    let mut kept: Vec<TokenTree> = Vec::new();
    for token in tokens {
        match token {
            TokenTree::Group(_) if kept.last().is_some_and(|last| last.to_string() == "#") => {
                kept.pop();
            }
            TokenTree::Group(group) => {
                kept.push(Group::new(group.delimiter(), without_attributes(group.stream())).into());
            }
            token => kept.push(token),
        }
    }
    kept.into_iter().collect()
}

/// Writes the names from other crates with their whole path, and those of this one alone.
struct Qualify(BTreeMap<String, syn::Path>);

impl VisitMut for Qualify {
    fn visit_path_mut(&mut self, path: &mut syn::Path) {
        visit_mut::visit_path_mut(self, path);
        let first = path.segments[0].ident.to_string();
        if let Some(whole) = self.0.get(&first) {
            let mut written = std::mem::replace(path, whole.clone()).segments.into_iter();
            if let (Some(last), Some(first)) = (path.segments.last_mut(), written.next()) {
                last.arguments = first.arguments;
            }
            path.segments.extend(written);
        } else if ["crate", "super"].contains(&&*first) {
            path.segments = path.segments.pop().into_iter().collect();
        }
    }

    fn visit_expr_mut(&mut self, _: &mut Expr) {}

    fn visit_block_mut(&mut self, _: &mut Block) {}
}

/// The imports of a module: each `use` with the path and the name of each of its leaves.
fn imports(module: &Module) -> Vec<(&ItemUse, String, String)> {
    let mut found = Vec::new();
    for item in &module.items {
        if let Item::Use(import) = item {
            leaves(&import.tree, "", &mut |path, name| found.push((import, path, name)));
        }
    }
    found
}

fn leaves(tree: &UseTree, above: &str, leaf: &mut impl FnMut(String, String)) {
    let path = |name: &Ident| if above.is_empty() { name.to_string() } else { format!("{above}::{name}") };
    match tree {
        UseTree::Path(tree) => leaves(&tree.tree, &path(&tree.ident), leaf),
        UseTree::Group(group) => group.items.iter().for_each(|tree| leaves(tree, above, leaf)),
        UseTree::Name(name) if name.ident == "self" => {
            leaf(above.to_owned(), above.rsplit("::").take(1).collect());
        }
        UseTree::Name(name) => leaf(path(&name.ident), name.ident.to_string()),
        UseTree::Rename(rename) => leaf(path(&rename.ident), rename.rename.to_string()),
        UseTree::Glob(_) => {}
    }
}

/// The lines of an item, without its implementations. `gates` are those of its exports and its modules.
fn definition(item: &Item, path: &str, gates: &[String]) -> Vec<String> {
    let gated = |attributes: &[Attribute]| suffix(&gates_of(attributes), gates);
    let mut lines = Vec::new();
    let head = match item {
        Item::Struct(item) => {
            lines.extend(derives(&item.attrs));
            let (public, private): (Vec<_>, Vec<_>) =
                item.fields.iter().partition(|field| is_pub(&field.vis) && !is_left_out(&field.attrs));
            for field in public {
                let name = field.ident.as_ref().map_or("_".to_owned(), ToString::to_string);
                lines.push(format!("{name}: {}{}", code(&field.ty), gated(&field.attrs)));
            }
            lines.extend((!private.is_empty()).then(|| "private fields".to_owned()));
            format!("struct {path}{}{}", code(&item.generics), growth(&item.attrs))
        }
        Item::Enum(item) => {
            lines.extend(derives(&item.attrs));
            lines.extend(item.variants.iter().filter(|variant| !is_left_out(&variant.attrs)).map(
                |variant| {
                    format!("variant {}{}{}", code(variant), growth(&variant.attrs), gated(&variant.attrs))
                },
            ));
            format!("enum {path}{}{}", code(&item.generics), growth(&item.attrs))
        }
        Item::Trait(item) => {
            lines.extend(item.items.iter().filter_map(|member| match member {
                TraitItem::Fn(member) if is_left_out(&member.attrs) => None,
                TraitItem::Fn(member) => {
                    let provided = if member.default.is_some() { "provided " } else { "" };
                    Some(format!("{provided}{}{}", code(&member.sig), gated(&member.attrs)))
                }
                other => Some(code(other)),
            }));
            lines.sort();
            let lists = item.attrs.iter().filter_map(|attribute| attribute.meta.require_list().ok());
            let pointers = lists.filter(|list| code(&list.path).ends_with("auto_impl"));
            lines.extend(pointers.map(|list| format!("impl for {}", code(&list.tokens))));
            let above = code(&item.supertraits);
            let colon = if above.is_empty() { "" } else { ": " };
            format!("trait {path}{}{colon}{above}", code(&item.generics))
        }
        Item::Const(item) => format!("const {path}: {} = {}", code(&item.ty), code(&item.expr)),
        Item::Type(item) => format!("type {path}{} = {}", code(&item.generics), code(&item.ty)),
        Item::Fn(item) => code(&item.sig).replacen(&item.sig.ident.to_string(), path, 1),
        _ => panic!("{path}: the listing does not know this kind of item"),
    };
    let lines = lines.into_iter().map(|line| format!("    {line}"));
    [head + &suffix(gates, &[])].into_iter().chain(lines).collect()
}

/// Whether users have to expect more fields or variants.
fn growth(attributes: &[Attribute]) -> &'static str {
    let grows = attributes.iter().any(|attribute| attribute.path().is_ident("non_exhaustive"));
    if grows { ", non_exhaustive" } else { "" }
}

/// A line with the derived traits.
fn derives(attributes: &[Attribute]) -> Option<String> {
    let derive = attributes.iter().filter_map(|own| own.meta.require_list().ok());
    let derived = derive.filter(|list| list.path.is_ident("derive")).map(|list| code(&list.tokens));
    let derived = derived.collect::<Vec<_>>().join(", ");
    let names: BTreeSet<_> = derived.split(", ").filter_map(|path| path.rsplit("::").next()).collect();
    (!derived.is_empty()).then(|| format!("derive {}", Vec::from_iter(names).join(", ")))
}

/// The lines of an `impl`: the trait, or the public members.
fn implementation(item: &ItemImpl, gates: &[String], outer: &[String]) -> Vec<String> {
    if item.trait_.is_some() {
        let mut item = item.clone();
        item.items.retain(|member| matches!(member, ImplItem::Type(_)));
        return vec![code(&item) + &suffix(gates, outer)];
    }
    let line = |member: &ImplItem| {
        let (attributes, visibility, text) = match member {
            ImplItem::Fn(member) => (&member.attrs, &member.vis, code(&member.sig)),
            ImplItem::Const(member) => {
                let text = format!("const {}: {} = {}", member.ident, code(&member.ty), code(&member.expr));
                (&member.attrs, &member.vis, text)
            }
            _ => return None,
        };
        let gates = [gates, &gates_of(attributes)].concat();
        (is_pub(visibility) && !is_left_out(attributes)).then(|| text + &suffix(&gates, outer))
    };
    item.items.iter().filter_map(line).collect()
}

/// The lines of a `macro_rules!` that users can call: its name, and the input of each rule.
fn exported_macro(item: &Item) -> Option<String> {
    let Item::Macro(item) = item else { return None };
    item.attrs.iter().find(|attribute| attribute.path().is_ident("macro_export"))?;
    let tokens = Vec::from_iter(item.mac.tokens.clone());
    let rules = tokens.split(|token| token.to_string() == ";").filter_map(<[_]>::first);
    let head = format!("macro {}!{}", item.ident.as_ref()?, suffix(&gates_of(&item.attrs), &[]));
    Some(rules.fold(head, |lines, input| format!("{lines}\n    {}", input.to_string().replace(' ', ""))))
}

/// The features of a manifest, without what they turn on; the default ones with it.
fn features(manifest: &str) -> String {
    let section = manifest.split("\n[features]\n").nth(1).and_then(|rest| rest.split("\n[").next());
    // Skip comments, and the other lines of a list that has several.
    let lines = section.unwrap_or_default().lines().filter(|line| !line.starts_with(['#', ' ', ']']));
    let name = |line| if str::starts_with(line, "default") { Some(line) } else { line.split(" = ").next() };
    let names: Vec<_> = lines.filter_map(name).filter(|name| !name.is_empty()).collect();
    if names.is_empty() { String::new() } else { format!("features {}", names.join(", ")) }
}

/// Lists a crate.
fn listing((name, folder): (&str, &str)) -> String {
    let sources = root().join(format!("{folder}src"));
    let mut modules = Vec::new();
    let crate_root = Module { is_public: true, ..Module::default() };
    take(&sources, parse(&sources.join("lib.rs")), crate_root, &mut modules);

    // The names that public modules export, each with its conditions; lines for those of other crates.
    let (mut exported, mut foreign) = (BTreeMap::new(), BTreeSet::new());
    for module in modules.iter().filter(|module| module.is_public) {
        for (import, path, name) in imports(module).into_iter().filter(|import| is_pub(&import.0.vis)) {
            let gates = [&module.gates[..], &gates_of(&import.attrs)].concat();
            if path.starts_with("distlock") {
                let place = Some(&module.path).filter(|path| !path.is_empty());
                let place = place.map_or(String::new(), |path| format!(" as {path}{name}"));
                foreign.insert(format!("use {path}{place}{}", suffix(&gates, &[])));
            } else {
                exported.insert(name, gates);
            }
        }
    }

    // The lines of each exported item with its conditions, by its name.
    let (mut items, mut private) = (BTreeMap::new(), BTreeSet::new());
    let all = || modules.iter().flat_map(|module| module.items.iter().map(move |item| (module, item)));
    for (module, item) in all() {
        let (attributes, visibility, name) = head(item);
        let gates = exported.get(&name).or(module.is_public.then_some(&module.gates));
        match gates.filter(|_| visibility.is_some_and(is_pub)) {
            _ if name.is_empty() => {}
            None => _ = private.insert(name),
            Some(gates) => {
                let gates = [&gates[..], &gates_of(attributes)].concat();
                let lines = definition(item, &format!("{}{name}", module.path), &gates);
                items.insert(name, (lines, gates, BTreeSet::new()));
            }
        }
    }

    let mut of_others = BTreeSet::new();
    for (module, item) in all() {
        let Item::Impl(item) = item else { continue };
        let interface = item.trait_.as_ref().map(|(interface, _)| code(interface)).unwrap_or_default();
        let ty: String = code(&item.self_ty).split('<').take(1).collect();
        let gates = [&module.gates[..], &gates_of(&item.attrs)].concat();
        if private.contains(&interface) {
            // Users cannot name the trait.
        } else if let Some((_, outer, lines)) = items.get_mut(&ty) {
            lines.extend(implementation(item, &gates, outer).iter().map(|line| format!("    {line}")));
        } else if interface.split(|c: char| !c.is_alphanumeric()).any(|word| items.contains_key(word))
            && !private.contains(&ty)
        {
            of_others.extend(implementation(item, &gates, &[]));
        }
    }

    let mut blocks =
        vec![features(&text(&format!("{folder}Cargo.toml"))), Vec::from_iter(foreign).join("\n")];
    blocks.extend(
        items.into_values().map(|(lines, _, more)| [lines, Vec::from_iter(more)].concat().join("\n")),
    );
    blocks.extend(all().filter_map(|(_, item)| exported_macro(item)));
    blocks.extend(of_others);
    blocks.retain(|block| !block.is_empty());
    format!("==== {name} ====\n\n{}\n", blocks.join("\n\n"))
}

#[test]
fn the_public_interface_is_the_listed_one() {
    let head = format!("The public interface of the published crates. Written by\n`{UPDATE}`.\n\n");
    let now = head + &CRATES.map(listing).join("\n");
    if env::var_os("UPDATE_PUBLIC_API").is_some() {
        fs::write(root().join(FILE), &now).unwrap_or_else(|error| panic!("{FILE}: {error}"));
    }
    let listed = text(FILE);
    let missing = |from: &str, other: &str, sign| {
        let lines = from.lines().filter(|line| !other.lines().any(|other| other == *line));
        lines.map(|line| format!("{sign} {line}")).collect::<Vec<_>>()
    };
    let changes = [missing(&listed, &now, '-'), missing(&now, &listed, '+')].concat().join("\n");
    assert!(listed == now, "if the change is meant, note it in the changelog and run\n{UPDATE}\n\n{changes}");
}

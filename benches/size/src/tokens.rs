//! Counts the tokens of Rust and Lua code, without comments, documentation and tests.

use std::{error::Error, fs, path::Path, process::Command};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// What users compile.
const FOLDERS: [&str; 4] = ["distlock-core/src", "distlock-macros/src", "distlock-cli/src", "src"];

/// `lead`, `keys` and `once`. Most of the kinds' code is in the files of other mechanisms, and counts there.
const KINDS: &str = "the kinds' own files";

/// The mechanisms of the core, with the beginnings of their paths. The first that fits a file has it.
const MECHANISMS: [(&str, &[&str]); 12] = [
    (KINDS, &["lead", "acquire/several", "guard/once"]),
    ("asking and waiting", &["request", "options", "acquire", "wait_queue"]),
    ("holding and releasing", &["guard", "lease", "keeper", "shared"]),
    ("Lua", &["store/redis/lua"]),
    ("cluster", &["store/redis/cluster"]),
    ("connections and checks", &["store/redis/connect", "store/redis/check", "store/redis/tls"]),
    ("one server", &["store/redis"]),
    ("quorum", &["store/quorum"]),
    ("contract and memory", &["store"]),
    ("manager", &["manager"]),
    ("errors, events and web", &["error", "events", "web"]),
    ("the rest", &[""]),
];

/// The tokens of each module.
type Counts = Vec<(String, usize)>;

/// The mechanism of a module of the core.
fn mechanism(module: &str) -> Option<&'static str> {
    let path = module.strip_prefix("distlock-core/src/")?;
    Some(MECHANISMS.iter().find(|(_, starts)| starts.iter().any(|start| path.starts_with(start)))?.0)
}

/// Prints how many tokens each folder had in a revision, and has now: the core's by mechanism, too.
pub(crate) fn compare(root: &Path, revision: &str, folders: &[String]) -> Result<(), Box<dyn Error>> {
    let git = |arguments: &[&str]| -> Result<String, Box<dyn Error>> {
        let output = Command::new("git").args(arguments).current_dir(root).output()?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
        Ok(String::from_utf8(output.stdout)?)
    };
    println!("{:<32} {revision:>12} {:>8} {:>6}", "tokens", "now", "%");
    let default = FOLDERS.map(str::to_owned);
    for folder in if folders.is_empty() { &default } else { folders } {
        let before = git(&["ls-tree", "-r", "--name-only", revision, "--", folder])?;
        let before = count(&before, |file| git(&["show", &format!("{revision}:{file}")]))?;
        let now = git(&["ls-files", "--cached", "--others", "--exclude-standard", "--", folder])?;
        // Git also lists what was deleted since the last commit.
        let now = now.lines().filter(|file| root.join(file).exists()).collect::<Vec<_>>().join("\n");
        let now = count(&now, |file| Ok(fs::read_to_string(root.join(file))?))?;
        let print = |name: &str, is_counted: &dyn Fn(Option<&str>) -> bool| {
            let [before, now] = [&before, &now].map(|counts| {
                let counted = counts.iter().filter(|(module, _)| is_counted(mechanism(module)));
                counted.map(|(_, tokens)| tokens).sum::<usize>()
            });
            let tenths = (1000 * now).checked_div(before);
            let share = tenths.map(|tenths| format!("{}.{}", tenths / 10, tenths % 10)).unwrap_or_default();
            println!("{name:<32} {before:>12} {now:>8} {share:>6}");
        };
        print(folder, &|_| true);
        if folder == FOLDERS[0] {
            for (name, _) in MECHANISMS {
                print(&format!("  {name}"), &|of| of == Some(name));
            }
            print("  all but the kinds' own files", &|of| of != Some(KINDS));
        }
    }
    let lines = |revision: &[&str]| {
        let code = ["grep", "-hvE", "^[[:space:]]*(--|$)"];
        git(&[&code, revision, &["--", "distlock-core/*.lua"]].concat()).map(|code| code.lines().count())
    };
    println!("{:<32} {:>12} {:>8}", "lines of Lua", lines(&[revision])?, lines(&[])?);
    Ok(())
}

/// Counts the tokens of the files, of which one line each has the name.
fn count(
    files: &str,
    read: impl Fn(&str) -> Result<String, Box<dyn Error>>,
) -> Result<Counts, Box<dyn Error>> {
    let mut counts = Vec::new();
    // The modules of tests that have files of their own, as paths without an ending.
    let mut tests = Vec::new();
    for file in files.lines() {
        if let Some(module) = file.strip_suffix(".rs") {
            let (folder, name) = module.rsplit_once('/').unwrap_or(("", module));
            let folder = if matches!(name, "lib" | "main" | "mod") { folder } else { module };
            let mut found = Vec::new();
            counts.push((module, rust(read(file)?.parse()?, &mut found)));
            tests.extend(found.iter().map(|name| format!("{folder}/{name}")));
        } else if file.strip_suffix(".lua").is_some() {
            counts.push((file, lua(&read(file)?)));
        }
    }
    let is_test = |module: &str| {
        tests.iter().any(|test| {
            module.strip_prefix(test.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    };
    Ok(counts
        .iter()
        .filter(|(module, _)| !is_test(module))
        .map(|&(module, tokens)| (module.to_owned(), tokens))
        .collect())
}

/// Counts the tokens, a pair of brackets as two. Notes the names of modules that only tests have.
fn rust(tokens: TokenStream, tests: &mut Vec<String>) -> usize {
    let tokens: Vec<_> = tokens.into_iter().collect();
    let (mut count, mut at) = (0, 0);
    while let Some(token) = tokens.get(at) {
        at += 1;
        match token {
            TokenTree::Punct(sign) if sign.as_char() == '#' => {
                let is_inner =
                    matches!(tokens.get(at), Some(TokenTree::Punct(bang)) if bang.as_char() == '!');
                let text = tokens
                    .get(at + usize::from(is_inner))
                    .map(|attribute| attribute.to_string().replace(' ', ""));
                let text = text.unwrap_or_default();
                if text.starts_with("[doc=") {
                    at += 1 + usize::from(is_inner);
                } else if text.starts_with("[cfg(test") || text.starts_with("[cfg(all(test") {
                    let is_end = |token: &TokenTree| token.to_string().starts_with(['{', ';']);
                    let end = tokens[at..].iter().position(is_end).map_or(tokens.len(), |end| at + end + 1);
                    if let [.., word, name, semicolon] = &tokens[at..end]
                        && (word.to_string(), semicolon.to_string()) == ("mod".into(), ";".into())
                    {
                        tests.push(name.to_string());
                    }
                    at = end;
                } else {
                    count += 1;
                }
            }
            TokenTree::Group(group) => {
                let brackets = if group.delimiter() == Delimiter::None { 0 } else { 2 };
                count += brackets + rust(group.stream(), tests);
            }
            _ => count += 1,
        }
    }
    count
}

/// Counts words, numbers, texts and signs.
fn lua(code: &str) -> usize {
    let mut count = 0;
    for line in code.lines() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next().filter(|_| !rest.starts_with("--")) {
            let after = &rest[first.len_utf8()..];
            let is_word = |c: char| c.is_alphanumeric() || c == '_';
            rest = match first {
                '\'' | '"' => after.split_once(first).map_or("", |(_, rest)| rest),
                _ if is_word(first) => after.trim_start_matches(is_word),
                _ => after,
            };
            rest = rest.trim_start();
            count += 1;
        }
    }
    count
}

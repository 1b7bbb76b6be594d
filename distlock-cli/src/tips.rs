//! Tips for usage errors that clap's spelling suggestions cannot help with, such as the flags of `flock`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

const WAIT: &str = "to wait for the lock, use `distlock run KEY --wait DURATION -- COMMAND`";
const TIMEOUT: &str =
    "use `--wait DURATION` to limit the wait for the lock, or `--max-hold DURATION` to limit the run time";
const SHELL: &str = "put shell commands in a Bash script that starts with `set -eo pipefail`, and use \
                     `distlock run KEY -- ./SCRIPT`";
const URL: &str = "to specify the store, use `--url URL`";
const UNLOCK: &str = "`distlock run` releases its lock when the command exits; to force-unlock a key, use \
                      `distlock break KEY`, and to let a completed job run again, use `distlock forget KEY`";
const ONCE_WITH_AND: &str = "a completion record belongs to one key, so nest two runs: `distlock run JOB --once \
                             20h -- distlock run KEY --and OTHER -- COMMAND`; do not pass `-E 0` to the inner \
                             run, or a busy key would count as a completed job";
/// The flags that conflict with `--shared`, and why.
const NOT_WITH_SHARED: [(&str, &str); 4] = [
    ("--once", "readers run concurrently, so the job could run more than once"),
    ("--permits", "any number of readers hold the key together"),
    ("--fenced", "readers do not write, so they need no fencing token"),
    ("--at-least", "each reader has a separate lease, which ends with its command"),
];

/// Replaces clap's suggestions with a tip, if there is one for this error. `args` is the whole command line.
pub(crate) fn add(error: &mut Error, args: &[OsString]) {
    if let Some(tip) = tip(error, args) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if error.kind() == ErrorKind::UnknownArgument && subcommand(error).as_deref() == Some("run") {
        // clap suggests `-- -z` for an unknown `-z`, which would run that flag as the command.
        error.remove(ContextKind::Suggested);
    }
}

/// Reads the subcommand from the usage line, which is the only part of the error that names it.
fn subcommand(error: &Error) -> Option<String> {
    let usage = error.get(ContextKind::Usage)?.to_string();
    usage.split_whitespace().nth(2).filter(|word| word.starts_with(char::is_lowercase)).map(str::to_owned)
}

fn tip(error: &Error, args: &[OsString]) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            for_subcommand(&context(ContextKind::InvalidSubcommand)).map(str::to_owned)
        }
        ErrorKind::UnknownArgument => {
            let (subcommand, argument) = (subcommand(error), context(ContextKind::InvalidArg));
            if argument == "-u" && has_url_after_u(args) {
                return Some(URL.to_owned());
            }
            let tip_for = |argument: &String| for_argument(subcommand.as_deref(), argument);
            let mut lines = vec![tip_for(&argument)?];
            lines.extend(rest_of_cluster(&argument, args).iter().filter_map(tip_for));
            // Aligns the lines after clap's `  tip: `.
            Some(lines.join("\n       "))
        }
        ErrorKind::ArgumentConflict => {
            let flags = context(ContextKind::InvalidArg) + &context(ContextKind::PriorArg);
            if flags.contains("--shared") {
                let (flag, reason) = NOT_WITH_SHARED.into_iter().find(|&(flag, _)| flags.contains(flag))?;
                return Some(format!("{reason}; remove `{flag}` or `--shared`"));
            }
            (flags.contains("--once") && flags.contains("--and")).then(|| ONCE_WITH_AND.to_owned())
        }
        _ => None,
    }
}

fn for_subcommand(name: &str) -> Option<&'static str> {
    match name {
        "unlock" | "release" => Some(UNLOCK),
        "lock" | "acquire" | "exec" => {
            Some("to run a command under a lock, use `distlock run KEY -- COMMAND`")
        }
        _ => None,
    }
}

fn for_argument(subcommand: Option<&str>, argument: &str) -> Option<String> {
    let tip = match (subcommand, argument) {
        (Some("run"), "--timeout") => TIMEOUT,
        (Some("run") | None, _) if argument.starts_with('-') => return for_flock_option(argument),
        (Some("wait"), "-w" | "--wait") => "to limit the wait, use `--timeout DURATION`",
        _ if is_unit(argument) => {
            return Some(format!("quote a duration that has a space, or remove the space: `30{argument}`"));
        }
        (Some("run"), _) => {
            return Some(format!("put `--` before the command: `-- {argument}`"));
        }
        _ => return None,
    };
    Some(tip.to_owned())
}

/// Covers each option of util-linux's `flock` that `distlock run` lacks.
fn for_flock_option(option: &str) -> Option<String> {
    let leave_out = |reason| format!("`distlock run KEY -- COMMAND` {reason}, so leave `{option}` out");
    Some(match option {
        "-w" | "--timeout" => WAIT.to_owned(),
        "-c" | "--command" => SHELL.to_owned(),
        // This can still be redis-cli's `-u`, with a URL that lacks `://`.
        "-u" => format!("{URL}; {UNLOCK}"),
        "--unlock" => UNLOCK.to_owned(),
        "-V" | "--version" => "to print the version, use `distlock --version`".to_owned(),
        "-n" | "--nb" | "--nonblock" | "--nonblocking" => leave_out("does not wait unless you pass `--wait`"),
        "-x" | "-e" | "--exclusive" => format!(
            "{}; unlike flock, it only waits for the lock if you pass `--wait DURATION`",
            leave_out("takes an exclusive lock unless you pass `--shared`")
        ),
        "-o" | "--close" => leave_out("releases its lock even if the command leaves a daemon behind"),
        "-F" | "--no-fork" => leave_out("must keep running to renew the lease, and forwards signals"),
        "--fcntl" => leave_out("locks a key instead of a file"),
        // A separate key for each range would let overlapping ranges run together.
        "--start" | "--length" => leave_out("locks a whole key, which has no byte ranges"),
        "--verbose" => leave_out("already reports why it did not get the lock"),
        _ => return None,
    })
}

/// Returns `true` for redis-cli's `-u URL`. In flock, `-u` unlocks.
fn has_url_after_u(args: &[OsString]) -> bool {
    args.windows(2).any(|pair| pair[0] == "-u" && pair[1].to_string_lossy().contains("://"))
}

/// Returns the options that follow `unknown` in a cluster such as `-xn`, because clap only reports the first.
fn rest_of_cluster(unknown: &str, args: &[OsString]) -> Vec<String> {
    let Some(Ok(first)) = unknown.strip_prefix('-').map(str::parse::<char>) else { return Vec::new() };
    // `-s` is the only known flag that can come earlier in a cluster.
    let mut clusters =
        args.iter().filter_map(|arg| Some(arg.to_str()?.strip_prefix('-')?.trim_start_matches('s')));
    let cluster = clusters.find(|cluster| cluster.starts_with(first)).unwrap_or_default();
    // These three take the rest of the cluster as their value.
    let options = cluster.split_inclusive(['w', 'c', 'E']).next().unwrap_or_default();
    options.chars().skip(1).map(|letter| format!("-{letter}")).collect()
}

/// Returns `true` for the second word of an unquoted duration, as in `--ttl 30 seconds`.
fn is_unit(word: &str) -> bool {
    word.starts_with(char::is_alphabetic)
        && distlock_core::__private::parse_duration(&format!("1{word}")).is_ok()
}

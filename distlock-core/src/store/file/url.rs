//! Parses a `file:` URL.

use std::path::{self, PathBuf};

use percent_encoding::percent_decode_str;

use crate::store::{
    overrides::Overrides,
    url::{host, query, stray},
};

/// Parses the part of a URL after `file:`, and merges its settings into `builder`. Returns an absolute path, so
/// that the locks do not move if the program changes its working directory.
pub(super) fn parse(rest: &str, builder: &mut Overrides) -> Result<PathBuf, String> {
    let (location, parameters) = stray::split_query(rest)?;
    // Unlike a database, a misspelled directory is simply created.
    stray::check_ends("path", location)?;
    let path = path_of(location, cfg!(windows))?;
    query::set_only_common("file", parameters, builder)?;
    path::absolute(&path).map_err(|error| format!("failed to resolve the lock directory `{path}`: {error}"))
}

fn path_of(location: &str, is_windows: bool) -> Result<String, String> {
    let is_separator = |char| char == '/' || (is_windows && char == '\\');
    let has_drive = |path: &str| {
        is_windows && matches!(path.as_bytes(), [drive, b':', ..] if drive.is_ascii_alphabetic())
    };
    let (path, may_be_host) = location.strip_prefix("//").map_or((location, false), |path| (path, true));
    let first = path.split(is_separator).next().unwrap_or_default();
    if first == "~" {
        return Err("a `file://` URL does not expand `~`; write out the home directory, as in \
                    `file://$HOME/locks` in a shell"
            .to_owned());
    }
    if may_be_host && !["", ".", ".."].contains(&first) && !has_drive(first) {
        return Err(host_advice(path));
    }
    let path = decoded(path)?;
    if path.is_empty() {
        return Err("a `file://` URL needs a directory, as in `file:///var/lib/shop/locks`".to_owned());
    }
    Ok(path.strip_prefix('/').filter(|path| has_drive(path)).unwrap_or(&path).to_owned())
}

fn host_advice(path: &str) -> String {
    let problem = "a `file://` URL cannot have a host name, because it only locks within this machine";
    match path.strip_prefix("localhost/") {
        Some(path) => format!("{problem}; write `file:///{path}`"),
        // Do not repeat what may be a password.
        None if path.contains([':', '@']) || host::check(path).is_err() => {
            format!("{problem}; write `file:///path`, with three slashes")
        }
        None => format!(
            "{problem}; write `file:///{path}` for an absolute path, or `file://./{path}` for a relative one"
        ),
    }
}

/// Percent-decodes a path. People paste paths without encoding them, so any other `%` stands for itself.
fn decoded(path: &str) -> Result<String, String> {
    percent_decode_str(path).decode_utf8().ok().map(String::from).filter(|path| !path.contains(char::is_control)).ok_or_else(|| {
        "the path of the `file://` URL has a control character or invalid UTF-8 after percent-decoding; encode \
         a percent sign as `%25`"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::path_of;

    #[test]
    fn paths_are_the_same_on_every_platform() {
        for (location, path) in [
            ("///var/locks", "/var/locks"),
            ("/var/locks", "/var/locks"),
            ("locks", "locks"),
            ("//./locks", "./locks"),
            ("//../locks", "../locks"),
            ("///my locks/a+b#c", "/my locks/a+b#c"),
            ("///my%20locks/caf%C3%A9%3F", "/my locks/caf\u{e9}?"),
            ("///100%/5%+5/%\u{e9}/%2520", "/100%/5%+5/%\u{e9}/%20"),
        ] {
            for is_windows in [false, true] {
                assert_eq!(path_of(location, is_windows).as_deref(), Ok(path), "{location}");
            }
        }
    }

    #[test]
    fn windows_has_drives_and_backslashes() {
        for (location, path) in [
            ("///C:/locks", "C:/locks"),
            ("///c%3A/locks", "c:/locks"),
            ("//C:/locks", "C:/locks"),
            (r"//C:\my locks", r"C:\my locks"),
            (r"///C:\locks", r"C:\locks"),
            (r"C:\locks", r"C:\locks"),
            (r"//.\locks", r".\locks"),
            (r"//\\server\share", r"\\server\share"),
        ] {
            assert_eq!(path_of(location, true).as_deref(), Ok(path), "{location}");
        }
        assert_eq!(path_of("///C:/locks", false).as_deref(), Ok("/C:/locks"));
        assert!(path_of("//C:/locks", false).is_err());
    }

    #[test]
    fn a_mistake_is_rejected_with_its_fix() {
        for (location, fix) in [
            ("//tmp/locks", "write `file:///tmp/locks` for an absolute path, or `file://./tmp/locks`"),
            ("//localhost/tmp/locks", "write `file:///tmp/locks`"),
            ("//user:secret@host/locks", "write `file:///path`"),
            ("//~/locks", "`file://$HOME/locks`"),
            ("~", "`file://$HOME/locks`"),
            ("//", "needs a directory"),
            ("", "needs a directory"),
            ("///50%de", "`%25`"),
            ("///a%00", "`%25`"),
        ] {
            for is_windows in [false, true] {
                let message = path_of(location, is_windows).unwrap_err();
                assert!(message.contains(fix) && !message.contains("secret"), "{message}");
            }
        }
    }
}

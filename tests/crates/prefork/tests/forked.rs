//! Children of a fork draw owner tokens of their own, and release nothing of their parent's.

use std::process::Command;

use test_support::{RedisServer, TempDir};

/// Asserts that the program prints this line, on Redis and on the file store.
fn prints(args: &[&str], line: &str) {
    let (server, directory) = (RedisServer::start(), TempDir::new());
    for url in [server.url(), format!("{}?response_timeout=20s", directory.lock_url())] {
        let output = Command::new(env!("CARGO_BIN_EXE_prefork")).arg(&url).args(args).output().unwrap();
        let (text, errors) =
            (String::from_utf8(output.stdout).unwrap(), String::from_utf8_lossy(&output.stderr));
        assert!(text.lines().any(|printed| printed == line), "{url}: {text}{errors}");
    }
}

#[test]
fn children_of_a_fork_exclude_each_other() {
    prints(&[], "1 of 3 workers held the key");
}

#[test]
fn the_child_of_a_fork_ends_no_lease_of_its_parent() {
    prints(&[], "the parent's lock outlasted its child: true");
}

#[test]
fn a_child_that_drops_inherited_guards_calls_and_managers_does_not_hang() {
    prints(&["drop"], "all children exited: true");
}

#[test]
fn a_child_that_drains_an_inherited_manager_does_not_hang() {
    prints(&["drain"], "all children exited: true");
}

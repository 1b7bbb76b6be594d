//! Children of a fork draw owner tokens of their own, and release nothing of their parent's.

use std::process::Command;

use test_support::{RedisServer, TempDir};

/// Asserts that the program prints this line.
fn prints_on(url: &str, args: &[&str], line: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_prefork")).arg(url).args(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.lines().any(|printed| printed == line), "{text}{}", String::from_utf8_lossy(&output.stderr));
}

fn prints(args: &[&str], line: &str) {
    prints_on(&RedisServer::start().url_with_long_timeouts(), args, line);
}

fn prints_on_files(args: &[&str], line: &str) {
    let directory = TempDir::new();
    prints_on(&format!("{}?response_timeout=20s", directory.lock_url()), args, line);
}

#[test]
fn children_of_a_fork_exclude_each_other() {
    prints(&[], "1 of 3 workers held the key");
}

#[test]
fn children_with_one_label_exclude_each_other_although_they_inherit_a_uuid_generator() {
    let (server, directory) = (RedisServer::start(), TempDir::new());
    let mut program = Command::new(env!("CARGO_BIN_EXE_prefork"));
    program.args([&server.url_with_long_timeouts(), "contend"]).current_dir(directory.path());
    let output = program.output().unwrap();
    let (text, errors) = (String::from_utf8(output.stdout).unwrap(), output.stderr);
    assert_eq!(text, "no sections overlapped: true\n", "{}", String::from_utf8_lossy(&errors));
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

#[test]
fn on_the_file_store_children_exclude_each_other_and_end_no_lease_of_their_parent() {
    prints_on_files(&[], "1 of 3 workers held the key");
    prints_on_files(&[], "the parent's lock outlasted its child: true");
}

#[test]
fn on_the_file_store_a_child_that_drains_and_drops_what_it_inherited_does_not_hang() {
    prints_on_files(&["drain"], "all children exited: true");
}

#[test]
fn a_child_that_drops_a_file_store_neither_unlocks_nor_deletes_its_parents_file() {
    prints_on_files(&["store"], "the parent's file is still locked: true");
}

#[test]
fn an_inherited_guard_is_lost_in_the_child_and_held_in_the_parent() {
    let expected = [
        "the run that forked is lost: true",
        "is held: false",
        "remaining: 0ns",
        "lost returns: true",
        "a new run is lost: true, and has run: false",
        "a pending call is lost: true",
        "a renewal is lost: true",
        "a release is lost: true",
        "the parent has its locks: true",
    ];
    let (server, directory) = (RedisServer::start(), TempDir::new());
    for url in [format!("{}?response_timeout=20s", directory.lock_url()), server.url_with_long_timeouts()] {
        let output = Command::new(env!("CARGO_BIN_EXE_prefork")).args([&url, "guard"]).output().unwrap();
        let (text, errors) = (String::from_utf8(output.stdout).unwrap(), output.stderr);
        assert_eq!(Vec::from_iter(text.lines()), expected, "{url}: {}", String::from_utf8_lossy(&errors));
    }
}

#[test]
fn a_dropped_function_is_logged_in_the_parent_but_not_in_the_child() {
    let server = RedisServer::start();
    let args = [&server.url_with_long_timeouts(), "logging"];
    let output = Command::new(env!("CARGO_BIN_EXE_prefork")).args(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("the child has exited: true\n"), "{text}");
    assert_eq!(text.matches("dropped before it finished").count(), 1, "{text}");
}

#[test]
fn a_child_cancels_no_token_of_an_inherited_election() {
    let server = RedisServer::start();
    let args = [&server.url_with_long_timeouts(), "election"];
    let output = Command::new(env!("CARGO_BIN_EXE_prefork")).args(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let expected = [
        "cancelled by the child's drop: false",
        "cancelled by the child's drain: false",
        "cancelled by the parent's drop: true",
    ];
    assert_eq!(Vec::from_iter(text.lines()), expected, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[cfg(target_os = "linux")]
fn a_child_without_descriptors_or_threads_neither_panics_nor_hangs() {
    prints(&["shortage"], "all children exited: true");
    prints_on_files(&["shortage"], "all children exited: true");
}

//! A killed PostgreSQL server leaves no System V shared memory behind. macOS only has 32 segments.

use std::{fs, process::Command};

use test_support::PostgresServer;

fn segment_of(server: &PostgresServer) -> String {
    let state = fs::read_to_string(server.socket_directory().join("data/postmaster.pid")).unwrap();
    state.lines().nth(6).unwrap().split_whitespace().nth(1).unwrap().to_owned()
}

fn exists(segment: &str) -> bool {
    let table = String::from_utf8(Command::new("ipcs").arg("-m").output().unwrap().stdout).unwrap();
    table.lines().any(|row| row.split_whitespace().nth(1) == Some(segment))
}

#[test]
fn killing_a_server_removes_its_segment_and_no_other() {
    let (mut server, other) = (PostgresServer::start(), PostgresServer::start());
    let first = segment_of(&server);
    assert!(exists(&first));
    server.kill();
    assert!(!exists(&first) && exists(&segment_of(&other)));

    server.start_again();
    let second = segment_of(&server);
    server.pause();
    drop(server);
    assert!(!exists(&second));
}

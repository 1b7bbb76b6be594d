//! `distlock run` in a terminal: the command can read input, and control keys work as they do without
//! `distlock`.

use std::{os::unix::process::ExitStatusExt, time::Duration};

use test_support::{RedisServer, eventually, in_time};

use crate::{
    SOON,
    terminal::{READS, Screen},
};

#[tokio::test]
async fn a_command_can_read_from_the_terminal() {
    let server = RedisServer::start();
    let script = "read -r line; echo \"got $line\"";
    let mut screen = Screen::distlock(&["run", "order:42", "--", "sh", "-c", script], &server.url(), 24, 80);
    screen.press("hello\r").await;
    screen.wait_for(|text| text.contains("got hello")).await;
    assert_eq!(screen.exited().await, 0);
}

// A shell can miss an interrupt that arrives between two programs, with or without `distlock`. These tests
// therefore use commands that are a single process.
#[tokio::test]
async fn the_interrupt_key_ends_a_command_that_has_not_read_anything() {
    let server = RedisServer::start();
    for script in ["echo ready; exec cat", "echo ready; exec sleep 60"] {
        let mut screen =
            Screen::distlock(&["run", "order:42", "--", "sh", "-c", script], &server.url(), 24, 80);
        screen.wait_for(|text| text.contains("ready")).await;
        screen.press("\x03").await;
        assert_eq!(screen.status().await.signal(), Some(2), "{script}");
        assert_eq!(server.keys().await, [""; 0], "{script}");
    }
}

#[tokio::test]
async fn the_interrupt_key_ends_it_at_every_moment_of_its_start() {
    let server = RedisServer::start();
    for milliseconds in 0..40 {
        let mut screen = Screen::distlock(&["run", "order:42", "--", "cat"], &server.url(), 24, 80);
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        screen.press("\x03").await;
        let status = screen.status().await;
        assert_eq!(status.signal(), Some(2), "{milliseconds} ms: {status}, {}", screen.text());
        assert_eq!(server.keys().await, [""; 0], "{milliseconds} ms");
    }
}

#[tokio::test]
async fn a_hangup_of_the_terminal_interrupts_the_command_and_prevents_a_record() {
    let server = RedisServer::start();
    let script = "trap 'exit 0' HUP; sh -c 'echo ready; exec sleep 100' & wait";
    let arguments = ["run", "order:42", "--once", "20h", "--", "sh", "-c", script];
    let mut screen = Screen::distlock(&arguments, &server.url(), 24, 80);
    screen.wait_for(|text| text.contains("ready")).await;
    let mut distlock = screen.hang_up();
    assert_eq!(in_time(SOON, distlock.wait()).await.unwrap().code(), Some(0));
    assert_eq!(server.keys().await, [""; 0], "there is neither a lock nor a completion record");
}

#[tokio::test]
async fn a_script_gets_the_terminal_back() {
    let server = RedisServer::start();
    let script = "\"$0\" run order:42 -- sh -c 'read -r line; echo \"inner $line\"'; read -r line; echo \"outer $line\"";
    let arguments = ["-c", script, env!("CARGO_BIN_EXE_distlock")];
    let mut screen = Screen::start("sh", &arguments, &server.url(), 24, 80);
    eventually(SOON, async || server.has("lock:order:42").await).await;
    screen.press("one\r").await;
    screen.wait_for(|text| text.contains("inner one")).await;
    screen.press("two\r").await;
    screen.wait_for(|text| text.contains("outer two")).await;
    assert_eq!(screen.exited().await, 0);
}

#[tokio::test]
async fn the_suspend_key_stops_the_job_and_fg_resumes_it() {
    let server = RedisServer::start();
    let arguments = ["--norc", "-i"];
    let mut screen = Screen::start("bash", &arguments, &server.url(), 40, 100);
    let distlock = env!("CARGO_BIN_EXE_distlock");
    screen.press("PS1='$ '; echo be''gun\r").await;
    screen.wait_for(|text| text.contains("begun")).await;
    screen.press(&format!("{distlock} run order:42 -- {READS}\r")).await;
    eventually(SOON, async || server.has("lock:order:42").await).await;
    screen.press("one\r").await;
    screen.wait_for(|text| text.contains("\ngot one")).await;
    screen.suspend_reader().await;
    // The second line is typed ahead at the shell's prompt, where a carriage return would not end it.
    screen.press("fg\ntwo\n").await;
    screen.wait_for(|text| text.contains("\nthen two")).await;
    screen.press("exit 3\r").await;
    assert_eq!(screen.exited().await, 3);
}

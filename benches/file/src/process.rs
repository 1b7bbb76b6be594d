//! Starts child processes, and reads the clock that they share.

use std::{env, process::Stdio, time::UNIX_EPOCH};

use tokio::process::{Child, Command};

pub(crate) fn now_ms() -> f64 {
    UNIX_EPOCH.elapsed().expect("a clock").as_secs_f64() * 1e3
}

pub(crate) fn child(arguments: &[&str]) -> Child {
    let mut command = Command::new(env::current_exe().expect("this program"));
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("a child")
}

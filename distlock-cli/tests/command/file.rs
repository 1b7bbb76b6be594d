//! The CLI on a `file://` directory, without a server.

use std::{fs, process::Stdio};

use serde_json::Value;
use test_support::{TempDir, eventually};

use crate::{
    SOON,
    process::{Outcome, Running, distlock_at, outcome},
    terminal::Screen,
    ui::Ui,
};

pub(crate) fn url(directory: &TempDir) -> String {
    format!("{}?response_timeout=20s", directory.lock_url())
}

pub(crate) async fn call(directory: &TempDir, line: &str) -> Outcome {
    outcome(&mut distlock_at(&url(directory), &line.split(' ').collect::<Vec<_>>())).await
}

/// Holds `build` until the process is dropped.
async fn hold(directory: &TempDir) -> Running {
    let url = format!("{}&owner=pod-7", url(directory));
    let arguments = ["run", "build", "--ttl", "10m", "--", "sh", "-c", "echo ready; read line"];
    Running::start(distlock_at(&url, &arguments).stdin(Stdio::piped())).await
}

/// Stores a record for the key `damaged` in an empty directory, and truncates its file.
pub(crate) async fn store_damaged_record(directory: &TempDir) {
    call(directory, "run damaged --once 1h -- true").await;
    let first_in = |folder| fs::read_dir(folder).unwrap().next().unwrap().unwrap().path();
    fs::write(first_in(first_in(directory.locks().join("records"))), "").unwrap();
}

#[tokio::test]
async fn run_who_ls_and_break_share_the_directory() {
    let directory = TempDir::new();
    let _held = hold(&directory).await;
    let busy = call(&directory, "run build -- echo ran").await;
    assert!(busy.stdout.is_empty() && busy.stderr.contains("pod-7"), "{}", busy.stderr);
    assert_eq!(call(&directory, "run build --permits 2 -- echo ran").await.stdout, "ran\n");
    for line in ["who build", "ls"] {
        let shown = call(&directory, line).await;
        assert!(shown.stdout.contains("pod-7"), "{}{}", shown.stdout, shown.stderr);
    }

    let arguments = ["run", "build", "--wait", "forever", "--", "echo", "next"];
    let mut waiter = Running::start_without_waiting(&mut distlock_at(&url(&directory), &arguments));
    eventually(SOON, async || {
        call(&directory, "who build --json").await.stdout.replace(' ', "").contains("\"waiters\":1")
    })
    .await;
    let broken = call(&directory, "break build --yes").await;
    assert_eq!(broken.status, 0, "{}", broken.stderr);
    assert_eq!(waiter.rest().await, ["next"]);
}

#[tokio::test]
async fn a_damaged_record_hides_no_other_from_ls_and_forget_removes_it() {
    let directory = TempDir::new();
    store_damaged_record(&directory).await;
    call(&directory, "run intact --once 1h -- true").await;
    let listed = call(&directory, "ls --done").await;
    assert!(listed.stdout.contains("intact") && listed.stderr.contains("is damaged"), "{}", listed.stderr);
    assert_eq!(call(&directory, "forget damaged").await.status, 0);
    assert_eq!(call(&directory, "ls --done").await.status, 0);
}

#[tokio::test]
async fn a_job_runs_once_until_it_is_forgotten() {
    let directory = TempDir::new();
    let run = async || call(&directory, "run nightly --once 1h -- echo ran").await.stdout;
    assert_eq!([run().await, run().await], ["ran\n", ""]);
    assert_eq!(call(&directory, "forget nightly").await.status, 0);
    assert_eq!(run().await, "ran\n");
}

#[tokio::test]
async fn top_and_ui_show_the_holders() {
    let directory = TempDir::new();
    let _held = hold(&directory).await;
    let mut screen = Screen::distlock(&["top"], &url(&directory), 24, 100);
    screen.wait_for(|text| text.contains("build") && text.contains("pod-7")).await;
    let page = Ui::start(&url(&directory), &[]).await;
    page.view(|view| view.to_string().contains("pod-7")).await;
}

#[tokio::test]
async fn looking_at_a_missing_directory_does_not_create_it() {
    let directory = TempDir::new();
    let listed = call(&directory, "ls").await;
    assert!(
        listed.status != 0 && listed.stderr.contains("does not exist; check the path"),
        "{}",
        listed.stderr
    );
    let checked = call(&directory, "doctor").await;
    assert!(checked.status == 0 && checked.stdout.contains("does not exist yet"), "{}", checked.stdout);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn doctor_finds_a_damaged_file() {
    let directory = TempDir::new();
    call(&directory, "run build -- true").await;
    let files = async || {
        let checked = call(&directory, "doctor --json").await;
        let report: Value = serde_json::from_str(&checked.stdout).unwrap();
        let check = report["checks"].as_array().unwrap().iter().find(|check| check["check"] == "files");
        (checked.status, check.unwrap()["state"].as_str().unwrap().to_owned())
    };
    assert_eq!(files().await, (0, "ok".to_owned()));
    fs::write(directory.locks().join("shards/00"), "garbage").unwrap();
    assert_eq!(files().await, (1, "broken".to_owned()));
}

/// Runs `doctor` in a shell with its own mounts, after `prefix`. Returns the state and the finding of `takeover`.
#[cfg(target_os = "linux")]
fn takeover_check(directory: &TempDir, prefix: &str) -> (String, String) {
    let script = format!(
        r#"{prefix} "$0" --url 'file:view/locks?response_timeout=20s' doctor --json
           status=$?; umount --quiet --lazy view; exit $status"#
    );
    fs::create_dir_all(directory.path().join("view")).unwrap();
    let mut command = std::process::Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", &script, env!("CARGO_BIN_EXE_distlock")]);
    let output = command.current_dir(directory.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let check = report["checks"].as_array().unwrap().iter().find(|check| check["check"] == "takeover");
    let check = check.unwrap_or_else(|| panic!("{report}"));
    ["state", "finding"].map(|field| check[field].as_str().unwrap().to_owned()).into()
}

#[cfg(target_os = "linux")]
#[test]
fn doctor_reports_whether_the_takeover_works_and_why_not() {
    for (prefix, expected, reason) in [
        ("", "ok", "are free at once"),
        ("mkdir -m 700 view/locks &&", "ok", "are free at once"),
        ("mkdir disk && bindfs --no-allow-other disk view &&", "weak", "virtual file system (fuse"),
        ("strace -f -o trace -e inject=flock:retval=0", "weak", "can be locked again"),
        ("mount -t tmpfs tmpfs /proc/sys &&", "weak", "boot ID"),
    ] {
        let (state, finding) = takeover_check(&TempDir::new(), prefix);
        assert!(state == expected && finding.contains(reason), "{prefix}: {state}: {finding}");
    }
}

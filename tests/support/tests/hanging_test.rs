//! `./test.sh` names a test that hangs, and ends it together with its servers and its other processes. A test that is
//! only slow keeps its result.

use std::{env, fs, future::ready, net::TcpStream, process::Command, time::Duration};

use test_support::{PgBouncer, PostgresServer, RedisServer, TempDir, eventually};

#[test]
#[ignore = "the test below runs it"]
fn hangs() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let pooler = PgBouncer::start(&postgres, 1);
    let mut child = Command::new("sleep").arg("600").spawn().unwrap();
    redis.pause();
    println!("ports: {} {} {}", redis.port(), postgres.port(), pooler.port());
    println!("child: {}", child.id());
    child.wait().unwrap();
}

/// The runner's clock only starts once the servers are up, however busy the host is.
const SCRIPT: &str = r#"
    source ../scripts/runner.sh
    period_seconds=1 periods=2
    read() {
        until grep -qsE 'child: |panicked' "$log"; do sleep 0.1; done
        builtin read "$@"
    }
    run_watched "sample hangs" "$1" "$0" --exact hangs --ignored --nocapture
"#;

#[tokio::test]
async fn a_test_that_hangs_is_named_and_fails_and_leaves_no_process() {
    let directory = TempDir::new();
    let log = directory.path().join("log");
    let output = Command::new("bash")
        .args(["-c", SCRIPT])
        .arg(env::current_exe().unwrap())
        .arg(&log)
        .output()
        .unwrap();
    let (report, log) = (String::from_utf8(output.stdout).unwrap(), fs::read_to_string(log).unwrap());
    assert!(!output.status.success() && log.contains("ended after 2 s"), "{log}");
    assert!(report.starts_with("still running after 1 s: sample hangs"), "{report}");

    let value = |name| log.split_once(name).unwrap().1.lines().next().unwrap();
    let has_ended = || {
        let state = Command::new("ps").args(["-o", "stat=", "-p", value("child: ")]).output().unwrap().stdout;
        let is_closed = |port| TcpStream::connect(format!("127.0.0.1:{port}")).is_err();
        ready((state.is_empty() || state.contains(&b'Z')) && value("ports: ").split(' ').all(is_closed))
    };
    eventually(Duration::from_secs(30), has_ended).await;
}

/// The kernel may delay the timeout of `read` by a thousandth. If input arrives in that time, Bash consumes a character,
/// and then reports the timeout. A test cannot aim at that moment, so the first timed `read` imitates it.
const LATE_TIMEOUT: &str = r#"
    source ../scripts/runner.sh
    read() {
        [ "$1" = -rt ] || { builtin read "$@"; return; }
        unset -f read
        read -rn 1
        return 142
    }
    run_watched sample "$0" sh -c "exit $1"
"#;

#[test]
fn a_test_that_ends_together_with_a_period_keeps_its_result() {
    let directory = TempDir::new();
    let log = directory.path().join("log");
    for status in [0, 101] {
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", LATE_TIMEOUT]).arg(&log).arg(status.to_string()).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
    }
}

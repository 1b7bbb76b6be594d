//! Usage errors and help output.

use test_support::RedisServer;

use crate::{
    SOON,
    process::{distlock, distlock_at, outcome, refusing_port},
    scene::{Scene, Store},
};

#[tokio::test]
async fn a_wrong_command_line_is_refused_before_anything_is_sent() {
    let (_port, port) = refusing_port();
    let mistyped = format!("redis://127.0.0.1:{port}/?tll=1");
    for (arguments, expected) in [
        (&["run", "order:42"][..], "distlock run [OPTIONS] <KEY> -- <COMMAND>"),
        (&["run", "order:42", "--ttl", "1,5s", "--", "true"], "write a fraction as `1.5h`"),
        (&["run", "order:42", "--ttl", "5x", "--", "true"], "the unit is unknown; use seconds"),
        (&["run", "order:42", "--wait", "soon", "--", "true"], "expected a number; use seconds"),
        (&["run", "order:42", "--ttl", "30", "seconds", "--", "true"], "quote a duration that has a space"),
        (&["run", "order:42", "--max-hold", "0", "--", "true"], "no time to run"),
        (&["run", "order:42", "--done-exit-code", "0", "--", "true"], "--once <DURATION>"),
        (&["run", "nightly", "./report.sh", "--all"], "put `--` before the command: `-- ./report.sh`"),
        (&["run", "nightly", "--wait", "5m", "sh", "-c", "x"], "put `--` before the command: `-- sh`"),
        (&["walk"], "unrecognized subcommand 'walk'"),
        (&["run", "--url", &mistyped, "order:42", "--", "true"], "did you mean `ttl`?"),
    ] {
        let outcome = outcome(&mut distlock(arguments)).await;
        assert_eq!(outcome.status, 64, "{arguments:?}: {}", outcome.stderr);
        assert!(outcome.stderr.contains(expected), "{arguments:?}: {}", outcome.stderr);
        assert_eq!(outcome.stdout, "");
    }
}

#[tokio::test]
async fn a_key_or_a_ttl_that_cannot_be_used_is_refused() {
    let server = RedisServer::start();
    for (arguments, expected) in [
        (&["run", "", "--", "true"][..], "invalid lock key"),
        (&["run", "order:42", "--ttl", "1ms", "--", "true"], "invalid --ttl 1ms"),
        (&["run", "order:42", "--ttl", "9999h", "--", "true"], "invalid --ttl 9999h"),
        (&["run", "nightly", "--at-least", "20h", "--", "true"], "invalid --at-least 20h"),
        (&["run", "nightly", "--once", "9999h", "--", "true"], "invalid --once 9999h for `nightly`: must"),
        (&["run", "nightly", "--at-least", "90m", "--ttl", "1h", "--", "true"], "exceeds the ttl of 1h,"),
    ] {
        let outcome = outcome(&mut distlock_at(&server.url(), arguments)).await;
        assert_eq!(outcome.status, 64, "{}", outcome.stderr);
        assert!(outcome.stderr.contains(expected), "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn without_arguments_the_commands_are_listed() {
    let outcome = outcome(&mut distlock(&[])).await;
    assert_eq!((outcome.status, &*outcome.stdout), (64, ""));
    for expected in ["Usage: distlock", "  who ", "Examples:"] {
        assert!(outcome.stderr.contains(expected), "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn help_is_written_to_standard_output() {
    let outcome = outcome(&mut distlock(&["run", "--help"])).await;
    assert_eq!(outcome.status, 0);
    let help = outcome.stdout.replace('\n', " ");
    for expected in [
        "DISTLOCK_FENCE",
        "kills your command immediately if the lease has expired",
        "kill -9",
        "KillMode=mixed",
    ] {
        assert!(help.contains(expected), "{}", outcome.stdout);
    }
}

#[tokio::test]
async fn the_flags_and_subcommands_of_other_tools_get_one_tip() {
    for (line, tip) in [
        ("run k --timeout 5 -- true", "use `--wait DURATION` to limit the wait for the lock, or `--max-hold"),
        ("run --timeout=5 k -- true", "`--max-hold"),
        ("run -w 5 k -- true", "--wait DURATION"),
        ("run k -w5 -- true", "--wait DURATION"),
        ("-w 5 k true", "`distlock run KEY --wait DURATION"),
        ("run -n k -- true", "does not wait unless"),
        ("run k --nonblock -- true", "does not wait unless"),
        ("run k -c true", "`set -eo pipefail`, and use `distlock run KEY -- ./SCRIPT`"),
        ("run k --command=true", "`set -eo pipefail`, and use `distlock run KEY -- ./SCRIPT`"),
        ("run -u k", "`distlock break KEY`"),
        ("run --unlock k", "`distlock break KEY`"),
        ("run -u localhost:6379 k -- true", "`--url URL`"),
        ("run -x k -- true", "unlike flock, it only waits for the lock if you pass `--wait DURATION`"),
        ("run --start 0 k -- true", "has no byte ranges, so leave `--start` out"),
        ("run --length=100 k -- true", "has no byte ranges, so leave `--length` out"),
        ("run -V", "`distlock --version`"),
        ("run --version", "`distlock --version`"),
        ("run -xw5 k -- true", "--wait DURATION"),
        ("run k -nc true", "`set -eo pipefail`, and use `distlock run KEY -- ./SCRIPT`"),
        ("run --fence k -- true", "'--fenced'"),
        ("wait k --wait 5", "`--timeout DURATION`"),
        ("unlock k", "`distlock break KEY`"),
        ("release k", "`distlock break KEY`"),
        ("run k --once 20h --and l -- true", "nest two runs"),
        ("run k --and l --once 20h -- true", "nest two runs"),
    ] {
        let outcome = outcome(&mut distlock(&line.split(' ').collect::<Vec<_>>())).await;
        assert_eq!(
            (outcome.status, outcome.stderr.matches("tip:").count()),
            (64, 1),
            "{line}: {}",
            outcome.stderr
        );
        assert!(outcome.stderr.contains(tip), "{line}: {}", outcome.stderr);
    }
}

#[tokio::test]
async fn a_url_after_the_u_flag_of_redis_cli_gets_a_tip_that_works() {
    for line in
        ["-u memory:// ls", "ls -u memory://", "run -u memory:// k -- true", "run k -u memory:// -- true"]
    {
        let error = outcome(&mut distlock(&line.split(' ').collect::<Vec<_>>())).await.stderr;
        let tips: Vec<_> = error.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect();
        assert_eq!(tips, ["to specify the store, use `--url URL`"], "{line}: {error}");
        let corrected = line.replace("-u", "--url");
        let outcome = outcome(&mut distlock(&corrected.split(' ').collect::<Vec<_>>())).await;
        assert_eq!(outcome.status, 0, "{corrected}: {}", outcome.stderr);
    }
}

#[tokio::test]
async fn the_tip_names_each_flag_of_flock_that_can_be_left_out() {
    let alone =
        ["-x", "-e", "--exclusive", "-n", "--nb", "-o", "--close", "-F", "--no-fork", "--fcntl", "--verbose"];
    let clusters =
        [("-xn", "-x -n"), ("-nx", "-n -x"), ("-sno", "-n -o"), ("-enE0", "-e -n"), ("-xcecho", "-x")];
    for (argument, expected) in alone.map(|flag| (flag, flag)).into_iter().chain(clusters) {
        for arguments in [["run", argument, "k", "--", "true"], ["run", "k", argument, "--", "true"]] {
            let outcome = outcome(&mut distlock(&arguments)).await;
            let flags: Vec<_> = outcome
                .stderr
                .split("so leave `")
                .skip(1)
                .filter_map(|rest| rest.split('`').next())
                .collect();
            assert_eq!((outcome.status, &*flags.join(" ")), (64, expected), "{}", outcome.stderr);
        }
    }
}

#[tokio::test]
async fn the_script_in_the_tip_for_a_shell_string_does_not_record_a_failed_pipe() {
    let tip = outcome(&mut distlock(&["run", "k", "-c", "echo a | cat"])).await.stderr;
    let quoted: Vec<_> = tip.split('`').skip(1).step_by(2).collect();
    let (first_line, command) = (quoted[0], quoted[1].replace("KEY", "KEY --once 1h"));
    let scene = Scene::new(Store::Redis);
    for (pipe, status, output) in [("false | cat", 1, ""), ("echo a | cat", 0, "a\n")] {
        scene.write("SCRIPT", &format!("{first_line}\n{pipe}"));
        let outcome = scene.call(&command).await;
        assert_eq!((outcome.status, &*outcome.stdout), (status, output), "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn an_unknown_flag_is_not_suggested_as_the_command() {
    for flag in ["-z", "--zzz"] {
        let outcome = outcome(&mut distlock(&["run", "k", flag, "--", "true"])).await;
        assert!(outcome.status == 64 && !outcome.stderr.contains("tip:"), "{}", outcome.stderr);
    }
}

#[tokio::test]
async fn durations_are_accepted_as_people_type_them() {
    let server = RedisServer::start();
    for (ttl, seconds) in
        [("90sec", 90), ("1hr", 3_600), ("1day", 86_400), ("90 seconds", 90), ("1.5h", 5_400)]
    {
        let arguments = ["run", ttl, "--ttl", ttl, "--at-least", ttl, "--", "true"];
        assert_eq!(outcome(&mut distlock_at(&server.url(), &arguments)).await.status, 0, "{ttl}");
        let left: u64 = server.command(&["TTL", &format!("lock:{ttl}")]).await;
        assert!((seconds - SOON.as_secs()..=seconds).contains(&left), "{ttl}: {left}");
    }
}

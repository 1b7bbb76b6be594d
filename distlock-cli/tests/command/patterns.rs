//! An argument with `*` is not a pattern. A person is told so, and a script sees no difference.

use test_support::{RedisServer, eventually};

use crate::{
    SOON,
    process::{DISTLOCK, distlock_at, outcome},
    terminal::Screen,
};

const HINT: &str = "`backup:*` is not a pattern";

/// Each command that looks for its last argument, and its exit status if it finds nothing.
const COMMANDS: [(&str, i32); 10] = [
    ("ls", 0),
    ("ls --held", 0),
    ("ls --done", 0),
    ("ls --all", 0),
    ("ls --json", 0),
    ("who", 1),
    ("who --json", 1),
    ("wait", 0),
    ("wait --json", 0),
    ("break", 1),
];

async fn server_with(key: &str) -> RedisServer {
    let server = RedisServer::start();
    server.command::<()>(&["SET", &format!("lock:{key}"), "x"]).await;
    server
}

/// Starts `distlock` in a terminal, with a shell's quotes and redirections.
fn start(server: &RedisServer, arguments: &str) -> Screen {
    let script = format!(r#"exec "$0" {arguments}"#);
    Screen::start("sh", &["-c", &script, DISTLOCK], &server.url_with_long_timeouts(), 40, 200)
}

/// Returns the exit status, and what the terminal shows.
async fn in_terminal(server: &RedisServer, arguments: &str) -> (i32, String) {
    let mut screen = start(server, arguments);
    (screen.exited().await, screen.text())
}

#[tokio::test]
async fn a_person_is_told_that_an_argument_is_not_a_pattern() {
    let server = server_with("backup:eu").await;
    for (command, expected) in COMMANDS {
        let (status, text) = in_terminal(&server, &format!("{command} 'backup:*'")).await;
        assert_eq!((status, text.matches(HINT).count()), (expected, 1), "{command}: {text}");

        for arguments in ["'backup:*' 2>/dev/null", "'backup:*' >/dev/null", "backup:us"] {
            let (status, text) = in_terminal(&server, &format!("{command} {arguments}")).await;
            assert_eq!(
                (status, text.contains("pattern")),
                (expected, false),
                "{command} {arguments}: {text}"
            );
        }
    }
}

#[tokio::test]
async fn a_key_that_contains_an_asterisk_is_found_without_a_hint() {
    let server = server_with("backup:*").await;
    let once = ["run", "report:*", "--once", "1h", "--", "true"];
    assert_eq!(outcome(&mut distlock_at(&server.url_with_long_timeouts(), &once)).await.status, 0);
    for arguments in [
        "ls 'backup:*'",
        "ls --all 'backup:*'",
        "ls --json 'backup:*'",
        "who 'backup:*'",
        "wait 'backup:*' --timeout 100ms",
        "ls --done 'report:*'",
        "ls --all 'report:*'",
        "who 'report:*'",
    ] {
        let (_, text) = in_terminal(&server, arguments).await;
        assert!(text.contains(":*") && !text.contains("pattern"), "{arguments}: {text}");
    }

    // Nor is there a hint if `wait` has found the key held, and then free.
    let (reads, mut waiting) = (async || server.calls(&["pttl"]).await, start(&server, "wait 'backup:*'"));
    let before = reads().await;
    eventually(SOON, async || reads().await > before + 10).await;
    server.command::<()>(&["DEL", "lock:backup:*"]).await;
    assert_eq!((waiting.exited().await, waiting.text()), (0, String::new()));
}

#[tokio::test]
async fn an_empty_list_names_its_prefix() {
    let server = server_with("backup:eu").await;
    for (prefix, shown) in [("order:", "`order:`"), ("\"$(printf '\\033[2J*')\"", "[2J*`")] {
        let (_, text) = in_terminal(&server, &format!("ls {prefix}")).await;
        assert!(text.contains("no locks are held with the prefix `") && text.contains(shown), "{text}");
    }
    let (_, text) = in_terminal(&RedisServer::start(), "ls").await;
    assert!(text.contains("no locks are held; add `--done`"), "{text}");
}

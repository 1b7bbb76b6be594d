//! How `ls`, `who`, `top` and `ui` show a key.

use serde_json::Value;
use test_support::RedisServer;

use crate::{
    process::{distlock_at, outcome},
    terminal::Screen,
    ui::Ui,
};

/// Each key, and how it is shown.
const KEYS: [(&str, &str); 11] = [
    ("invoice 7", "invoice 7"),
    (" invoice 7", r"\u{20}invoice 7"),
    ("invoice 7 ", r"invoice 7\u{20}"),
    ("invoice  7", r"invoice\u{20}\u{20}7"),
    ("invoice\u{a0}7", r"invoice\u{a0}7"),
    ("שלום:1", r"שלום\u{3a}1"),
    ("1:שלום", "1:שלום"),
    ("job\u{200b}", r"job\u{200b}"),
    (r"job\u{200b}", r"job\u{5c}u{200b}"),
    ("हिन्दी:कुंजी", "हिन्दी:कुंजी"),
    ("ที่นั่ง:12", "ที่นั่ง:12"),
];

#[tokio::test]
async fn every_command_shows_a_key_in_the_same_way_and_json_has_the_exact_key() {
    let server = RedisServer::start();
    for (key, _) in KEYS {
        server.command::<()>(&["SET", &format!("lock:{key}"), "x"]).await;
    }
    let url = server.url_with_long_timeouts();
    let stdout = async |arguments: &[&str]| outcome(&mut distlock_at(&url, arguments)).await.stdout;
    let (table, objects) = (stdout(&["ls"]).await, stdout(&["ls", "--json"]).await);
    let objects: Vec<Value> = objects.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let view = Ui::start(&url, &[]).await.first_view().await;
    let mut top = Screen::distlock(&["top"], &url, 24, 100);
    for (key, shown) in KEYS {
        let has_row = |text: &str| text.lines().any(|line| line.starts_with(&format!("{shown}  ")));
        assert!(has_row(&table), "{shown}:\n{table}");
        top.wait_for(has_row).await;
        let details = stdout(&["who", key]).await;
        assert!(details.starts_with(&format!("key         {shown}\n")), "{details}");
        let rows = view["rows"].as_array().unwrap();
        assert!(rows.iter().any(|row| row["key"] == key && row["shown_key"] == shown), "{shown}: {view}");

        assert!(objects.iter().any(|object| object["key"] == key), "{shown}: {objects:?}");
        let object: Value = serde_json::from_str(&stdout(&["who", key, "--json"]).await).unwrap();
        assert_eq!(object["key"], key);
    }
}

#[tokio::test]
async fn a_key_that_was_copied_with_its_escapes_gets_a_hint_to_json() {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    let call = async |arguments: &[&str]| outcome(&mut distlock_at(&url, arguments)).await;
    assert_eq!(call(&["run", "invoice\u{a0}7", "--once", "1h", "--", "true"]).await.status, 0);
    for command in ["who", "forget"] {
        // The second key is what a shell makes of the first without quotes.
        for (key, has_hint) in [(r"invoice\u{a0}7", true), ("invoiceu{a0}7", true), ("invoice 7", false)] {
            let found = call(&[command, key]).await;
            let is_hinted = found.stderr.contains("`distlock ls --json`");
            assert_eq!((found.status, is_hinted), (1, has_hint), "{command} {key}: {}", found.stderr);
        }
    }
    let record: Value = serde_json::from_str(&call(&["ls", "--json"]).await.stdout).unwrap();
    assert_eq!(call(&["forget", record["key"].as_str().unwrap()]).await.status, 0);
}

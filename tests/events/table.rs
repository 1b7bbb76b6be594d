//! All events: the lines of `tests/tidy/messages.txt` that begin with a level.

const MESSAGES: &str = include_str!("../tidy/messages.txt");
/// The files with the tests that produce events.
const TESTS: [&str; 11] = [
    include_str!("file.rs"),
    include_str!("idempotency.rs"),
    include_str!("leaders.rs"),
    include_str!("memory.rs"),
    include_str!("opened_stores.rs"),
    include_str!("outages.rs"),
    include_str!("postgres.rs"),
    include_str!("servers.rs"),
    include_str!("../postgres/outages.rs"),
    include_str!("../postgres_connecting/environment.rs"),
    include_str!("../postgres_connecting/fallback.rs"),
];

/// `tidy` checks that the list has every event of the source.
#[test]
fn each_event_is_produced_by_a_test() {
    let levels = ["ERROR", "WARN", "INFO", "DEBUG"];
    let events = MESSAGES.lines().filter_map(|line| line.split_once(' '));
    let events: Vec<_> = events.filter(|(level, _)| levels.contains(level)).collect();
    for (_, message) in &events {
        let text = format!("\"{message}\"");
        assert!(TESTS.iter().any(|test| test.contains(&text)), "no test produces {text}");
    }
    assert!(events.len() > 20, "the list has {} events", events.len());
}

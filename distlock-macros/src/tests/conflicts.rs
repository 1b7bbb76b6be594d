//! Tests the attribute against the repository's table of conflicting options.

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/support/conflicting_options.rs"));

fn argument(option: &str) -> &str {
    match option {
        "keys" => r#"keys = ["a", "b"]"#,
        "once" => "once = 60, detach",
        "at_least" => "at_least = 1",
        "lock_delay" => "lock_delay = 1",
        "max_hold" => "max_hold = 60",
        _ => option,
    }
}

#[test]
fn the_attribute_rejects_the_listed_pairs_and_no_others() {
    let function = "async fn work() -> Result<(), LockError> { Ok(()) }".parse().unwrap();
    for (pair, is_rejected) in cases(Attribute) {
        let mut arguments: Vec<_> =
            pair.into_iter().filter(|option| *option != "no-wait").map(argument).collect();
        if !pair.contains(&"keys") {
            arguments.push(r#"key = "a""#);
        }
        if !pair.contains(&"no-wait") {
            arguments.push("wait = 1");
        }
        let output = crate::attribute(arguments.join(", ").parse().unwrap(), &function).to_string();
        assert_eq!(output.contains("compile_error"), is_rejected, "{pair:?}: {output}");
        assert_eq!(output.contains("cannot be combined"), is_rejected, "{pair:?}: {output}");
    }
}

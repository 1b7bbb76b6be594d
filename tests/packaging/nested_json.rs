//! Parses a map that a client has chosen, as distlock does when it compares a function's result with the committed one.
//!
//! `minimums.sh` runs this with the oldest serde_json. If any crate enables `raw_value`, as axum does, serde_json parses the
//! string under one special key as JSON. Old versions restarted their recursion limit there, and overflowed the stack.

fn main() {
    let mut json = String::from("0");
    for _ in 0..100 {
        let escaped = json.replace('\\', "\\u005c").replace('"', "\\u0022");
        let (open, close) = ("[".repeat(100), "]".repeat(100));
        json = format!(r#"{open}{{"$serde_json::private::RawValue":"{escaped}"}}{close}"#);
    }
    // A new thread has the stack size of tokio's workers.
    let parser = std::thread::spawn(move || serde_json::from_str::<serde_json::Value>(&json).is_ok());
    assert!(!parser.join().unwrap(), "serde_json has ignored its recursion limit");
}

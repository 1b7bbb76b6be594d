//! Which bodies have the same content, although their bytes differ.

use distlock::{IdempotencyKey, LockError};

use super::*;

const JSON: &str = "application/json";
const REPLAYED: &str = "200 1 replayed";
const REUSED: &str = "422 key-reused";

/// A `Content-Type` and a body.
type Content = (String, Vec<u8>);

fn pay_for((content_type, body): Content) -> Request {
    let headers = [("customer", "7"), ("idempotency-key", "a"), ("content-type", &content_type)];
    request("POST", "/pay", &headers, body)
}

fn json(text: &str) -> Content {
    (JSON.to_owned(), text.into())
}

/// Builds a form from parts that start with their headers.
fn form(boundary: &str, parts: &[&[u8]]) -> Content {
    let delimiter = format!("--{boundary}").into_bytes();
    let mut body: Vec<u8> =
        parts.iter().flat_map(|part| [&delimiter[..], b"\r\n", part, b"\r\n"].concat()).collect();
    body.extend([&delimiter[..], b"--\r\n"].concat());
    (format!("multipart/form-data; boundary={boundary}"), body)
}

/// Returns what `retry` gets after `first`.
async fn outcome(first: Content, retry: Content) -> String {
    let app = App::taking(SECOND, layer());
    assert_eq!(app.send(pay_for(first)).await.summary(), "200 1");
    app.send(pay_for(retry)).await.summary()
}

#[tokio::test(start_paused = true)]
async fn json_is_replayed_whatever_its_field_order_whitespace_and_escapes() {
    for (first, retry) in [
        (r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#),
        (r#"[{"a":{"x":[],"y":{}},"b":null}]"#, " [ {\"b\" : null ,\r\n\t\"a\" : {\"y\":{ },\"x\":[ ]}} ] "),
        (r#"{"é/":"\"é\\"}"#, r#"{"\u00e9\/":"\u0022\u00E9\\"}"#),
        (
            r#"{"a":1e999,"b":123456789012345678901234567890}"#,
            r#"{"b":123456789012345678901234567890,"a":1e999}"#,
        ),
        (r#"{"a":1,"b":0,"a":2}"#, r#"{"b":0,"a":1,"a":2}"#),
    ] {
        assert_eq!(outcome(json(first), json(retry)).await, REPLAYED, "{first} and {retry}");
    }
    for content_type in ["Application/JSON; charset=utf-8", "application/merge-patch+json"] {
        let [first, retry] = ["[1,2]", "[1, 2]"].map(|text| (content_type.to_owned(), text.into()));
        assert_eq!(outcome(first, retry).await, REPLAYED, "{content_type}");
    }
}

#[tokio::test(start_paused = true)]
async fn json_with_different_content_gets_422() {
    for (first, retry) in [
        (r#"{"a":1,"b":2}"#, r#"{"a":2,"b":1}"#),
        ("[1,2]", "[2,1]"),
        ("[1,23]", "[12,3]"),
        ("[[1],2]", "[[1,2]]"),
        ("[1]", r#"["1"]"#),
        ("{}", "[]"),
        (r#"["a b"]"#, r#"["ab"]"#),
        (r#"{"a":{"b":1},"c":2}"#, r#"{"a":{"b":1,"c":2}}"#),
        (r#"{"a":null}"#, "{}"),
        // As `f64`, the numbers of each pair are equal.
        ("[123456789012345678901234567890]", "[123456789012345678901234567891]"),
        ("[0.1]", "[0.10000000000000000001]"),
        // Some parsers take the first of two fields with one name, and some the last.
        (r#"{"a":1,"a":2}"#, r#"{"a":2,"a":1}"#),
        (r#"{"a":1,"\u0061":2}"#, r#"{"\u0061":2,"a":1}"#),
        (r#"{"a":1,"a":2}"#, r#"{"a":2}"#),
        (r#"["\ud800"]"#, r#"["\ud801"]"#),
        ("[1,2]", "[1 2]"),
        ("{} 1", "{} 2"),
    ] {
        assert_eq!(outcome(json(first), json(retry)).await, REUSED, "{first} and {retry}");
    }
    let [first, retry] = [b"\"\xfe\"", b"\"\xff\""].map(|bytes| (JSON.to_owned(), bytes.to_vec()));
    assert_eq!(outcome(first, retry).await, REUSED);
    let [first, retry] = ["[1,2]", "[1, 2]"].map(|text| ("text/plain".to_owned(), text.into()));
    assert_eq!(outcome(first, retry).await, REUSED);
}

#[tokio::test(start_paused = true)]
async fn equal_content_for_another_method_path_or_query_gets_422() {
    let app = App::taking(SECOND, layer());
    assert_eq!(app.send(pay_for(json("[1,2]"))).await.summary(), "200 1");
    let headers = [("customer", "7"), ("idempotency-key", "a"), ("content-type", JSON)];
    for (method, uri) in [("PUT", "/pay"), ("POST", "/refund"), ("POST", "/pay?q")] {
        assert_eq!(
            app.send(request(method, uri, &headers, "[1, 2]")).await.summary(),
            REUSED,
            "{method} {uri}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_form_is_replayed_whatever_its_boundary() {
    let parts: [&[u8]; 2] = [b"Content-Disposition: form-data; name=\"one\"\r\n\r\n500", b"\r\n\xff\0\r\n--"];
    assert_eq!(outcome(form("one", &parts), form("----another", &parts)).await, REPLAYED);
    let quoted = ("Multipart/Form-Data; charset=utf-8; Boundary=\"a=b\"".to_owned(), form("a=b", &parts).1);
    assert_eq!(outcome(form("one", &parts), quoted).await, REPLAYED);
}

#[tokio::test(start_paused = true)]
async fn a_form_with_different_content_gets_422() {
    let pairs: [[&[&[u8]]; 2]; 6] = [
        [&[b"\r\n\xfe"], &[b"\r\n\xff"]],
        [&[b"\r\n1", b"\r\n2"], &[b"\r\n2", b"\r\n1"]],
        [&[b"\r\n1", b"\r\n2"], &[b"\r\n1\r\n2"]],
        [&[b"name: x\r\n\r\n1"], &[b"name: y\r\n\r\n1"]],
        // Each file contains its form's boundary.
        [&[b"\r\npay one"], &[b"\r\npay two"]],
        [&[b"\r\n\r\n--one!"], &[b"\r\n\r\n--two!"]],
    ];
    for [first, retry] in pairs {
        assert_eq!(outcome(form("one", first), form("two", retry)).await, REUSED, "{first:?} and {retry:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_that_is_too_deep_or_malformed_is_compared_byte_for_byte() {
    let deep = |depth: usize, inner: &str| json(&[&"[".repeat(depth), inner, &"]".repeat(depth)].concat());
    assert_eq!(outcome(deep(128, "1"), deep(128, " 1")).await, REPLAYED);
    assert_eq!(outcome(deep(129, "1"), deep(129, " 1")).await, REUSED);
    let objects = json(&[r#"{"":"#.repeat(200_000), "1".into(), "}".repeat(200_000)].concat());
    let unfinished = (form("one", &[]).0, b"--one\r\n\r\n500".to_vec());
    for content in [deep(500_000, "1"), objects, json(r#"{"a":"\"#), json(""), unfinished] {
        assert_eq!(outcome(content.clone(), content).await, REPLAYED);
    }
}

// The hashes of the record of `STORED_JSON`. A change would keep other versions from replaying a record.
const STORED_JSON: &str = r#"{"to":"b", "cents":[500]}"#;
const SCHEME: &str = "0c19bbb884c2f3e7c8ce7c653b891cb6f383f961d30abb1b6ffe8d84fd972c18";
const BYTES: &str = "3ca8c79721966a66b70a38d2107dacfb920fd58293014c8cf00d6ccd60c747a9";
const CONTENT: &str = "082e15c4c83dbf74e3df0fc974cf10edb95e84726ba3d8c09bbed8beb7c62db8";

async fn hashes_of(content: Content) -> Vec<String> {
    let locks = LockManager::in_memory();
    App::taking(SECOND, layer_on(&locks)).send(pay_for(content)).await;
    let record = locks.lock(IdempotencyKey::new("7", "a").lock_key()).once(SOON).acquire_once().await;
    let Err(LockError::AlreadyDone { result, .. }) = record else { panic!("{record:?}") };
    result.lines().next().unwrap().split(' ').map(str::to_owned).collect()
}

#[tokio::test(start_paused = true)]
async fn the_hashes_of_a_record_do_not_change() {
    assert_eq!(hashes_of(json(STORED_JSON)).await, ["sha256", SCHEME, BYTES, CONTENT]);
    let of_form = "486c0bb1b877aae496d9350b4d2ee8598fc3ec79796446e17356c188618e608d";
    assert_eq!(hashes_of(form("one", &[b"\r\n500"])).await[3], of_form);
}

#[tokio::test(start_paused = true)]
async fn a_record_without_a_content_hash_is_replayed_to_the_same_bytes_and_gives_no_422_to_other_json() {
    let locks = LockManager::in_memory();
    let guard = locks.lock(IdempotencyKey::new("7", "a").lock_key()).once(SOON).acquire_once().await.unwrap();
    // This is what fe8ac7b4 stores.
    guard.finish_once(Some(format!("sha256 {SCHEME} {BYTES} {BYTES}\ntext:200\n\n\n1"))).await;
    let app = App::taking(SECOND, layer_on(&locks));
    assert_eq!(app.send(pay_for(json(STORED_JSON))).await.summary(), REPLAYED);
    assert_eq!(app.send(pay_for(json(r#"{"cents":[500],"to":"b"}"#))).await.summary(), "409 already-done");
    assert_eq!(app.runs(), 0);
}

#[tokio::test(start_paused = true)]
async fn json_after_another_kind_of_body_gets_422() {
    assert_eq!(outcome(("text/plain".to_owned(), "500".into()), json("900")).await, REUSED);
}

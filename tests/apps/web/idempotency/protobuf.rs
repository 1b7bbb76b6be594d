//! Retries of a gRPC call whose bytes differ from those of the first call.

use std::io::Read;

use distlock::{IdempotencyKey, LockError};
use flate2::{
    Compression,
    read::{GzEncoder, ZlibEncoder},
};

use super::*;

const REPLAYED: &str = "replayed";
const INVALID_ARGUMENT: &str = "3";
const ALREADY_EXISTS: &str = "6";

const GRPC: [(&str, &str); 1] = [("content-type", "application/grpc")];

fn varint(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
    bytes
}

fn integer(number: usize, value: usize) -> Vec<u8> {
    [varint(number << 3), varint(value)].concat()
}

/// Encodes a string or a nested message.
fn field(number: usize, value: impl AsRef<[u8]>) -> Vec<u8> {
    [&varint((number << 3) | 2), &varint(value.as_ref().len()), value.as_ref()].concat()
}

/// Encodes a map as prost does, which omits an empty key or value.
fn map(number: usize, entries: &[(&str, &str)]) -> Vec<u8> {
    let unless_empty = |number, text: &str| if text.is_empty() { Vec::new() } else { field(number, text) };
    let entry = |&(key, value)| field(number, [unless_empty(1, key), unless_empty(2, value)].concat());
    entries.iter().flat_map(entry).collect()
}

const LABELS: [(&str, &str); 3] = [("team", "sales"), ("region", "eu"), ("", "")];

/// Returns the labels in each order but the original one.
fn reordered_labels() -> [[(&'static str, &'static str); 3]; 5] {
    [[0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].map(|order| order.map(|index| LABELS[index]))
}

fn payment(cents: usize, labels: &[(&str, &str)]) -> Vec<u8> {
    [integer(1, cents), map(3, labels)].concat()
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()
}

fn call(path: &str, headers: &[(&str, &str)], body: Vec<u8>) -> Request {
    request("POST", path, &[headers, &[("customer", "7"), ("idempotency-key", "a")]].concat(), body)
}

fn grpc(message: &[u8]) -> Request {
    call("/pay", &GRPC, framed(message))
}

/// Returns `REPLAYED`, or the code of the layer's error.
async fn status(app: &App, retry: Request) -> String {
    let reply = app.send(retry).await;
    if reply.is_replay { REPLAYED } else { reply.headers["grpc-status"].to_str().unwrap() }.to_owned()
}

/// Returns what `retry` gets after `first`.
async fn outcome(first: Request, retry: Request) -> String {
    let app = App::taking(SECOND, layer());
    assert_eq!(app.send(first).await.summary(), "200 1");
    let status = status(&app, retry).await;
    assert_eq!(app.runs(), 1);
    status
}

#[tokio::test(start_paused = true)]
async fn a_retry_whose_map_has_another_order_gets_already_exists() {
    let first = payment(500, &LABELS);
    assert_eq!(outcome(grpc(&first), grpc(&first)).await, REPLAYED);
    let places: [fn(Vec<u8>) -> Vec<u8>; 5] = [
        |payment| payment,
        |payment| field(20, field(4, payment)),
        // An item of a list, and the value of another map.
        |payment| [field(5, integer(3, 1)), field(5, payment)].concat(),
        |payment| field(1, [field(1, "key"), field(2, payment)].concat()),
        // After a `double`, a `float` and a group.
        |payment| [&b"\x2112345678\x2d1234\x33\x38\x01\x34"[..], &payment].concat(),
    ];
    for (index, place) in places.into_iter().enumerate() {
        for labels in reordered_labels() {
            let (first, retry) = (place(first.clone()), place(payment(500, &labels)));
            assert_eq!(outcome(grpc(&first), grpc(&retry)).await, ALREADY_EXISTS, "{index}: {labels:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_whose_fields_have_another_order_gets_already_exists() {
    let (cents, names) = (integer(1, 500), [field(4, "alice"), field(4, "bob")].concat());
    let (first, retry) = ([&cents[..], &names].concat(), [&names[..], &cents].concat());
    assert_eq!(outcome(grpc(&first), grpc(&retry)).await, ALREADY_EXISTS);
    assert_eq!(outcome(grpc(&field(7, first)), grpc(&field(7, retry))).await, ALREADY_EXISTS);
}

#[tokio::test(start_paused = true)]
async fn other_values_get_invalid_argument_even_if_they_consist_of_the_same_bytes() {
    let two = |first: Vec<u8>, second: Vec<u8>| [first, second].concat();
    let step = |cents| field(1, integer(3, cents));
    let pairs = [
        (payment(500, &LABELS), payment(900, &reordered_labels()[0])),
        // The varints 81 82 03 and 82 81 03.
        (payment(49_409, &LABELS), payment(49_282, &LABELS)),
        (field(1, "19.00"), field(1, "91.00")),
        // Each of these strings is also a valid message, with the same two fields.
        (field(1, "8102"), field(1, "0281")),
        (two(integer(1, 7), integer(2, 9)), two(integer(1, 9), integer(2, 7))),
        (two(field(1, "alice"), field(2, "bob")), two(field(1, "bob"), field(2, "alice"))),
        (two(field(1, "alice"), field(1, "bob")), two(field(1, "bob"), field(1, "alice"))),
        (two(step(1), step(2)), two(step(2), step(1))),
        (map(1, &[("a", "1"), ("b", "2")]), map(1, &[("a", "2"), ("b", "1")])),
        (map(1, &[("a", "1"), ("a", "1")]), map(1, &[("b", "2"), ("b", "2")])),
        (b"\xffno message 12".to_vec(), b"\xffno message 21".to_vec()),
    ];
    for (first, retry) in pairs {
        assert_eq!(outcome(grpc(&first), grpc(&retry)).await, INVALID_ARGUMENT, "{first:?} and {retry:?}");
    }
    let refund = call("/refund", &GRPC, framed(&payment(500, &reordered_labels()[0])));
    assert_eq!(outcome(grpc(&payment(500, &LABELS)), refund).await, INVALID_ARGUMENT);
}

#[tokio::test(start_paused = true)]
async fn the_order_of_a_calls_messages_matters() {
    let upload =
        |amounts: [usize; 2]| call("/pay", &GRPC, amounts.map(|cents| framed(&integer(1, cents))).concat());
    assert_eq!(outcome(upload([5, 9]), upload([9, 5])).await, INVALID_ARGUMENT);
}

/// Returns a call with one message that has the flag for compression.
fn flagged(encoding: &str, message: &[u8]) -> Request {
    call("/pay", &[GRPC[0], ("grpc-encoding", encoding)], [&[1], &framed(message)[1..]].concat())
}

fn compressed(encoding: &str, message: &[u8]) -> Request {
    let mut sent = Vec::new();
    match encoding {
        "gzip" => GzEncoder::new(message, Compression::fast()).read_to_end(&mut sent).unwrap(),
        _ => ZlibEncoder::new(message, Compression::fast()).read_to_end(&mut sent).unwrap(),
    };
    flagged(encoding, &sent)
}

#[tokio::test(start_paused = true)]
async fn a_compressed_call_is_compared_by_its_content() {
    for encoding in ["gzip", "deflate"] {
        let pay = |cents, labels| compressed(encoding, &payment(cents, labels));
        let reordered = reordered_labels()[0];
        assert_eq!(outcome(pay(500, &LABELS), pay(500, &LABELS)).await, REPLAYED, "{encoding}");
        assert_eq!(outcome(pay(500, &LABELS), pay(500, &reordered)).await, ALREADY_EXISTS, "{encoding}");
        assert_eq!(outcome(pay(500, &LABELS), pay(900, &LABELS)).await, INVALID_ARGUMENT, "{encoding}");
        let uncompressed = grpc(&payment(500, &reordered));
        assert_eq!(outcome(pay(500, &LABELS), uncompressed).await, ALREADY_EXISTS, "{encoding}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_the_layer_cannot_decompress_is_only_replayed_to_the_same_bytes() {
    // An unknown compression, and invalid data.
    for encoding in ["zstd", "gzip", "identity"] {
        let pay = |message| flagged(encoding, message);
        assert_eq!(outcome(pay(b"abc"), pay(b"abc")).await, REPLAYED, "{encoding}");
        assert_eq!(outcome(pay(b"abc"), pay(b"wxyz")).await, ALREADY_EXISTS, "{encoding}");
    }
    // The layer stops decompressing at `max_request_bytes`, so it never sees the difference.
    let huge = |cents| compressed("gzip", &[field(4, vec![b'a'; 3 << 20]), integer(1, cents)].concat());
    assert_eq!(outcome(huge(5), huge(9)).await, ALREADY_EXISTS);
}

#[tokio::test(start_paused = true)]
async fn grpc_web_and_json_messages_are_compared_by_their_content_too() {
    // Each row has a first body, the same content in another order, and other content.
    let binary = [(5, 7, false), (5, 7, true), (7, 5, false)].map(|(one, two, is_reversed)| {
        let (one, two) = (integer(1, one), integer(2, two));
        framed(&if is_reversed { [two, one] } else { [one, two] }.concat())
    });
    let base64 = ["AAAAAAQIBRAH", "AAAAAAQQBwgF", "AAAAAAQIBxAF"].map(Vec::from);
    let json =
        [r#"{"a":5,"b":7}"#, r#"{"b":7,"a":5}"#, r#"{"a":7,"b":5}"#].map(|text| framed(text.as_bytes()));
    for (content_type, [first, reordered, other]) in [
        ("application/grpc-web+proto", binary),
        ("application/grpc-web-text", base64),
        ("application/grpc+json", json),
    ] {
        let pay = |body: &[u8]| call("/pay", &[("content-type", content_type)], body.to_vec());
        assert_eq!(outcome(pay(&first), pay(&reordered)).await, ALREADY_EXISTS, "{content_type}");
        assert_eq!(outcome(pay(&first), pay(&other)).await, INVALID_ARGUMENT, "{content_type}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deep_or_malformed_message_is_replayed_to_the_same_bytes() {
    let deep = (0..10_000).fold(Vec::new(), |inner, _| field(1, inner));
    let too_long = [&[0x0a][..], &varint(usize::MAX)].concat();
    for body in
        [framed(&deep), framed(&too_long), framed(&[0xff; 11]), framed(b"{"), vec![0, 0xff, 0, 0, 0], vec![]]
    {
        let first = call("/pay", &GRPC, body.clone());
        assert_eq!(outcome(first, call("/pay", &GRPC, body)).await, REPLAYED);
    }
}

// The hashes of the record of `payment(500, &LABELS)`. ca5c9213 stores and compares the same first two.
const SCHEME: &str = "0c19bbb884c2f3e7c8ce7c653b891cb6f383f961d30abb1b6ffe8d84fd972c18";
const BYTES: &str = "eb47f740a28a5591595084c1d44e39c521a7ea08162e024a7fb008b7fb7ec17d";
const MESSAGES: &str = "ea494931bf44a005985123cb9f547096ae358dc4e641cd1ca8994c5ffce8e110";
/// What ca5c9213 stores instead of `MESSAGES`.
const BYTES_AGAIN: &str = "4851e4ff3ca62036273d106ab93419c0924c8b352adf3b74297cda4f3c4b6234";

#[tokio::test(start_paused = true)]
async fn the_hashes_of_a_calls_record_do_not_change() {
    let locks = LockManager::in_memory();
    App::taking(SECOND, layer_on(&locks)).send(grpc(&payment(500, &LABELS))).await;
    let record = locks.lock(IdempotencyKey::new("7", "a").lock_key()).once(SOON).acquire_once().await;
    let Err(LockError::AlreadyDone { result, .. }) = record else { panic!("{record:?}") };
    assert_eq!(result.lines().next().unwrap(), format!("sha256 {SCHEME} {BYTES} {MESSAGES}"));
}

#[tokio::test(start_paused = true)]
async fn a_record_without_a_hash_of_the_messages_is_replayed_to_the_same_bytes() {
    let locks = LockManager::in_memory();
    let guard = locks.lock(IdempotencyKey::new("7", "a").lock_key()).once(SOON).acquire_once().await.unwrap();
    guard.finish_once(Some(format!("sha256 {SCHEME} {BYTES} {BYTES_AGAIN}\ntext:200\n\n\n1"))).await;
    let app = App::taking(SECOND, layer_on(&locks));
    assert_eq!(status(&app, grpc(&payment(500, &LABELS))).await, REPLAYED);
    assert_eq!(status(&app, grpc(&payment(900, &LABELS))).await, INVALID_ARGUMENT);
    assert_eq!(app.runs(), 0);
}

//! Which requests count as the same, and which are rejected or pass through.

use axum::{
    Extension,
    http::{HeaderName, HeaderValue},
    routing::post,
};
use distlock::IdempotencyKey;

use super::*;

#[tokio::test(start_paused = true)]
async fn one_line_without_annotations_makes_a_route_idempotent() {
    let locks = LockManager::in_memory();
    #[expect(clippy::redundant_closure, reason = "the closure's type must be inferred")]
    let router = Router::new()
        .route("/pay", post(async |Extension(key): Extension<IdempotencyKey>| key.to_string()))
        .route_layer(distlock::IdempotencyLayer::new(locks, |parts| customer_of(parts)));
    let app = App { router, runs: Arc::default() };
    // The SHA-256 hash of `1:7:a`. Records that are already stored depend on it.
    let key = "da55fe78818e73e4e937f266dcc180e547fd4f9d2aee84abbcc7e6b006774930";
    assert_eq!(app.send(pay("a")).await.summary(), format!("200 {key}"));
    assert_eq!(app.send(pay("a")).await.summary(), format!("200 {key} replayed"));
    assert_eq!(IdempotencyKey::new("7", "a").as_str(), key);
}

#[tokio::test(start_paused = true)]
async fn callers_never_share_a_response_however_caller_and_key_are_split() {
    let app = App::taking(SECOND, layer());
    let pairs = [("a:b", "c"), ("a", "b:c"), ("ab", "c"), ("a", "bc"), ("a", "c"), ("1:a", "c")];
    for replayed in ["", " replayed"] {
        for (run, (customer, key)) in (1..).zip(pairs) {
            let request = request("POST", "/pay", &[("customer", customer), ("idempotency-key", key)], "");
            assert_eq!(app.send(request).await.summary(), format!("200 {run}{replayed}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_caller_gets_401_and_its_body_is_not_read() {
    for required in [true, false] {
        let app = App::taking(SECOND, layer().require_key(required));
        for headers in [&[("idempotency-key", "a")][..], &[("customer", ""), ("idempotency-key", "a")], &[]] {
            let reply = app.send(request("POST", "/pay", headers, stalled())).await;
            assert_eq!(reply.summary(), "401 unauthenticated");
        }
        assert_eq!(app.runs(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_quoted_key_equals_the_unquoted_key() {
    let app = App::taking(SECOND, layer());
    let longest = "x".repeat(255);
    let pairs = [("a", r#""a""#), (r#"a "b\"#, r#""a \"b\\""#), (&longest, &format!(r#""{longest}""#))];
    for (run, (plain, quoted)) in (1..).zip(pairs) {
        assert_eq!(app.send(pay(plain)).await.summary(), format!("200 {run}"));
        assert_eq!(app.send(pay(quoted)).await.summary(), format!("200 {run} replayed"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_parameters_of_a_quoted_key_are_ignored() {
    let app = App::taking(SECOND, layer().require_key(false));
    assert_eq!(app.send(pay("a")).await.summary(), "200 1");
    for key in [r#""a";x=1"#, r#""a";x"#, r#""a";*x"#, r#""a"; x=?1;y=:YQ==:"#, r#""a";x="b, \";c";y=%"d""#] {
        assert_eq!(app.send(pay(key)).await.summary(), "200 1 replayed", "{key}");
    }
    for key in [r#""a";"#, r#""a";=1"#, r#""a";x="b"#, r#""a";x=1, "b""#, r#""a";x=1,"b""#, r#""a" ;x"#] {
        assert_eq!(app.send(pay(key)).await.summary(), "400 invalid-key", "{key}");
    }
    // An unquoted key has no parameters.
    assert_eq!(app.send(pay("a;x=1")).await.summary(), "200 2");
}

#[tokio::test(start_paused = true)]
async fn the_key_can_come_from_another_header_and_errors_name_that_header() {
    let app = App::taking(SECOND, layer().key_header(HeaderName::from_static("x-request-key")));
    let with_key = |key| request("POST", "/pay", &[("customer", "7"), ("X-Request-Key", key)], "");
    for expected in ["200 1", "200 1 replayed"] {
        assert_eq!(app.send(with_key("a")).await.summary(), expected);
    }
    for (request, expected) in [(pay("a"), "400 missing-key"), (with_key(""), "400 invalid-key")] {
        let reply = app.send(request).await;
        assert_eq!(reply.summary(), expected);
        assert!(String::from_utf8_lossy(&reply.body).contains(" x-request-key header"), "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_401_has_a_challenge() {
    let basic = r#"Basic realm="shop""#;
    for (layer, challenge) in
        [(layer(), "Bearer"), (layer().www_authenticate(HeaderValue::from_static(basic)), basic)]
    {
        let reply = App::taking(SECOND, layer).send(request("POST", "/pay", &[], "")).await;
        assert_eq!(reply.headers["www-authenticate"], challenge);
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_key_gets_400_even_if_keys_are_optional() {
    let app = App::taking(SECOND, layer().require_key(false));
    for key in ["", r#""""#, "\"", r#""a"#, r#""a"b"#, r#""a\n""#, "a\tb", "é", &"x".repeat(256)] {
        assert_eq!(app.send(pay(key)).await.summary(), "400 invalid-key", "{key}");
    }
    let two = [("customer", "7"), ("idempotency-key", "a"), ("idempotency-key", "b")];
    assert_eq!(app.send(request("POST", "/pay", &two, "")).await.summary(), "400 invalid-key");
    assert_eq!(app.runs(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_appends_its_key_gets_400_and_does_not_run_the_handler() {
    let app = App::taking(SECOND, layer());
    assert_eq!(app.send(pay("k")).await.summary(), "200 1");
    for key in ["k, k", "k,k", "k, k, k", r#""k", "k""#] {
        assert_eq!(app.send(pay(key)).await.summary(), "400 invalid-key", "{key}");
    }
    assert_eq!(app.send(pay(r#""a,b""#)).await.summary(), "200 2");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_stands_for_a_missing_value_gets_400() {
    let app = App::taking(SECOND, layer().require_key(false));
    let nil_uuid = "00000000-0000-0000-0000-000000000000";
    for key in [
        "undefined",
        r#""undefined""#,
        "null",
        "NULL",
        "None",
        "nil",
        "<nil>",
        "NaN",
        "[object Object]",
        nil_uuid,
    ] {
        assert_eq!(app.send(pay(key)).await.summary(), "400 invalid-key", "{key}");
    }
    assert_eq!(app.send(pay("annulled")).await.summary(), "200 1");
}

#[tokio::test(start_paused = true)]
async fn a_missing_key_gets_400_or_passes_through_if_keys_are_optional() {
    let without_key = || request("POST", "/pay", &[("customer", "7")], "");
    assert_eq!(App::taking(SECOND, layer()).send(without_key()).await.summary(), "400 missing-key");
    let app = App::taking(SECOND, layer().require_key(false));
    for (request, expected) in [
        (without_key(), "200 1"),
        (without_key(), "200 2"),
        (pay("a"), "200 3"),
        (pay("a"), "200 3 replayed"),
    ] {
        assert_eq!(app.send(request).await.summary(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn safe_methods_pass_through_and_all_others_are_recorded() {
    let app = App::taking(SECOND, layer());
    for method in ["GET", "HEAD", "OPTIONS", "TRACE", "POST", "PUT", "PATCH", "DELETE"] {
        let is_safe = !method.starts_with(['P', 'D']);
        let headers = [("customer", "7"), ("idempotency-key", method)];
        assert!(!app.send(request(method, "/pay", &headers, "")).await.is_replay);
        assert_eq!(app.send(request(method, "/pay", &headers, "")).await.is_replay, !is_safe, "{method}");
        assert_eq!(app.send(request(method, "/pay", &[], "")).await.status, if is_safe { 200 } else { 401 });
    }
}

#[tokio::test(start_paused = true)]
async fn the_same_key_with_another_method_path_query_or_body_gets_422() {
    let app = App::taking(SECOND, layer());
    let headers = [("customer", "7"), ("idempotency-key", "a")];
    assert_eq!(app.send(request("POST", "/pay?q", &headers, "995")).await.summary(), "200 1");
    for (method, uri, body) in [
        ("PUT", "/pay?q", "995"),
        ("POST", "/refund?q", "995"),
        ("POST", "/pay?r", "995"),
        ("POST", "/pay?q", "996"),
        ("POST", "/pay?q9", "95"),
    ] {
        assert_eq!(app.send(request(method, uri, &headers, body)).await.summary(), "422 key-reused");
    }
    // HTTP/2 adds the authority to the URI, and a proxy may split the body differently.
    let retry = request("POST", "https://shop.test/pay?q", &headers, chunks(SECOND, &["9", "", "95"]));
    assert_eq!(app.send(retry).await.summary(), "200 1 replayed");
}

#[tokio::test(start_paused = true)]
async fn the_prefix_of_a_nested_router_is_part_of_the_fingerprint() {
    let mut app = App::taking(SECOND, layer());
    app.router = Router::new().nest("/accounts/{id}", app.router);
    for (account, expected) in [(1, "200 1"), (2, "422 key-reused"), (1, "200 1 replayed")] {
        let headers = [("customer", "7"), ("idempotency-key", "a")];
        let request = request("POST", &format!("/accounts/{account}/pay"), &headers, "");
        assert_eq!(app.send(request).await.summary(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_handler_receives_the_whole_body_and_its_trailers() {
    let app = App::new(layer(), async |_, request| request.into_body());
    let trailers = HeaderMap::from_iter([("checksum".parse().unwrap(), 7.into())]);
    let body = chunks(SECOND, &["a", "b"]).with_trailers(std::future::ready(Some(Ok(trailers.clone()))));
    let echo = app.send(pay_with("a", Body::new(body))).await;
    assert_eq!((echo.summary().as_str(), echo.trailers), ("200 ab", Some(trailers)));
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_waits_for_the_running_request_or_gets_409() {
    for (layer, seconds, duplicate, other) in [
        (layer(), 9, "200 1 replayed", "422 key-reused"),
        (layer(), 11, "409 busy", "409 busy"),
        (layer().wait(Duration::ZERO), 1, "409 busy", "409 busy"),
        (layer().wait(60 * SECOND), 59, "200 1 replayed", "422 key-reused"),
    ] {
        let app = App::taking(seconds * SECOND, layer);
        let first = tokio::spawn(app.send(pay("a")));
        sleep(SECOND / 10).await;
        let replies = tokio::join!(app.send(pay("a")), app.send(pay_with("a", "1")));
        assert_eq!([replies.0.summary(), replies.1.summary()], [duplicate, other]);
        assert_eq!(replies.0.headers.contains_key("retry-after"), duplicate == "409 busy");
        assert_eq!((first.await.unwrap().summary().as_str(), app.runs()), ("200 1", 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_can_be_used_again_after_the_window() {
    for (layer, window) in [(layer(), 24 * 3600 * SECOND), (layer().window(60 * SECOND), 60 * SECOND)] {
        let app = App::taking(Duration::ZERO, layer);
        assert_eq!(app.send(pay("a")).await.summary(), "200 1");
        sleep(window.saturating_sub(SECOND)).await;
        assert_eq!(app.send(pay("a")).await.summary(), "200 1 replayed");
        sleep(2 * SECOND).await;
        assert_eq!(app.send(pay("a")).await.summary(), "200 2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_the_layer_did_not_write_gets_409_and_the_handler_does_not_run() {
    let locks = LockManager::in_memory();
    let lock = locks.lock(IdempotencyKey::new("7", "a").lock_key()).once(SOON);
    lock.acquire_once().await.unwrap().complete().await.unwrap();
    assert_eq!(App::taking(SECOND, layer_on(&locks)).send(pay("a")).await.summary(), "409 already-done");
}

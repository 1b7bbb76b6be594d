//! What is recorded of a response, and what its client and the retries receive.

use std::{future::ready, task::Poll};

use axum::{
    Extension, Json,
    body::HttpBody,
    http::{HeaderValue, StatusCode},
    response::AppendHeaders,
    routing::post,
};
use distlock::HandlerResponse;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_replay_has_the_same_status_headers_body_and_trailers_byte_for_byte() {
    let cases: [(&[u8], &[u8]); 5] = [
        (b"text", b"{\"a\":1}"),
        (b"", b""),
        (b" a:\tb ", b"\n\nx:y\r\n\n\0"),
        (b"caf\xe9", "é".as_bytes()),
        (b"text", b"\xff\xfe\x80"),
    ];
    for (value, body) in cases {
        let mut fields = HeaderMap::new();
        for (name, value) in [("link", &b"z"[..]), ("odd", value), ("link", b"a"), ("link", b"z")] {
            fields.append(name, HeaderValue::from_bytes(value).unwrap());
        }
        let sent = fields.clone();
        let app = App::new(layer(), move |_, _| {
            let body = Body::new(Body::from(body).with_trailers(ready(Some(Ok(sent.clone())))));
            ready((StatusCode::CREATED, sent.clone(), body))
        });
        for is_replay in [false, true] {
            let reply = app.send(pay("a")).await;
            let (headers, trailers) = (fields.clone(), Some(fields.clone()));
            assert_eq!(reply, Reply { status: 201, is_replay, headers, trailers, body: body.into() });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cookies_hop_by_hop_headers_and_extensions_only_reach_the_first_client() {
    let headers = [
        ("set-cookie", "session=secret"),
        ("connection", "close, X-Hop"),
        ("connection", "x-other-hop"),
        ("x-hop", "1"),
        ("x-other-hop", "1"),
        ("keep-alive", "timeout=5"),
        ("upgrade", "h2c"),
        ("transfer-encoding", "chunked"),
        ("location", "/payments/1"),
    ];
    let app = App::new(layer(), move |_, _| {
        ready((AppendHeaders(headers), Extension(7_u8), chunks(Duration::ZERO, &["paid"])))
    });
    let first = app.call(pay("a")).await;
    assert_eq!((first.headers().len(), first.extensions().get()), (headers.len(), Some(&7_u8)));
    let replay = app.call(pay("a")).await;
    let mut names: Vec<_> = replay.headers().keys().map(ToString::to_string).collect();
    names.sort();
    assert_eq!(names, ["idempotent-replayed", "location"]);
    assert_eq!(replay.extensions().get::<u8>(), None);
}

/// Returns the statuses after which a retry runs the handler again.
async fn not_recorded(layer: IdempotencyLayer) -> Vec<u16> {
    let app = App::new(layer, async |_, request| {
        StatusCode::from_bytes(request.headers()["idempotency-key"].as_bytes()).unwrap()
    });
    let mut statuses = Vec::new();
    for status in 200..600 {
        let key = status.to_string();
        let (first, retry) = (app.send(pay(&key)).await, app.send(pay(&key)).await);
        assert_eq!([first.status, retry.status], [status; 2]);
        statuses.extend((!retry.is_replay).then_some(status));
    }
    assert_eq!(app.runs(), 400 + statuses.len());
    statuses
}

#[tokio::test(start_paused = true)]
async fn retryable_statuses_are_not_recorded_unless_configured() {
    let below_500 =
        [307, 308, 401, 403, 404, 405, 406, 407, 408, 409, 411, 412, 415, 421, 423, 425, 426, 428, 429, 431];
    let expected: Vec<u16> = below_500.into_iter().chain(500..600).collect();
    assert_eq!(not_recorded(layer()).await, expected);
    assert_eq!(not_recorded(layer().record_response_if(|_| true)).await, expected);
    let whole = layer().record_if(|_| true).record_response_if(|response| response.status() != 402);
    assert_eq!(not_recorded(whole).await, [402]);
    assert_eq!(not_recorded(layer().record_if(|status| status != 402)).await, [402]);
}

#[tokio::test(start_paused = true)]
async fn a_payment_challenge_is_not_recorded_but_a_declined_card_is() {
    for (header, body, after_payment) in [
        ("www-authenticate", "", "200 paid"),
        ("payment-required", "", "200 paid"),
        ("x-other", r#"{"x402Version":1,"accepts":[]}"#, "200 paid"),
        ("x-other", "declined", "402 declined replayed"),
    ] {
        let app = App::new(layer(), move |run, _| async move {
            match run {
                1 => (StatusCode::PAYMENT_REQUIRED, [(header, "terms")], body).into_response(),
                _ => "paid".into_response(),
            }
        });
        assert_eq!(app.send(pay("a")).await.status, 402);
        assert_eq!(app.send(pay("a")).await.summary(), after_payment, "{header} {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_with_a_corrected_header_runs_the_handler() {
    let router = Router::new().route("/pay", post(async |Json(cents): Json<u32>| cents.to_string()));
    let app = App { router: router.route_layer(layer()), runs: Arc::default() };
    assert_eq!(app.send(pay("a")).await.status, 415);
    for expected in ["200 995", "200 995 replayed"] {
        let mut corrected = pay("a");
        corrected.headers_mut().insert("content-type", HeaderValue::from_static("application/json"));
        assert_eq!(app.send(corrected).await.summary(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_instance_does_not_replay_the_404_or_405_of_an_old_instance() {
    let layer = layer();
    let old = Router::new().route("/pay", axum::routing::get(async || "form")).layer(layer.clone());
    let (old, new) = (App { router: old, runs: Arc::default() }, App::taking(SECOND, layer));
    for (path, status, expected) in [("/pay", 405, "200 1"), ("/refund", 404, "200 2")] {
        let send = || request("POST", path, &[("customer", "7"), ("idempotency-key", path)], "");
        assert_eq!(old.send(send()).await.status, status);
        assert_eq!(new.send(send()).await.summary(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_response_that_is_not_recorded_the_key_accepts_another_body() {
    let app =
        App::new(layer(), async |run, _| if run == 1 { StatusCode::BAD_GATEWAY } else { StatusCode::OK });
    for (body, status) in [("1", 502), ("2", 200), ("1", 422)] {
        assert_eq!(app.send(pay_with("a", body)).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_condition_sees_the_headers_extensions_body_and_trailers() {
    let conditions: [fn(&HandlerResponse<'_>) -> bool; 4] = [
        |response| response.headers()["run"] == "2",
        |response| response.extensions().get() == Some(&2_usize),
        |response| response.body() == Some(b"run 2"),
        |response| response.trailers().unwrap()["run"] == "2",
    ];
    for condition in conditions {
        let app = App::new(layer().record_response_if(condition), async |run, _| {
            let fields = HeaderMap::from_iter([("run".parse().unwrap(), run.into())]);
            let body = chunks(SECOND / 10, &["run ", &run.to_string()]);
            (fields.clone(), Extension(run), Body::new(body.with_trailers(ready(Some(Ok(fields))))))
        });
        for expected in ["200 run 1", "200 run 2", "200 run 2 replayed"] {
            assert_eq!(app.send(pay("a")).await.summary(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_condition_sees_no_partial_body_and_still_decides() {
    for (is_recorded, retry) in [(true, "409 already-done"), (false, "200 abc")] {
        for limited in [layer().max_response_bytes(2), layer().response_body_timeout(SECOND / 4)] {
            let layer = limited.record_response_if(move |response| {
                assert_eq!(response.body(), None);
                is_recorded
            });
            let app = App::new(layer, |_, _| ready(chunks(SECOND / 10, &["a", "b", "c"])));
            assert_eq!(app.send(pay("a")).await.summary(), "200 abc");
            assert_eq!(app.send(pay("a")).await.summary(), retry);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_response_arrives_intact_and_its_retries_get_409() {
    for (limit, is_default) in [(256 << 10, true), (10, false)] {
        for (extra, is_streamed) in [(0, false), (0, true), (1, false), (1, true), (100, true)] {
            let text: String = ('a'..='z').cycle().take(limit + extra).collect();
            let sent = text.clone();
            let layer = if is_default { layer() } else { layer().max_response_bytes(limit) };
            let app = App::new(layer, move |_, _| {
                let middle = sent.len().min(limit + 1);
                let parts = [&sent[..4], &sent[4..middle], &sent[middle..]];
                ready(if is_streamed { chunks(Duration::ZERO, &parts) } else { Body::from(sent.clone()) })
            });
            let first = app.call(pay("a")).await;
            assert_eq!(first.body().size_hint().exact(), (!is_streamed).then_some(text.len() as u64));
            assert!(Reply::of(first).await.body == text);
            let retry = app.send(pay("a")).await;
            if extra == 0 {
                assert!(retry.is_replay && retry.body == text);
            } else {
                assert_eq!(retry.summary(), "409 already-done");
                assert!(!retry.headers.contains_key("retry-after"));
            }
            assert_eq!(app.send(pay_with("a", "1")).await.summary(), "422 key-reused");
            assert_eq!(app.runs(), 1);
        }
    }
}

/// A server relies on both to decide when a response is complete.
#[tokio::test(start_paused = true)]
async fn a_response_body_reports_its_remaining_length_and_its_end() {
    for layer in [layer(), layer().max_response_bytes(2)] {
        let mut body = App::new(layer, async |_, _| "abc").call(pay("a")).await.into_body();
        assert_eq!((body.size_hint().exact(), body.is_end_stream()), (Some(3), false));
        body.frame().await.unwrap().unwrap();
        assert_eq!((body.size_hint().exact(), body.is_end_stream()), (Some(0), true));
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_with_huge_headers_is_not_stored() {
    let app = App::new(layer(), async |_, _| [("echo", "x".repeat(70_000))]);
    assert_eq!(app.send(pay("a")).await.headers["echo"].len(), 70_000);
    assert_eq!(app.send(pay("a")).await.summary(), "409 already-done");
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_still_streaming_arrives_intact_and_its_retries_get_409() {
    for (layer, pause, retry) in [
        (layer(), 300, "200 abc replayed"),
        (layer(), 400, "409 already-done"),
        // The handler's timeout does not apply to the body.
        (layer().handler_timeout(SECOND / 2), 400, "409 already-done"),
        (layer().response_body_timeout(2 * SECOND), 400, "200 abc replayed"),
    ] {
        let pause = Duration::from_millis(pause);
        let app = App::new(layer, move |_, _| ready(chunks(pause, &["a", "b", "c"])));
        let first = app.call(pay("a")).await;
        assert_eq!(app.send(pay("a")).await.summary(), retry);
        assert_eq!(Reply::of(first).await.summary(), "200 abc");
    }
}

#[tokio::test]
async fn an_endless_body_of_empty_chunks_does_not_block_the_runtime() {
    let endless = || Body::from_stream(stream::repeat_with(|| Ok::<_, io::Error>("")));
    let app = App::new(layer().response_body_timeout(SECOND / 100), move |_, _| ready(endless()));
    assert_eq!(app.call(pay("a")).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_response_body_that_fails_or_panics_fails_for_its_client_and_the_handler_does_not_run_again() {
    let bodies: [fn() -> Body; 2] = [
        || chunks(Duration::ZERO, &["a", "!"]),
        || {
            let panics =
                stream::poll_fn(|_| -> Poll<Option<io::Result<&'static str>>> { panic!("in the body") });
            Body::from_stream(stream::iter([Ok("a")]).chain(panics))
        },
    ];
    for body in bodies {
        let app = App::new(layer(), move |_, _| ready(body()));
        let mut first = app.call(pay("a")).await.into_body().into_data_stream();
        assert_eq!(first.next().await.unwrap().unwrap(), "a");
        first.next().await.unwrap().unwrap_err();
        assert_eq!(app.send(pay("a")).await.summary(), "409 already-done");
    }
}

//! gRPC calls, whose status is a header or a trailer of an HTTP 200 response.

use std::future::ready;

use axum::http::HeaderValue;

use super::*;

/// Returns the codes that are replayed, if the handler sends them as a trailer or as a header.
async fn recorded(layer: IdempotencyLayer, as_trailer: bool) -> Vec<u16> {
    let app = App::new(layer, move |_, request| {
        let code = request.headers()["idempotency-key"].clone();
        let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), code)]);
        ready(if as_trailer {
            let message = chunks(SECOND / 10, &["message"]);
            Response::new(Body::new(message.with_trailers(ready(Some(Ok(status))))))
        } else {
            status.into_response()
        })
    });
    let mut codes = Vec::new();
    // 17 is not defined, and clients treat it as UNKNOWN.
    for code in 0..=17 {
        let key = code.to_string();
        let (first, retry) = (app.send(pay(&key)).await, app.send(pay(&key)).await);
        codes.extend(retry.is_replay.then_some(code));
        for reply in [first, retry] {
            assert_eq!(reply.trailers.unwrap_or(reply.headers)["grpc-status"], key);
        }
    }
    assert_eq!(app.runs(), 2 * 18 - codes.len());
    codes
}

#[tokio::test(start_paused = true)]
async fn a_transient_failure_is_not_recorded_whether_it_is_a_header_or_a_trailer() {
    for as_trailer in [false, true] {
        for layer in [layer(), layer().record_if(|status| status.is_success())] {
            assert_eq!(recorded(layer, as_trailer).await, [0, 3, 5, 6, 9, 11]);
        }
        assert_eq!(recorded(layer().record_response_if(|_| true), as_trailer).await.len(), 18);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_fails_after_the_body_timeout_is_recorded() {
    let app = App::new(layer(), async |_, _| {
        let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 14.into())]);
        Body::new(chunks(2 * SECOND, &["message"]).with_trailers(ready(Some(Ok(status)))))
    });
    assert_eq!(app.send(pay("a")).await.trailers.unwrap()["grpc-status"], "14");
    assert_eq!(app.send(pay("a")).await.summary(), "409 already-done");
}

/// Sends a request as a gRPC call that the layer rejects, and returns the code.
async fn rejection(app: &App, mut request: Request) -> u16 {
    request.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc+proto"));
    let Reply { status, headers, body, .. } = app.send(request).await;
    assert_eq!((status, body.len()), (200, 0));
    assert_eq!(headers["content-type"], "application/grpc+proto");
    assert!(!headers["grpc-message"].is_empty());
    headers["grpc-status"].to_str().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_grpc_client_gets_the_layers_errors_as_statuses() {
    let app = App::taking(60 * SECOND, layer().max_request_bytes(3).max_response_bytes(0));
    assert_eq!(rejection(&app, request("POST", "/pay", &[], "")).await, 16);
    assert_eq!(rejection(&app, pay("")).await, 3);
    assert_eq!(rejection(&app, pay_with("a", "1234")).await, 8);
    assert_eq!(rejection(&app, pay_with("a", stalled())).await, 4);
    let first = tokio::spawn(app.send(pay("a")));
    sleep(SECOND).await;
    assert_eq!(rejection(&app, pay("a")).await, 10);
    first.await.unwrap();
    assert_eq!(rejection(&app, pay("a")).await, 6);
    assert_eq!(rejection(&app, pay_with("a", "1")).await, 3);
    assert_eq!(rejection(&App::taking(SECOND, layer().max_concurrency(0)), pay("a")).await, 14);
    assert_eq!(rejection(&App::taking(2 * SECOND, layer().handler_timeout(SECOND)), pay("a")).await, 13);
}

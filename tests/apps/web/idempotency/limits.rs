//! A client cannot exhaust the process.

use tokio::{task::JoinSet, time::timeout};
use tower::{Layer, limit::ConcurrencyLimit};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_large_request_gets_413_without_being_read_to_its_end() {
    for (layer, limit) in [(layer(), 2 << 20), (layer().max_request_bytes(10), 10)] {
        let app = App::taking(SECOND, layer);
        let mut announced = pay_with("a", stalled());
        announced.headers_mut().insert("content-length", (limit + 1).into());
        let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, io::Error>(vec![0; 4096])));
        for request in [announced, pay_with("a", endless), pay_with("a", vec![0; limit + 1])] {
            assert_eq!(app.send(request).await.summary(), "413 body-too-large");
        }
        assert_eq!(app.send(pay_with("a", vec![0; limit])).await.summary(), "200 1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_or_broken_request_body_does_not_use_up_the_key() {
    for (layer, limit) in [(layer(), 30 * SECOND), (layer().request_body_timeout(SECOND), SECOND)] {
        let app = App::taking(SECOND, layer);
        let send = async |parts| app.send(pay_with("a", chunks(limit * 2 / 5, parts))).await.summary();
        assert_eq!(send(&["9", "9", "5"]).await, "408 body-timed-out");
        assert_eq!(send(&["9", "!"]).await, "400 body-failed");
        assert_eq!(send(&["9", "95"]).await, "200 1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_that_ends_before_its_announced_length_does_not_use_up_the_key() {
    let app = App::taking(SECOND, layer());
    let send = async |key, body| {
        let mut request = pay_with(key, body);
        request.headers_mut().insert("content-length", 8.into());
        app.send(request).await.summary()
    };
    assert_eq!(send("a", chunks(SECOND, &["1234"])).await, "400 body-failed");
    assert_eq!(send("a", chunks(SECOND, &["1234", "5678"])).await, "200 1");
    // Middleware has replaced these bodies, and left the header.
    assert_eq!(send("b", Body::from("1234")).await, "200 2");
    assert_eq!(send("c", chunks(SECOND, &["123456789"])).await, "200 3");
}

#[tokio::test(start_paused = true)]
async fn an_inner_concurrency_limit_counts_handlers_but_not_uploads_or_waiting_duplicates() {
    let started = Arc::new(AtomicUsize::new(0));
    let runs = Arc::clone(&started);
    let handler = service_fn(move |_: Request| {
        runs.fetch_add(1, SeqCst);
        std::future::pending::<Result<Response, Infallible>>()
    });
    let service = layer().layer(ConcurrencyLimit::new(handler, 2));
    let mut requests = JoinSet::new();
    for (request, runs) in
        [(pay("a"), 1), (pay("a"), 1), (pay_with("b", stalled()), 1), (pay("c"), 2), (pay("d"), 2)]
    {
        requests.spawn(service.clone().oneshot(request));
        sleep(SECOND).await;
        assert_eq!(started.load(SeqCst), runs);
    }
}

#[tokio::test(start_paused = true)]
async fn beyond_1024_running_handlers_a_request_gets_503_even_if_their_clients_are_gone() {
    let app = App::taking(60 * SECOND, layer());
    let requests: JoinSet<_> = (0..1024).map(|key| app.send(pay(&key.to_string()))).collect();
    sleep(SECOND).await;
    drop(requests);
    sleep(SECOND).await;
    assert_eq!(app.runs(), 1024);
    // Another route shares the limit.
    let refund = |body| request("POST", "/refund", &[("customer", "8"), ("idempotency-key", "a")], body);
    let rejected = app.send(refund(stalled())).await;
    assert_eq!(rejected.summary(), "503 overloaded");
    assert_eq!(rejected.headers["retry-after"], "1");
    sleep(60 * SECOND).await;
    assert_eq!(app.send(refund(Body::empty())).await.summary(), "200 1025");
}

#[tokio::test(start_paused = true)]
async fn slow_bodies_and_waiting_duplicates_count_until_they_are_dropped() {
    for request in [pay("a"), pay_with("b", stalled())] {
        let app = App::taking(60 * SECOND, layer().max_concurrency(2));
        timeout(SECOND, app.send(pay("a"))).await.unwrap_err();
        let waiting = tokio::spawn(app.send(request));
        sleep(SECOND).await;
        assert_eq!(app.send(pay("c")).await.summary(), "503 overloaded");
        waiting.abort();
        waiting.await.unwrap_err();
        assert_eq!(app.send(pay("c")).await.summary(), "200 2");
    }
}

//! Two processes of each payment example on one Redis server, with clients that retry after a timeout
//! or a crash.

use std::{io::BufRead, pin::Pin};

use axum::http::Extensions;
use distlock::IdempotencyKey;
use futures_util::future::join_all;
use reqwest_middleware::{ClientBuilder, Next};
use reqwest_retry::{RetryTransientMiddleware, policies::ExponentialBackoff};
use test_support::{RedisServer, eventually, example};

use super::*;
use crate::web::examples::Api;

type Attempt<'a> = Pin<Box<dyn Future<Output = reqwest_middleware::Result<reqwest::Response>> + Send + 'a>>;

/// The instances behind a load balancer, and the number of attempts that one request has made.
#[derive(Clone)]
struct Balancer {
    ports: [u16; 2],
    attempts: Arc<AtomicUsize>,
}

/// Sends each attempt to the other instance. The first attempts time out before a charge can finish.
fn balance<'a>(mut request: reqwest::Request, extensions: &'a mut Extensions, next: Next<'a>) -> Attempt<'a> {
    let Balancer { ports, attempts } = extensions.get().unwrap();
    let attempt = attempts.fetch_add(1, SeqCst);
    request.url_mut().set_port(Some(ports[attempt % 2])).unwrap();
    *request.timeout_mut() = Some(if attempt < 2 { SECOND / 8 } else { SOON });
    next.run(request, extensions)
}

async fn a_retrying_client_is_charged_once(example: &str) {
    let server = RedisServer::start();
    let instances = [(); 2].map(|()| Api::start(example, &server));
    let ports = instances.each_ref().map(|api| api.address.rsplit(':').next().unwrap().parse().unwrap());
    let policy =
        ExponentialBackoff::builder().retry_bounds(SECOND / 100, SECOND / 50).build_with_max_retries(5);
    let client = ClientBuilder::new(reqwest::Client::new())
        .with(RetryTransientMiddleware::new_with_policy(policy))
        .with(balance)
        .build();
    let pay = async |key: usize| {
        let attempts = Arc::new(AtomicUsize::new(0));
        let request = client
            .post(format!("{}/payments", instances[0].address))
            .with_extension(Balancer { ports, attempts: Arc::clone(&attempts) })
            .bearer_auth("token-7")
            .header("idempotency-key", key)
            .header("content-type", "application/json")
            .body(r#"{"cents":995}"#);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 201);
        (response.text().await.unwrap(), attempts.load(SeqCst))
    };
    // Three clients send each of eight payments.
    let receipts = join_all((0..24).map(|client| pay(client / 3))).await;
    assert!(receipts.iter().any(|(_, attempts)| *attempts > 1));
    for same_key in receipts.chunks(3) {
        assert!(same_key.iter().all(|(receipt, _)| *receipt == same_key[0].0), "{same_key:?}");
    }
    let output = instances.map(Api::stop).concat();
    assert_eq!(output.matches("charging").count(), 8, "{output}");
}

#[tokio::test]
async fn idempotent_payments_charges_a_retrying_client_once() {
    a_retrying_client_is_charged_once("idempotent_payments").await;
}

#[tokio::test]
async fn actix_payments_charges_a_retrying_client_once() {
    a_retrying_client_is_charged_once("actix_payments").await;
}

#[tokio::test]
async fn a_retry_after_a_crash_waits_for_the_lease_and_runs_with_the_same_key() {
    const EXPIRED: &str = "__keyevent@0__:expired";
    let server = RedisServer::start();
    let () = server.command(&["CONFIG", "SET", "notify-keyspace-events", "Ex"]).await;
    let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut expirations = connection.as_pubsub();
    expirations.subscribe(EXPIRED).unwrap();

    let url = format!("{}&ttl=3s", server.url_with_long_timeouts());
    let [mut crashing, survivor] =
        [3_600_000, 0].map(|work_ms| Api::spawn_with(example("idempotent_payments"), &url, work_ms));
    let client = reqwest::Client::builder().timeout(SOON).build().unwrap();
    let pay = |api: &Api| {
        let request = client.post(format!("{}/payments", api.address)).bearer_auth("token-7");
        request.header("idempotency-key", "a").json(&serde_json::json!({ "cents": 995 })).send()
    };
    let key = IdempotencyKey::new("7", "a");
    let lock = format!("lock:{}", key.lock_key());

    let first = tokio::spawn(pay(&crashing));
    eventually(SOON, || server.has(&lock)).await;
    let mut charge = String::new();
    crashing.output.read_line(&mut charge).unwrap();
    assert!(charge.starts_with("charging") && charge.contains(key.as_str()), "{charge}");
    crashing.stop();
    first.await.unwrap().unwrap_err();

    let retry = pay(&survivor).await.unwrap();
    // The server delivers messages in order, so this marker follows every expiry before the response.
    let _: usize = server.command(&["PUBLISH", EXPIRED, "responded"]).await;
    let expired: Vec<_> =
        std::iter::repeat_with(|| expirations.get_message().unwrap().get_payload::<String>().unwrap())
            .take_while(|name| name != "responded")
            .collect();
    assert!(expired.contains(&lock), "the retry did not wait for the lease to expire: {expired:?}");
    assert_eq!(retry.status(), 201);
    assert!(!retry.headers().contains_key("idempotent-replayed"));
    let receipt = retry.text().await.unwrap();

    for _ in 0..2 {
        let replay = pay(&survivor).await.unwrap();
        assert_eq!(replay.status(), 201);
        assert_eq!(replay.headers()["idempotent-replayed"], "true");
        assert_eq!(replay.text().await.unwrap(), receipt);
    }
    // The handler ran once more, and passed the same key to the provider.
    assert_eq!(survivor.stop(), charge);
}

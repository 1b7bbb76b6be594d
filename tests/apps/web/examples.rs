//! The examples for web frameworks, run as a user runs them.

use std::{
    io::{BufRead, BufReader, read_to_string},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use futures_util::future::select_all;
use test_support::{RedisServer, eventually, example};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A running example, on a free port. It ends when the value is dropped.
pub(crate) struct Api {
    pub(crate) process: Child,
    pub(crate) address: String,
    /// Not closed: the example writes more lines.
    pub(crate) output: BufReader<ChildStdout>,
}

impl Api {
    pub(crate) fn start(name: &str, server: &RedisServer) -> Self {
        Self::spawn(example(name), server)
    }

    pub(crate) fn spawn(api: Command, server: &RedisServer) -> Self {
        Self::spawn_with(api, &server.url_with_long_timeouts(), 400)
    }

    /// Starts an example that connects to `url`, and whose handlers take `work_ms`.
    pub(crate) fn spawn_with(mut api: Command, url: &str, work_ms: u64) -> Self {
        api.env("DISTLOCK_URL", url)
            .env("PORT", "0")
            .env("WORK_MS", work_ms.to_string())
            .stdout(Stdio::piped());
        let mut process = api.spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap());
        let mut first_line = String::new();
        output.read_line(&mut first_line).unwrap();
        let address = first_line.trim().strip_prefix("listening on ").expect("its address").to_owned();
        Self { process, address, output }
    }

    /// Kills the example, and returns what it printed after its address.
    pub(crate) fn stop(mut self) -> String {
        self.process.kill().unwrap();
        read_to_string(&mut self.output).unwrap()
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        // It has ended already, or ends now.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Sends two requests for one order to an instance that never finishes its work, and requests for another order
/// to a second instance.
async fn serves_one_request_of_an_order_at_a_time(name: &str) {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    let [stuck, quick] = [3_600_000, 0].map(|work_ms| Api::spawn_with(example(name), &url, work_ms));
    let client = reqwest::Client::builder().timeout(TIMEOUT).build().unwrap();
    let fulfil = async |api: &Api, id: u64| {
        let url = format!("{}/orders/{id}/fulfil", api.address);
        client.post(url).send().await.unwrap().status().as_u16()
    };
    let (first_response, _, _running) = select_all([(); 2].map(|()| Box::pin(fulfil(&stuck, 42)))).await;
    assert_eq!(first_response, 409);
    eventually(TIMEOUT, || server.has("lock:order:42")).await;
    assert_eq!([fulfil(&quick, 42).await, fulfil(&quick, 43).await], [409, 200]);

    let body = serde_json::json!({ "order_id": 43, "cents": 995 });
    let refund = client.post(format!("{}/refunds", quick.address)).json(&body).send().await.unwrap();
    let refund: serde_json::Value = refund.json().await.unwrap();
    assert_eq!(refund, serde_json::json!({ "order_id": 43, "status": "refunded" }));
}

#[tokio::test]
async fn axum_orders_serves_one_request_of_an_order_at_a_time() {
    serves_one_request_of_an_order_at_a_time("axum_orders").await;
}

#[tokio::test]
async fn actix_orders_serves_one_request_of_an_order_at_a_time() {
    serves_one_request_of_an_order_at_a_time("actix_orders").await;
}

async fn charges_once_for_a_key_on_all_replicas_and_after_a_restart(name: &str) {
    let server = RedisServer::start();
    let replicas = || [(); 2].map(|()| Api::start(name, &server));
    let client = reqwest::Client::new();
    let pay_as = async |token: &str, api: &Api, key: &str, cents: u32| {
        let body = serde_json::json!({ "cents": cents });
        let request = client.post(format!("{}/payments", api.address)).bearer_auth(token);
        let response = request.header("idempotency-key", key).json(&body).send().await.unwrap();
        let is_replay = response.headers().get("idempotent-replayed").is_some_and(|value| value == "true");
        (response.status().as_u16(), response.text().await.unwrap(), is_replay)
    };
    let pay = async |api: &Api, key: &str, cents: u32| pay_as("token-7", api, key, cents).await;
    let [one, other] = replicas();
    let mut responses =
        <[_; 3]>::from(tokio::join!(pay(&one, "a", 995), pay(&other, "a", 995), pay(&one, "a", 995)));
    responses.sort();
    let [first, second, third] = responses;
    assert!(first.0 == 201 && first.1.contains("995") && !first.2, "{first:?}");
    let replay = (201, first.1, true);
    assert_eq!([&second, &third], [&replay; 2]);
    assert_eq!(pay(&one, r#""a""#, 995).await, replay);
    assert_eq!([one.stop(), other.stop()].concat().matches("charging").count(), 1);
    let [one, other] = replicas();
    assert_eq!(pay(&other, "a", 995).await, replay);
    let refused = pay(&one, "a", 1).await;
    assert!(refused.0 == 422 && refused.1.contains("idempotency key"), "{refused:?}");
    for next in [pay(&one, "b", 995).await, pay_as("token-8", &one, "a", 995).await] {
        assert!(next.0 == 201 && next.1 != replay.1, "{next:?}");
    }
    assert_eq!(pay_as("wrong", &one, "a", 995).await.0, 401);
    for key in ["", &"x".repeat(5000), "a, a", "a, a, a", r#""a", "a""#, "undefined"] {
        assert_eq!(pay(&one, key, 995).await.0, 400, "{key}");
    }
}

#[tokio::test]
async fn idempotent_payments_charges_once_for_a_key_on_all_replicas_and_after_a_restart() {
    charges_once_for_a_key_on_all_replicas_and_after_a_restart("idempotent_payments").await;
}

#[tokio::test]
async fn actix_payments_charges_once_for_a_key_on_all_replicas_and_after_a_restart() {
    charges_once_for_a_key_on_all_replicas_and_after_a_restart("actix_payments").await;
}

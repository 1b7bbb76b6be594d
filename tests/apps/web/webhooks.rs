//! The `webhook_receiver` example: two instances, one Redis server, and a warehouse that the test controls.

use std::{
    future::ready,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    http::StatusCode,
    routing::{get, post},
};
use test_support::{RedisServer, eventually, example, free_port, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use super::examples::Api;
use crate::recipes::instance::Instance;

const SOON: Duration = Duration::from_secs(20);
const EVENT: &str = r#"{"id": "evt_1", "order_id": 42}"#;
const OTHER_EVENT: &str = r#"{"id": "evt_2", "order_id": 42}"#;

struct Deployment {
    instances: [Api; 2],
    /// The warehouse's requests. Each one waits until the test supplies its status.
    shipments: mpsc::UnboundedReceiver<oneshot::Sender<StatusCode>>,
    /// Whether the warehouse reports a shipment for the order.
    has_shipped: Arc<AtomicBool>,
    server: RedisServer,
}

impl Deployment {
    async fn start() -> Self {
        let (requests, shipments) = mpsc::unbounded_channel();
        let has_shipped = Arc::new(AtomicBool::new(false));
        let (recorded, reported) = (Arc::clone(&has_shipped), Arc::clone(&has_shipped));
        let ship = move || async move {
            let (respond, status) = oneshot::channel();
            requests.send(respond).unwrap();
            let status = status.await.unwrap_or(StatusCode::GONE);
            recorded.fetch_or(status.is_success(), Ordering::SeqCst);
            status
        };
        let find = move || {
            ready(if reported.load(Ordering::SeqCst) { StatusCode::OK } else { StatusCode::NOT_FOUND })
        };
        let routes = Router::new().route("/", post(ship)).route("/42", get(find));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let warehouse = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async { axum::serve(listener, routes).await });
        let server = RedisServer::start();
        let instances = [(); 2].map(|()| {
            let mut command = example("webhook_receiver");
            command.env("WEBHOOK_TOKEN", "secret").env("WAREHOUSE_URL", &warehouse);
            Api::spawn(command, &server)
        });
        Self { instances, shipments, has_shipped, server }
    }

    fn deliver(&self, instance: usize, token: &str) -> JoinHandle<u16> {
        self.deliver_event(instance, token, EVENT)
    }

    fn deliver_event(&self, instance: usize, token: &str, event: &'static str) -> JoinHandle<u16> {
        deliver_to(&self.instances[instance].address, token, event)
    }

    async fn status(&self, instance: usize) -> u16 {
        self.deliver(instance, "secret").await.unwrap()
    }

    async fn shipment(&mut self) -> oneshot::Sender<StatusCode> {
        in_time(SOON, self.shipments.recv()).await.unwrap()
    }

    fn address(&self, instance: usize) -> String {
        self.instances[instance].address.trim_start_matches("http://").to_owned()
    }
}

/// Starts a delivery. The task returns the response's status, or 0 if there is none.
fn deliver_to(address: &str, token: &str, event: &'static str) -> JoinHandle<u16> {
    let request = reqwest::Client::new()
        .post(format!("{address}/webhooks"))
        .header("x-webhook-token", token)
        .header("content-type", "application/json")
        .timeout(SOON)
        .body(event);
    tokio::spawn(async { request.send().await.map_or(0, |response| response.status().as_u16()) })
}

#[tokio::test]
async fn an_event_is_acknowledged_only_after_it_has_been_handled() {
    let mut deployment = Deployment::start().await;
    assert_eq!(deployment.deliver(0, "forged").await.unwrap(), 401);

    let first = deployment.deliver(0, "secret");
    let shipment = deployment.shipment().await;
    assert_eq!(deployment.status(1).await, 503);
    shipment.send(StatusCode::INTERNAL_SERVER_ERROR).unwrap();
    assert_eq!(first.await.unwrap(), 503);

    let retry = deployment.deliver(1, "secret");
    deployment.shipment().await.send(StatusCode::OK).unwrap();
    assert_eq!(retry.await.unwrap(), 200);
    // Only the completion record can stop these duplicates now.
    deployment.has_shipped.store(false, Ordering::SeqCst);
    assert_eq!([deployment.status(0).await, deployment.status(1).await], [200; 2]);
    assert!(deployment.shipments.is_empty());

    deployment.server.stop();
    assert_eq!(deployment.status(0).await, 503);
}

#[tokio::test]
async fn two_events_for_one_order_ship_it_once() {
    let mut deployment = Deployment::start().await;
    let first = deployment.deliver(0, "secret");
    let shipment = deployment.shipment().await;
    // The warehouse has no shipment yet, so only the order's lock holds this event back, until its `wait` elapses.
    assert_eq!(deployment.deliver_event(1, "secret", OTHER_EVENT).await.unwrap(), 503);

    shipment.send(StatusCode::OK).unwrap();
    assert_eq!(first.await.unwrap(), 200);
    assert_eq!(deployment.deliver_event(1, "secret", OTHER_EVENT).await.unwrap(), 200);
    assert!(deployment.shipments.is_empty());
}

#[tokio::test]
async fn without_a_warehouse_two_instances_print_one_shipment_for_an_order() {
    let (server, mut printed) = (RedisServer::start(), Vec::new());
    for event in [EVENT, OTHER_EVENT] {
        let (mut command, port) = (example("webhook_receiver"), free_port().to_string());
        command
            .env("WEBHOOK_TOKEN", "secret")
            .env("PORT", &port)
            .env("DISTLOCK_URL", server.url_with_long_timeouts());
        let instance = Instance::start(&mut command, &server.directory().join(format!("{port}.log")));
        instance.wait_for("listening on").await;
        assert_eq!(deliver_to(&format!("http://127.0.0.1:{port}"), "secret", event).await.unwrap(), 200);
        printed.push(instance.count("shipped order 42"));
    }
    assert_eq!(printed, [1, 0]);
}

#[tokio::test]
async fn an_event_with_an_empty_id_is_rejected() {
    let deployment = Deployment::start().await;
    assert_eq!(deployment.deliver_event(0, "secret", r#"{"id": "", "order_id": 42}"#).await.unwrap(), 400);
    assert!(deployment.shipments.is_empty());
}

#[tokio::test]
async fn an_event_is_handled_once_although_the_sender_disconnects_and_the_instance_is_terminated() {
    let mut deployment = Deployment::start().await;
    let address = deployment.address(0);
    let mut sender = TcpStream::connect(&address).await.unwrap();
    let request = format!(
        "POST /webhooks HTTP/1.1\r\nhost: shop\r\nx-webhook-token: secret\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{EVENT}",
        EVENT.len()
    );
    sender.write_all(request.as_bytes()).await.unwrap();
    let shipment = deployment.shipment().await;
    // The server closes its side without a response when it drops the handler.
    sender.shutdown().await.unwrap();
    assert_eq!(in_time(SOON, sender.read(&mut [0])).await.unwrap(), 0);

    let pid = deployment.instances[0].process.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    eventually(SOON, || async { TcpStream::connect(&address).await.is_err() }).await;
    assert_eq!(deployment.status(1).await, 503);

    shipment.send(StatusCode::OK).unwrap();
    let process = &mut deployment.instances[0].process;
    eventually(SOON, || ready(process.try_wait().unwrap().is_some())).await;
    assert!(process.wait().unwrap().success());
    // Only the completion record can stop this duplicate now.
    deployment.has_shipped.store(false, Ordering::SeqCst);
    assert_eq!(deployment.status(1).await, 200);
    assert!(deployment.shipments.is_empty());
}

#[tokio::test]
async fn the_sender_gets_a_5xx_until_the_keys_of_a_killed_instance_have_expired() {
    let mut deployment = Deployment::start().await;
    let first = deployment.deliver(0, "secret");
    let _never_finished = deployment.shipment().await;
    deployment.instances[0].process.kill().unwrap();
    assert_eq!(first.await.unwrap(), 0);
    for key in ["lock:webhook:evt_1", "lock:order:42"] {
        assert_eq!(deployment.status(1).await, 503, "while the killed instance has {key}");
        deployment.server.expire(key).await;
    }

    let retry = deployment.deliver(1, "secret");
    deployment.shipment().await.send(StatusCode::OK).unwrap();
    assert_eq!(retry.await.unwrap(), 200);
}

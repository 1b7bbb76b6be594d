//! A web service that is asked to end, as Kubernetes does it, finishes its requests and leaves no key.

use std::{
    future::ready,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use test_support::{RedisServer, eventually, example, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};

use super::examples::Api;

const CLIENTS: u64 = 16;

/// A request that was sent: when, and the status of its response unless it was cut.
struct Sent {
    at: Instant,
    status: Option<u16>,
}

/// Sends one request after the other, each over a connection of its own, until the service has ended.
async fn send_requests(url: String, over: Arc<AtomicBool>) -> Vec<Sent> {
    let client = reqwest::Client::builder().pool_max_idle_per_host(0).build().unwrap();
    let mut requests = Vec::new();
    while !over.load(Ordering::Relaxed) {
        let at = Instant::now();
        let response = client.post(&url).send().await;
        let refused = response.as_ref().is_err_and(reqwest::Error::is_connect);
        if !refused {
            requests.push(Sent { at, status: response.ok().map(|response| response.status().as_u16()) });
        }
        sleep(Duration::from_millis(1)).await;
    }
    requests
}

async fn ends_without_cutting_a_request(name: &str) {
    let server = RedisServer::start();
    let mut api = Api::start(name, &server);
    let over = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        // Two for each order, so that some are refused as busy.
        let url = format!("{}/orders/{}/fulfil", api.address, client / 2);
        clients.spawn(send_requests(url, Arc::clone(&over)));
    }
    // Every order is being fulfilled.
    eventually(Duration::from_secs(10), || async { server.keys().await.len() as u64 == CLIENTS / 2 }).await;
    sleep(Duration::from_millis(200)).await;
    let terminated = Instant::now();
    let pid = api.process.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    let mut status = None;
    eventually(Duration::from_secs(10), || {
        status = api.process.try_wait().unwrap();
        ready(status.is_some())
    })
    .await;
    over.store(true, Ordering::Relaxed);
    assert!(status.unwrap().success(), "{status:?}");
    assert_eq!(server.keys().await, [""; 0]);
    let requests: Vec<Sent> = clients.join_all().await.into_iter().flatten().collect();
    // The kernel accepts connections of which the service never hears when its socket is closed.
    let accepted = requests.iter().filter(|sent| sent.at + Duration::from_millis(100) < terminated);
    let statuses: Vec<_> = accepted.map(|sent| sent.status).collect();
    assert!(statuses.iter().all(|status| matches!(status, Some(200 | 409))), "{statuses:?}");
    let under_way = requests.iter().filter(|sent| sent.at < terminated && sent.status == Some(200)).count();
    assert!(under_way >= 8, "{under_way}");
}

#[tokio::test]
async fn axum_orders_ends_without_cutting_a_request() {
    ends_without_cutting_a_request("axum_orders").await;
}

#[tokio::test]
async fn actix_orders_ends_without_cutting_a_request() {
    ends_without_cutting_a_request("actix_orders").await;
}

/// Kubernetes kills a process this long after SIGTERM, by default.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

async fn exits_while_a_client_stalls(name: &str, path: &str, mut api: Api) {
    let mut client = TcpStream::connect(api.address.trim_start_matches("http://")).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: shop\r\nauthorization: Bearer token-7\r\nidempotency-key: a\r\n\
         x-webhook-token: secret\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\
         expect: 100-continue\r\n\r\n"
    );
    client.write_all(head.as_bytes()).await.unwrap();
    // The service now waits for a request body that never arrives.
    let mut response = [0; 12];
    in_time(GRACE_PERIOD, client.read_exact(&mut response)).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 100", "{name}");

    assert!(Command::new("kill").args(["-TERM", &api.process.id().to_string()]).status().unwrap().success());
    eventually(GRACE_PERIOD, || ready(api.process.try_wait().unwrap().is_some())).await;
    assert!(api.process.wait().unwrap().success(), "{name}");
}

/// The examples run concurrently, because each waits for its whole shutdown timeout.
#[tokio::test]
async fn the_examples_exit_while_a_client_stalls() {
    let examples = [
        ("axum_orders", "/refunds"),
        ("actix_orders", "/refunds"),
        ("idempotent_payments", "/payments"),
        ("actix_payments", "/payments"),
        ("webhook_receiver", "/webhooks"),
    ];
    // Starting a process blocks this thread, so all start before any connection can time out.
    let server = RedisServer::start();
    let started = examples.map(|(name, path)| {
        let mut command = example(name);
        command.env("WEBHOOK_TOKEN", "secret");
        (name, path, Api::spawn(command, &server))
    });
    join_all(started.map(|(name, path, api)| exits_while_a_client_stalls(name, path, api))).await;
}

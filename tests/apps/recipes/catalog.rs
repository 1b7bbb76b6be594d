//! Requests read the catalog concurrently, never see half of a replacement, and do not starve the job.

use distlock::LockManager;
use futures_util::future::join_all;
use reqwest::Client;
use test_support::{RedisServer, eventually, example, in_time};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::instance::{EVENTUALLY, Instance};

/// Starts the job that writes `edition`, or else the service.
fn start(server: &RedisServer, edition: Option<&str>) -> Instance {
    let mut command = example("catalog");
    command.arg(server.directory().join("catalog")).args(edition);
    command.env("DISTLOCK_URL", server.url_with_long_timeouts()).env("PORT", "0");
    Instance::start(&mut command, &server.directory().join(format!("{}.log", edition.unwrap_or("service"))))
}

/// The running service, and a client for it.
struct Service {
    instance: Instance,
    client: Client,
    url: String,
}

impl Service {
    /// Writes the spring edition, and starts the service.
    async fn start(server: &RedisServer) -> Self {
        start(server, Some("spring")).finish().await;
        let instance = start(server, None);
        instance.wait_for("/catalog\n").await;
        let url =
            instance.output().lines().find_map(|line| line.strip_prefix("serving ")).unwrap().to_owned();
        Self { instance, client: Client::new(), url }
    }

    async fn read(&self) -> Vec<String> {
        let response = in_time(EVENTUALLY, self.client.get(&self.url).send()).await.unwrap();
        response.error_for_status().unwrap().json().await.unwrap()
    }

    /// Reads without a pause until the summer edition appears. Every earlier response must be the whole spring
    /// edition.
    async fn read_until_summer(&self) {
        loop {
            let sections = self.read().await;
            if sections == catalog("summer") {
                return;
            }
            assert_eq!(sections, catalog("spring"), "a torn response");
        }
    }
}

fn catalog(edition: &str) -> [String; 3] {
    ["books", "games", "music"].map(|section| format!("{section} of {edition}"))
}

#[tokio::test]
async fn the_job_gets_its_turn_among_overlapping_requests_and_no_response_is_torn() {
    let server = RedisServer::start();
    let service = Service::start(&server).await;

    let clients = join_all((0..8).map(|_| service.read_until_summer()));
    let job = async {
        eventually(EVENTUALLY, || server.has("lock:catalog")).await;
        start(&server, Some("summer")).finish().await;
    };
    in_time(EVENTUALLY, async { tokio::join!(clients, job) }).await;
}

#[tokio::test]
async fn another_reader_delays_the_job_but_not_a_request() {
    let server = RedisServer::start();
    let service = Service::start(&server).await;
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let reader = locks.lock("catalog").shared().acquire().await.unwrap();
    assert_eq!(service.read().await, catalog("spring"));

    let job = start(&server, Some("summer"));
    eventually(EVENTUALLY, async || server.waiters_of("lock:catalog").await == 1).await;
    assert_eq!(job.count("replaced"), 0);

    // This request is behind the waiting job, so it sees all of the new edition.
    let release = async {
        eventually(EVENTUALLY, async || server.waiters_of("lock:catalog").await == 2).await;
        reader.release().await.unwrap();
    };
    let (sections, ()) = tokio::join!(service.read(), release);
    assert_eq!(sections, catalog("summer"));
    job.finish().await;
}

#[tokio::test]
async fn the_writer_finishes_after_its_client_has_disconnected() {
    let server = RedisServer::start();
    let service = Service::start(&server).await;
    let address = service.url.trim_start_matches("http://").trim_end_matches("/catalog");

    let mut client = TcpStream::connect(address).await.unwrap();
    client
        .write_all(b"PUT /catalog HTTP/1.1\r\nHost: shop\r\nContent-Length: 6\r\n\r\nsummer")
        .await
        .unwrap();
    service.instance.wait_for("replaced books").await;
    drop(client);

    // This request waits for the writer's lock, whether the writer finishes or is cancelled.
    assert_eq!(service.read().await, catalog("summer"));
}

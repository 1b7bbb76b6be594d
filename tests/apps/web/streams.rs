//! Locks on streamed responses and WebSockets: the `streams` example.

use std::{future::ready, io::BufRead, time::Duration};

use distlock::LockManager;
use futures_util::{SinkExt, StreamExt};
use test_support::{RedisServer, eventually, example, in_time};
use tokio::net::TcpStream;
use tokio_tungstenite::{
    MaybeTlsStream, WebSocketStream, connect_async,
    tungstenite::{self, Message, protocol::frame::coding::CloseCode},
};

use super::examples::Api;

/// Shorter than axum's keep-alive interval of 15 s, so that an idle stream sends nothing in this time.
const EVENTUALLY: Duration = Duration::from_secs(12);
/// A pause that leaves a stream idle after its first event.
const IDLE_MS: u64 = 3_600_000;

type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

/// Starts the example. A holder notices a broken lock at its next renewal, hence the short TTL.
fn start(server: &RedisServer, pause_ms: u64) -> Api {
    Api::spawn_with(example("streams"), &format!("{}&ttl=6s", server.url_with_long_timeouts()), pause_ms)
}

async fn request_answer(api: &Api, count: u32, prompt: &str) -> reqwest::Response {
    let url = format!("{}/answers/{count}", api.address);
    reqwest::Client::new().post(url).body(prompt.to_owned()).send().await.unwrap()
}

/// Opens a stream that does not end by itself, and reads its first event.
async fn open_stream(api: &Api) -> reqwest::Response {
    let mut response = request_answer(api, u32::MAX, "hello").await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.chunk().await.unwrap().unwrap(), "data: hello\n\n");
    response
}

/// Opens a WebSocket, or returns the status with which the server rejected it.
async fn connect(address: &str, path: &str) -> Result<Socket, u16> {
    match connect_async(format!("{}{path}", address.replacen("http", "ws", 1))).await {
        Ok((socket, _)) => Ok(socket),
        Err(tungstenite::Error::Http(response)) => Err(response.status().as_u16()),
        Err(error) => panic!("{error}"),
    }
}

async fn assert_echoes(socket: &mut Socket) {
    socket.send(Message::text("hello")).await.unwrap();
    assert_eq!(in_time(EVENTUALLY, socket.next()).await.unwrap().unwrap(), Message::text("hello"));
}

async fn open_document(api: &Api, id: u64) -> Socket {
    let mut socket = connect(&api.address, &format!("/documents/{id}")).await.unwrap();
    assert_echoes(&mut socket).await;
    socket
}

async fn wait_for_holders(server: &RedisServer, key: &str, count: usize) {
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    eventually(EVENTUALLY, async || locks.inspect_all(key).await.unwrap().len() == count).await;
}

async fn break_lock(server: &RedisServer, key: &str) {
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let holders = locks.inspect_all(key).await.unwrap();
    assert!(locks.break_lock(&holders[0]).await.unwrap());
}

#[tokio::test]
async fn two_instances_admit_two_streams_and_an_idle_client_that_disconnects_frees_its_permit() {
    let server = RedisServer::start();
    let [one, other] = [(); 2].map(|()| start(&server, IDLE_MS));
    let first = open_stream(&one).await;
    let _second = open_stream(&other).await;
    assert_eq!(request_answer(&one, 1, "hello").await.status(), 409);
    drop(first);
    wait_for_holders(&server, "answers", 1).await;
    let _third = open_stream(&other).await;
    assert_eq!(request_answer(&one, 1, "hello").await.status(), 409);
}

#[tokio::test]
async fn a_finished_stream_is_complete_and_frees_its_permit() {
    let server = RedisServer::start();
    let api = start(&server, 0);
    let answer = in_time(EVENTUALLY, request_answer(&api, 3, "hello").await.text()).await;
    assert_eq!(answer.unwrap(), "data: hello\n\n".repeat(3));
    wait_for_holders(&server, "answers", 0).await;
}

#[tokio::test]
async fn a_lost_permit_aborts_an_idle_stream() {
    let server = RedisServer::start();
    let api = start(&server, IDLE_MS);
    let mut response = open_stream(&api).await;
    break_lock(&server, "answers").await;
    in_time(EVENTUALLY, response.chunk()).await.unwrap_err();
}

#[tokio::test]
async fn a_lost_permit_cancels_the_work_for_a_client_that_does_not_read() {
    let server = RedisServer::start();
    let mut api = start(&server, 0);
    // A few of these events fill the socket's buffers.
    let response = request_answer(&api, u32::MAX, &"x".repeat(1 << 20)).await;
    break_lock(&server, "answers").await;
    // If the line never comes, the thread ends when the example is killed.
    let Api { process, output, .. } = &mut api;
    let (sender, receiver) = std::sync::mpsc::channel();
    let cancelled = std::thread::scope(|scope| {
        scope.spawn(move || {
            let _ = sender.send(output.lines().any(|line| line.unwrap().starts_with("answer cancelled")));
        });
        receiver.recv_timeout(EVENTUALLY).inspect_err(|_| process.kill().unwrap())
    });
    assert_eq!(cancelled, Ok(true));
    in_time(EVENTUALLY, response.bytes()).await.unwrap_err();
}

#[tokio::test]
async fn a_websocket_holds_its_key_until_the_client_closes_it_or_disconnects() {
    let server = RedisServer::start();
    let [one, other] = [(); 2].map(|()| start(&server, 0));
    let mut socket = open_document(&one, 7).await;
    assert_eq!(connect(&other.address, "/documents/7").await.err(), Some(409));
    open_document(&other, 8).await;
    socket.close(None).await.unwrap();
    wait_for_holders(&server, "document:7", 0).await;
    drop(open_document(&other, 7).await);
    wait_for_holders(&server, "document:7", 0).await;
}

#[tokio::test]
async fn a_lost_lock_closes_an_idle_websocket() {
    let server = RedisServer::start();
    let api = start(&server, 0);
    let mut socket = open_document(&api, 7).await;
    break_lock(&server, "document:7").await;
    let message = in_time(EVENTUALLY, socket.next()).await;
    assert!(
        matches!(&message, Some(Ok(Message::Close(Some(close)))) if close.code == CloseCode::Again),
        "{message:?}"
    );
}

#[tokio::test]
async fn a_lost_lock_disconnects_a_websocket_client_that_does_not_read() {
    let server = RedisServer::start();
    let api = start(&server, 0);
    let mut socket = open_document(&api, 7).await;
    let message = Message::text("x".repeat(1 << 16));
    // The unread echoes fill the buffers, until the server is stuck in a write and stops reading.
    while let Ok(sent) = tokio::time::timeout(Duration::from_millis(500), socket.send(message.clone())).await
    {
        sent.unwrap();
    }
    break_lock(&server, "document:7").await;
    in_time(EVENTUALLY, async { while socket.send(message.clone()).await.is_ok() {} }).await;
}

#[cfg(unix)]
#[tokio::test]
async fn sigterm_ends_the_example_and_frees_its_locks_while_a_stream_and_a_websocket_are_open() {
    let server = RedisServer::start();
    // With the default TTL, a key cannot expire before the last assertion.
    let mut api = Api::spawn_with(example("streams"), &server.url_with_long_timeouts(), IDLE_MS);
    let mut response = open_stream(&api).await;
    let _socket = open_document(&api, 7).await;
    let pid = api.process.id().to_string();
    assert!(std::process::Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    // Kubernetes would kill the process after 30 s.
    eventually(Duration::from_secs(25), || ready(api.process.try_wait().unwrap().is_some())).await;
    assert!(api.process.wait().unwrap().success());
    // The cancelled editor has a lock delay, which is much shorter than its TTL.
    assert!(server.keys().await.iter().all(|key| key == "lock:document:7"), "{:?}", server.keys().await);
    let rest_ms: i64 = server.command(&["PTTL", "lock:document:7"]).await;
    assert!(rest_ms <= 4000, "{rest_ms}");
    response.chunk().await.unwrap_err();
}

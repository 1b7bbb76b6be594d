//! What only a real connection or a real Redis server can show.

use std::{future::ready, net::SocketAddr};

use test_support::{RedisServer, eventually, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};

use super::*;

async fn serve(app: &App) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app.router.clone()).into_future());
    address
}

/// Sends the head of a request.
async fn begin(address: SocketAddr, length: usize) -> TcpStream {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let head = format!(
        "POST /pay HTTP/1.1\r\nhost: shop\r\ncustomer: secret-customer\r\nidempotency-key: secret-key\r\n\
         te: trailers\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
    );
    connection.write_all(head.as_bytes()).await.unwrap();
    connection
}

/// Returns the bytes of the response, without the `Date` header.
async fn response(mut connection: TcpStream) -> String {
    let mut response = Vec::new();
    in_time(SOON, connection.read_to_end(&mut response)).await.unwrap();
    let response = response.escape_ascii().to_string();
    response.split_inclusive(r"\r\n").filter(|line| !line.starts_with("date:")).collect()
}

#[tokio::test]
async fn a_replay_from_redis_has_the_same_bytes_on_the_wire() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let app = App::new(layer_on(&locks), async |_, _| {
        let trailers = HeaderMap::from_iter([("checksum".parse().unwrap(), 7.into())]);
        let body = Body::from_stream(stream::iter([Ok::<_, io::Error>(&b"\xff\0\n"[..])]));
        ([("trailer", "checksum")], Body::new(body.with_trailers(ready(Some(Ok(trailers))))))
    });
    let address = serve(&app).await;
    let first = response(begin(address, 0).await).await;
    assert!(first.contains(r"\xff\x00\n") && first.contains("checksum: 7"), "{first}");
    let replay = response(begin(address, 0).await).await;
    assert_eq!(
        replay.split_once(r"idempotent-replayed: true\r\n").map(|(a, b)| [a, b].concat()),
        Some(first)
    );

    let [record] = &server.keys().await[..] else { panic!("only the record is left") };
    let value: String = server.command(&["GET", record]).await;
    assert!(!record.contains("secret") && !value.contains("secret"), "{record} {value}");
}

#[tokio::test]
async fn an_announced_large_body_gets_413_before_it_is_sent() {
    let address = serve(&App::taking(SECOND, layer())).await;
    let response = response(begin(address, 3 << 20).await).await;
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
}

#[tokio::test]
async fn the_handler_finishes_after_its_client_has_disconnected() {
    let gate = Arc::new(Semaphore::new(0));
    let opened = Arc::clone(&gate);
    let app = App::new(layer(), move |run, _| {
        let opened = Arc::clone(&opened);
        async move { opened.acquire().await.map(|_| format!("run {run}")).unwrap() }
    });
    let address = serve(&app).await;
    let mut connection = begin(address, 0).await;
    eventually(SOON, || ready(app.runs() == 1)).await;
    connection.shutdown().await.unwrap();
    // The server closes its side once it has dropped the request.
    assert_eq!(response(connection).await, "");
    gate.add_permits(1);
    let retry = response(begin(address, 0).await).await;
    assert!(retry.contains("idempotent-replayed: true") && retry.ends_with("run 1"), "{retry}");
}

#[tokio::test]
async fn the_response_is_held_back_until_the_record_is_stored() {
    let server = RedisServer::start();
    let proxy = Arc::new(test_support::Proxy::to(server.port()).await);
    let locks =
        LockManager::builder().url(proxy.url()).connect_timeout(SOON).response_timeout(SOON).build().unwrap();
    let network = Arc::clone(&proxy);
    let app = App::new(layer_on(&locks), move |_, _| {
        network.let_requests_flow(false);
        ready("the receipt")
    });
    let first = tokio::spawn(app.send(pay("a")));
    let is_record_in_flight = || String::from_utf8_lossy(&proxy.requests_held_back()).contains("the receipt");
    eventually(SOON, || ready(is_record_in_flight())).await;
    assert!(!first.is_finished());
    proxy.let_requests_flow(true);
    assert_eq!(first.await.unwrap().summary(), "200 the receipt");
}

/// Checks the sizes that the documentation states. Run it with `--nocapture` to see the measurements.
#[tokio::test]
async fn a_record_costs_the_server_about_the_size_of_its_response() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let app = App::new(layer_on(&locks), async |_, request| {
        ([("content-type", "application/json")], request.into_body())
    });
    for (byte, length, at_most) in
        [(b'x', 0, 700), (b'x', 1 << 10, 2_000), (b'x', 256 << 10, 340_000), (0xff, 256 << 10, 400_000)]
    {
        let () = server.command(&["FLUSHALL"]).await;
        assert_eq!(app.send(pay_with("a", vec![byte; length])).await.status, 200);
        let [record] = &server.keys().await[..] else { panic!("only the record is left") };
        let bytes: usize = server.command(&["MEMORY", "USAGE", record]).await;
        println!("{length} times {byte:#x}: {bytes} bytes");
        assert!((length..=at_most).contains(&bytes), "{bytes}");
    }
}

#[tokio::test]
async fn a_response_is_recorded_after_the_server_has_briefly_rejected_the_login() {
    let server = Arc::new(RedisServer::start());
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">app", "~*", "&*", "+@all"]).await;
    let url = server.url_with_long_timeouts().replacen("://", "://app:app@", 1);
    let (locks, rejecting) = (LockManager::connect(url).await.unwrap(), Arc::clone(&server));
    let app = App::new(layer_on(&locks), move |run, _| {
        let server = Arc::clone(&rejecting);
        async move {
            if run == 1 {
                server.command::<()>(&["ACL", "SETUSER", "app", "off"]).await;
                server.command::<()>(&["CLIENT", "KILL", "USER", "app"]).await;
            }
            run.to_string()
        }
    });
    let (address, logins) = (serve(&app).await, server.calls(&["hello"]).await);
    let first = begin(address, 0).await;
    eventually(SOON, async || server.calls(&["hello"]).await > logins + 3).await;
    server.command::<()>(&["ACL", "SETUSER", "app", "on"]).await;
    let first = response(first).await;
    assert!(first.starts_with("HTTP/1.1 200"), "{first}");
    let retry = response(begin(address, 0).await).await;
    assert!(retry.contains("idempotent-replayed: true"), "{retry}");
    assert_eq!(app.runs(), 1);
}

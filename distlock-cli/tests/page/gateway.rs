//! An HTTP reverse proxy that serves the page under `/locks/`, and whose connection to `distlock ui` can fail.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use reqwest::Url;
use test_support::Proxy;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::load::Load;

pub(crate) struct Gateway {
    /// The printed URL, as it is behind the proxy.
    pub(crate) address: String,
    /// Carries the proxy's connections to `distlock ui`.
    pub(crate) upstream: Proxy,
    /// Makes the proxy respond to the next request with status 502, and is cleared by that request.
    pub(crate) fail_next: Arc<AtomicBool>,
    _accepting: JoinSet<()>,
}

impl Gateway {
    pub(crate) async fn to(load: &Load) -> Self {
        let mut address = Url::parse(&load.address).expect("a URL");
        let upstream = Proxy::to(address.port().expect("a port")).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        address.set_port(Some(listener.local_addr().expect("its address").port())).expect("a host");
        address.set_path("/locks/");
        let fail_next = Arc::<AtomicBool>::default();
        let (port, fail, mut accepting) = (upstream.port(), Arc::clone(&fail_next), JoinSet::new());
        accepting.spawn(async move {
            let mut requests = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                requests.spawn(forward(client, port, Arc::clone(&fail)));
            }
        });
        Self { address: address.into(), upstream, fail_next, _accepting: accepting }
    }
}

/// Forwards one request. It closes the connection, so that no later request can bypass the rewriting of the path.
async fn forward(client: TcpStream, port: u16, fail_next: Arc<AtomicBool>) -> io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while !head.ends_with("\r\n\r\n") {
        if client.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let status = if !head.contains(" /locks/") {
        "404 Not Found"
    } else if fail_next.swap(false, Ordering::SeqCst) {
        "502 Bad Gateway"
    } else {
        let head = head.replacen(" /locks/", " /", 1).replace("Connection: keep-alive", "Connection: close");
        let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
        server.write_all(head.as_bytes()).await?;
        return copy_bidirectional(&mut client, &mut server).await.map(drop);
    };
    client
        .write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").as_bytes())
        .await
}

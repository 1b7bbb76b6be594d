//! An HTTP reverse proxy that serves the page under `/locks/`, and whose connection to `distlock ui` can fail.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use reqwest::Url;
use test_support::Proxy;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy, copy_bidirectional, sink},
    net::{TcpListener, TcpStream},
    sync::RwLock,
    task::JoinSet,
};

use crate::load::Load;

pub(crate) struct Gateway {
    /// The printed URL, as it is behind the proxy.
    pub(crate) address: String,
    /// Carries the proxy's connections to `distlock ui`.
    pub(crate) upstream: Proxy,
    pub(crate) faults: Arc<Faults>,
    _accepting: JoinSet<()>,
}

#[derive(Default)]
pub(crate) struct Faults {
    /// Makes the proxy respond to the next request with status 502, and is cleared by that request.
    pub(crate) fail_next: AtomicBool,
    /// The start of the requests that need a login, and the status with which the proxy responds to them.
    login: Mutex<Option<(&'static str, String)>>,
    /// Each `POST` waits for a read lock, so a write lock delays them.
    pub(crate) posts: RwLock<()>,
}

impl Gateway {
    pub(crate) async fn to(load: &Load) -> Self {
        let mut address = Url::parse(&load.address).expect("a URL");
        let upstream = Proxy::to(address.port().expect("a port")).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        address.set_port(Some(listener.local_addr().expect("its address").port())).expect("a host");
        address.set_path("/locks/");
        let faults = Arc::<Faults>::default();
        let (port, shared, mut accepting) = (upstream.port(), Arc::clone(&faults), JoinSet::new());
        accepting.spawn(async move {
            let mut requests = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                requests.spawn(forward(client, port, Arc::clone(&shared)));
            }
        });
        Self { address: address.into(), upstream, faults, _accepting: accepting }
    }

    /// Returns the ways in which proxies reject an expired login, each as a status with its headers.
    pub(crate) fn rejections(&self) -> [String; 4] {
        let port = Url::parse(&self.address).expect("a URL").port().expect("a port");
        [
            "302 Found\r\nLocation: /login".to_owned(),
            // Another origin, as that of an identity provider is.
            format!("302 Found\r\nLocation: http://localhost:{port}/login"),
            "401 Unauthorized".to_owned(),
            "403 Forbidden\r\nContent-Type: text/html".to_owned(),
        ]
    }

    /// Makes the proxy respond with `status` to the requests that start with `method`, until the operator logs in.
    pub(crate) fn log_out(&self, method: &'static str, status: String) {
        *self.faults.login.lock().expect("the login") = Some((method, status));
    }

    pub(crate) fn log_in(&self) {
        *self.faults.login.lock().expect("the login") = None;
    }
}

/// Forwards one request. It closes the connection, so that no later request can bypass the rewriting of the path.
async fn forward(client: TcpStream, port: u16, faults: Arc<Faults>) -> io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while !head.ends_with("\r\n\r\n") {
        if client.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let is_post = head.starts_with("POST ");
    if is_post {
        drop(faults.posts.read().await);
    }
    let login =
        faults.login.lock().expect("the login").clone().filter(|(method, _)| head.starts_with(method));
    let status = if head.starts_with("GET /login ") {
        "200 OK"
    } else if !head.contains(" /locks/") {
        "404 Not Found"
    } else if let Some((_, status)) = &login {
        status
    } else if faults.fail_next.swap(false, Ordering::SeqCst) {
        "502 Bad Gateway"
    } else {
        let head = head.replacen(" /locks/", " /", 1).replace("Connection: keep-alive", "Connection: close");
        let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
        server.write_all(head.as_bytes()).await?;
        return copy_bidirectional(&mut client, &mut server).await.map(drop);
    };
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    client.write_all(response.as_bytes()).await?;
    // Closing with an unread request body would reset the connection.
    copy(&mut client, &mut sink()).await.map(drop)
}

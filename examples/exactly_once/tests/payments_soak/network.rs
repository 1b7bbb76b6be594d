//! An instance's network, which can stall at a `COMMIT`.

use std::{io, time::Duration};

use test_support::{Proxy, in_time};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::sleep,
};

use crate::LIMIT;

/// The end of the message with which sqlx commits.
const COMMIT: &[u8] = b"COMMIT\0";

#[derive(Clone, Copy, PartialEq)]
enum Commits {
    Pass,
    /// The next `COMMIT` starts a stall.
    Awaited,
    Held,
}

pub(crate) struct Network {
    pool_port: u16,
    commits: watch::Sender<Commits>,
    for_manager: Proxy,
    _accepting: JoinSet<()>,
}

impl Network {
    /// Starts one proxy for the instance's pool and one for its manager, to the given ports.
    pub(crate) async fn to(pool_target: u16, manager_target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pool_port = listener.local_addr().unwrap().port();
        let commits = watch::Sender::new(Commits::Pass);
        let shared = commits.clone();
        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, pool_target, shared.clone()));
            }
        });
        Self { pool_port, commits, for_manager: Proxy::to(manager_target).await, _accepting: accepting }
    }

    pub(crate) fn pool_port(&self) -> u16 {
        self.pool_port
    }

    pub(crate) fn manager_port(&self) -> u16 {
        self.for_manager.port()
    }

    /// Waits for the instance's next `COMMIT`, and then holds back its commits and its renewals for `duration`.
    ///
    /// The instance notices that its leases expire, but cannot take back a `COMMIT` that it has sent.
    pub(crate) async fn stall_at_commit(&self, duration: Duration) {
        self.commits.send_replace(Commits::Awaited);
        let mut commits = self.commits.subscribe();
        in_time(LIMIT, commits.wait_for(|commits| *commits == Commits::Held)).await.unwrap();
        self.for_manager.let_requests_flow(false);
        sleep(duration).await;
        self.commits.send_replace(Commits::Pass);
        self.for_manager.let_requests_flow(true);
    }
}

async fn forward(mut client: TcpStream, port: u16, commits: watch::Sender<Commits>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let requests = async {
        let mut buffer = vec![0; 8 * 1024];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            if buffer[..length].ends_with(COMMIT) {
                wait_for_passage(&commits).await;
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

async fn wait_for_passage(commits: &watch::Sender<Commits>) {
    commits.send_modify(|commits| {
        if *commits == Commits::Awaited {
            *commits = Commits::Held;
        }
    });
    commits.subscribe().wait_for(|commits| *commits == Commits::Pass).await.unwrap();
}

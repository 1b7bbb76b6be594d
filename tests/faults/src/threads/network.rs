//! Connections to the model of a Redis server. They have no delay and lose nothing, but the server is a simulated thread
//! too, so the scheduler decides when each command runs.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{clock, log};
use crate::{
    chance::Chance,
    simulate::server::{Handled, Server, commands::Session},
};

const START_MICROS: u64 = 1_700_000_000_000_000;

struct Network {
    chance: Chance,
    server: Server,
    server_waker: Option<Waker>,
    commands: u64,
    links: BTreeMap<Session, Link>,
}

#[derive(Default)]
struct Link {
    lane: u64,
    /// Whether the server has to look at this connection.
    has_input: bool,
    /// Whether the client's process has exited. The server still runs the commands that were sent before.
    is_closed: bool,
    readable: VecDeque<u8>,
    reader: Option<Waker>,
}

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::new(Network::new(0));
}

impl Network {
    fn new(seed: u64) -> Self {
        let chance = Chance::new(seed, 2);
        Self { chance, server: Server::default(), server_waker: None, commands: 0, links: BTreeMap::new() }
    }

    /// Each command takes a microsecond, because fencing tokens come from this clock.
    fn wall_clock(&self) -> u64 {
        START_MICROS + clock::now_ms() * 1000 + self.commands
    }

    fn link(&mut self, session: Session) -> &mut Link {
        self.links.get_mut(&session).expect("links are never removed")
    }

    fn wake_server(&mut self) {
        self.server_waker.take().into_iter().for_each(Waker::wake);
    }

    fn deliver(&mut self, sent: Vec<(Session, Vec<u8>)>) {
        for (session, bytes) in sent {
            let link = self.link(session);
            link.readable.extend(bytes);
            link.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Expires keys, and runs at most one command of a random connection. Returns false if no connection had input.
    fn serve_one(&mut self) -> bool {
        self.server.core.data.now = self.wall_clock();
        let invalidations = self.server.lapse();
        self.deliver(invalidations);
        let ready: Vec<_> = self.links.iter().filter(|(_, link)| link.has_input).map(|(id, _)| *id).collect();
        if ready.is_empty() {
            return false;
        }
        let session = self.chance.pick(&ready);
        if let Some(handled) = self.server.handle_next(session) {
            self.commands += 1;
            log::trace(|| describe(session, &handled));
            self.deliver(handled.sent);
        } else {
            self.link(session).has_input = false;
            if self.link(session).is_closed {
                self.server.disconnected(session);
            }
        }
        true
    }
}

fn describe(session: Session, handled: &Handled) -> String {
    let printable = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(['\r', '\n', '\x1f'], "|");
    let words: Vec<_> = handled.words.iter().map(|word| format!("{:.70}", printable(word))).collect();
    let mut reply = Vec::new();
    handled.reply.encode(true, &mut reply);
    format!("  connection {session}: {} -> {:.120}", words.join(", "), printable(&reply))
}

pub(super) fn reset(seed: u64) {
    NETWORK.set(Network::new(seed));
}

/// Returns the time in microseconds since the Unix epoch.
pub(super) fn wall_clock() -> u64 {
    NETWORK.with_borrow(Network::wall_clock)
}

/// Returns the names of all keys on the server.
pub(super) fn keys() -> Vec<String> {
    NETWORK.with_borrow(|network| {
        network.server.core.data.keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    })
}

/// The server's task, which never ends.
pub(super) async fn serve() {
    poll_fn(|context| {
        NETWORK.with_borrow_mut(|network| {
            network.server_waker = Some(context.waker().clone());
            clock::wake_on_advance(context.waker());
            if network.serve_one() {
                network.wake_server();
            }
            for name in std::mem::take(&mut network.server.core.unknown) {
                log::violated(format!("the server model does not implement {name}"));
            }
        });
        Poll::<()>::Pending
    })
    .await;
}

/// Closes the connections of these lanes.
pub(super) fn close(lanes: &[u64]) {
    NETWORK.with_borrow_mut(|network| {
        for link in network.links.values_mut().filter(|link| lanes.contains(&link.lane)) {
            link.is_closed = true;
            link.has_input = true;
        }
        network.wake_server();
    });
}

/// A client's end of a connection.
pub(super) struct Socket(Session);

impl Socket {
    pub(super) fn connect(lane: u64) -> Self {
        NETWORK.with_borrow_mut(|network| {
            let session = network.links.keys().last().map_or(1, |last| last + 1);
            network.links.insert(session, Link { lane, ..Link::default() });
            network.server.connected(session);
            Self(session)
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        NETWORK.with_borrow_mut(|network| {
            let link = network.link(self.0);
            if link.readable.is_empty() {
                link.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            let length = link.readable.len().min(buffer.remaining());
            buffer.put_slice(&link.readable.make_contiguous()[..length]);
            link.readable.drain(..length);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        NETWORK.with_borrow_mut(|network| {
            if !network.link(self.0).is_closed {
                network.link(self.0).has_input = true;
                network.server.arrive(self.0, bytes);
                network.wake_server();
            }
        });
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

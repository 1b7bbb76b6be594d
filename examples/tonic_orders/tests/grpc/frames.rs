//! A gRPC client that writes HTTP/2 frames itself, because a real client only cancels a call in one way.

use std::net::SocketAddr;

use prost::Message;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::proto::Order;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

pub(crate) const NO_ERROR: u32 = 0;
pub(crate) const CANCEL: u32 = 8;

/// A connection with one call. The server's frames are small, so they can stay unread.
pub(crate) struct Call(TcpStream);

impl Call {
    /// Sends the call's headers, and `frames` in the same packet.
    pub(crate) async fn start(server: SocketAddr, path: &str, frames: &[Vec<u8>]) -> Self {
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "imports"),
            (":path", path),
            ("content-type", "application/grpc"),
        ];
        let string = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
        // In HPACK, 0 starts a header that is neither indexed nor compressed.
        let headers = headers.map(|(name, value)| [vec![0], string(name), string(value)].concat()).concat();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let start = [preface, frame(SETTINGS, 0, &[]), frame(HEADERS, END_HEADERS, &headers)];
        let mut call = Self(TcpStream::connect(server).await.unwrap());
        call.0.set_nodelay(true).unwrap();
        call.send(&[&start, frames].concat()).await;
        call
    }

    /// Sends `frames` in one packet.
    pub(crate) async fn send(&mut self, frames: &[Vec<u8>]) {
        self.0.write_all(&frames.concat()).await.unwrap();
    }
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let stream = u32::from(kind != SETTINGS).to_be_bytes();
    [&length[1..], &[kind, flags], &stream, payload].concat()
}

/// Returns the frames of `count` messages, with up to `frame_bytes` in each frame.
pub(crate) fn rows(count: usize, frame_bytes: usize) -> Vec<u8> {
    let row = Order { id: 7 }.encode_to_vec();
    let message = [&[0], &u32::try_from(row.len()).unwrap().to_be_bytes()[..], &row].concat();
    message.repeat(count).chunks(frame_bytes).flat_map(|data| frame(DATA, 0, data)).collect()
}

pub(crate) fn end() -> Vec<u8> {
    frame(DATA, END_STREAM, &[])
}

/// Ends the stream with an empty list of trailers.
pub(crate) fn trailers() -> Vec<u8> {
    frame(HEADERS, END_STREAM | END_HEADERS, &[])
}

pub(crate) fn reset(reason: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, &reason.to_be_bytes())
}

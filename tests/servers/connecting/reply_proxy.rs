//! A proxy that rewrites a server's replies and push messages, to play a bug of another server version.

use std::{io, sync::Arc};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy},
    net::{TcpListener, TcpStream, tcp::ReadHalf},
};

/// One reply or push message: the header of each aggregate and each plain value, as the server has encoded them.
pub(super) type Frame = Vec<Vec<u8>>;

/// Starts the proxy, and returns its URL. `rewrite` gets each frame, with the number of earlier frames on its connection.
pub(super) async fn start(
    server: u16,
    rewrite: impl Fn(&mut Frame, usize) + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, rewrite) = (format!("redis://{}/", listener.local_addr().unwrap()), Arc::new(rewrite));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client, server, Arc::clone(&rewrite)));
        }
    });
    url
}

async fn serve(
    mut client: TcpStream,
    server: u16,
    rewrite: Arc<impl Fn(&mut Frame, usize)>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (from_server, mut to_server)) = (client.split(), server.split());
    let mut from_server = BufReader::new(from_server);
    let replies = async {
        for position in 0.. {
            let mut frame = read_frame(&mut from_server).await?;
            rewrite(&mut frame, position);
            to_client.write_all(&frame.concat()).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = copy(&mut from_client, &mut to_server) => ended.map(drop),
        ended = replies => ended,
    }
}

async fn read_frame(from: &mut BufReader<ReadHalf<'_>>) -> io::Result<Frame> {
    let (mut frame, mut length) = (Frame::new(), 1);
    while frame.len() < length {
        let mut part = vec![from.read_u8().await?];
        from.read_until(b'\n', &mut part).await?;
        match (part[0], String::from_utf8_lossy(&part[1..]).trim().parse::<usize>()) {
            (b'*' | b'>' | b'~', Ok(values)) => length += values,
            (b'%', Ok(pairs)) => length += 2 * pairs,
            (b'$' | b'=', Ok(bytes)) => {
                (&mut *from).take(bytes as u64 + 2).read_to_end(&mut part).await?;
            }
            _ => {}
        }
        frame.push(part);
    }
    Ok(frame)
}

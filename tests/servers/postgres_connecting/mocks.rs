//! Imitates single rules of the products that the tests do not run.

use tokio::{
    io::{self, AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// The body of the message with which a client asks for TLS.
pub(crate) const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();

/// Serves each connection to a new port with `serve`, until the test ends.
pub(crate) async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> u16
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client));
        }
    });
    port
}

/// Reads a message's length and its body.
pub(crate) async fn read_body(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut body = vec![0; stream.read_u32().await? as usize - 4];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

pub(crate) fn with_length(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len() + 4).unwrap().to_be_bytes(), body].concat()
}

/// Declines TLS, and returns the body of the startup message.
pub(crate) async fn read_startup(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let body = read_body(client).await?;
    if body != SSL_REQUEST {
        return Ok(body);
    }
    client.write_u8(b'N').await?;
    read_body(client).await
}

async fn send(client: &mut TcpStream, tag: u8, body: &str) -> io::Result<()> {
    client.write_all(&[vec![tag], with_length(body.as_bytes())].concat()).await
}

pub(crate) async fn send_error(
    client: &mut TcpStream,
    severity: &str,
    code: &str,
    message: &str,
) -> io::Result<()> {
    send(client, b'E', &format!("S{severity}\0V{severity}\0C{code}\0M{message}\0\0")).await
}

/// Accepts a login, and announces these parameters.
pub(crate) async fn accept_login(client: &mut TcpStream, parameters: &[(&str, &str)]) -> io::Result<()> {
    read_startup(client).await?;
    send(client, b'R', "\0\0\0\0").await?;
    for (name, value) in parameters {
        send(client, b'S', &format!("{name}\0{value}\0")).await?;
    }
    send(client, b'Z', "I").await
}

/// Opens a connection to the real server at `port`, with a client's startup message.
pub(crate) async fn dial(port: u16, startup: &[u8]) -> io::Result<TcpStream> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.write_all(&with_length(startup)).await?;
    Ok(server)
}

/// Connects a client to the real server at `port`.
pub(crate) async fn forward(mut client: TcpStream, port: u16, startup: &[u8]) -> io::Result<()> {
    io::copy_bidirectional(&mut client, &mut dial(port, startup).await?).await.map(drop)
}

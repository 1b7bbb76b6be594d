use std::{error::Error, time::Duration};

use distlock::{LockError, LockManager};
use tokio::{net::TcpListener, signal::unix::{SignalKind, signal}, sync::oneshot, time::timeout};

async fn serve(
    listener: TcpListener,
    router: axum::Router,
    locks: LockManager,
    election: impl Future<Output = Result<(), LockError>>,
) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let (stop, stopped) = oneshot::channel();
    let server = axum::serve(listener, router).with_graceful_shutdown(async { _ = stopped.await });
    let server = tokio::spawn(server.into_future());

    // 1. SIGTERM drops the election loop, so another instance becomes the leader immediately.
    let result = tokio::select! {
        result = election => result,
        _ = sigterm.recv() => Ok(()),
    };
    // 2. Stop accepting connections, and give in-flight requests 15 s to finish.
    _ = stop.send(());
    if timeout(Duration::from_secs(15), server).await.is_err() {
        tracing::warn!("shutting down with requests still open");
    }
    // 3. Give locked functions 10 s more, then cancel the rest and release their locks.
    locks.drain(Duration::from_secs(10)).await;
    Ok(result?)
}

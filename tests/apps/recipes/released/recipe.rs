use std::{error::Error, future::{Future, IntoFuture}, panic::AssertUnwindSafe, time::Duration};

use distlock::LockManager;
use futures_util::FutureExt;
use tokio::{net::TcpListener, signal::unix::{SignalKind, signal}, sync::oneshot, time::timeout};

async fn serve(
    listener: TcpListener,
    router: axum::Router,
    locks: LockManager,
    jobs: impl Future<Output = Result<(), Box<dyn Error + Send + Sync>>>,
) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let (stop, stopped) = oneshot::channel();
    let server = axum::serve(listener, router).with_graceful_shutdown(async { _ = stopped.await });
    let server = tokio::spawn(server.into_future());

    // 1. A signal drops `jobs`, which stops the loops and signals the leaders. A panic must not skip the drain.
    let result = tokio::select! {
        result = AssertUnwindSafe(jobs).catch_unwind() => result.unwrap_or_else(|_| Err("a job panicked".into())),
        _ = sigterm.recv() => Ok(()),
        _ = ctrl_c.recv() => Ok(()),
    };
    // 2. Stop accepting connections, and give in-flight requests 15 s to finish.
    _ = stop.send(());
    if timeout(Duration::from_secs(15), server).await.is_err() {
        tracing::warn!("shutting down with requests still open");
    }
    // 3. Give locked functions 10 s more, then cancel the rest and release their locks.
    locks.drain(Duration::from_secs(10)).await;
    result.map_err(|error| error as Box<dyn Error>)
}

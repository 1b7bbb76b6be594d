use std::{error::Error, future::Future, net::TcpListener, panic::AssertUnwindSafe, time::Duration};

use actix_web::{App, HttpServer, web::ServiceConfig};
use distlock::LockManager;
use futures_util::FutureExt;
use tokio::{signal::unix::{SignalKind, signal}, time::timeout};

async fn serve(
    listener: TcpListener,
    routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static,
    locks: LockManager,
    jobs: impl Future<Output = Result<(), Box<dyn Error + Send + Sync>>>,
) -> Result<(), Box<dyn Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut ctrl_c = signal(SignalKind::interrupt())?;
    let server = HttpServer::new(move || App::new().configure(&routes))
        .disable_signals()
        .shutdown_timeout(15)
        .listen(listener)?
        .run();
    let handle = server.handle();
    let mut server = tokio::spawn(server);

    // 1. A signal drops `jobs`, which stops the loops and signals the leaders. A panic must not skip the drain.
    let result = tokio::select! {
        result = AssertUnwindSafe(jobs).catch_unwind() => result.unwrap_or_else(|_| Err("a job panicked".into())),
        _ = sigterm.recv() => Ok(()),
        _ = ctrl_c.recv() => Ok(()),
        failed = &mut server => return Ok(failed??),
    };
    // 2. Give locked functions 20 s, then cancel the rest. Their releases get 5 s more.
    if timeout(Duration::from_secs(25), locks.drain(Duration::from_secs(20))).await.is_err() {
        eprintln!("shutting down with locks still held");
    }
    // 3. Stop accepting connections, and give the remaining requests 15 s to finish.
    handle.stop(true).await;
    result.map_err(|error| error as Box<dyn Error>)
}

//! `distlock ui`: a live view of the locks and the scheduled jobs as a web page.
//!
//! [`routes`] handles requests, and [`views`] keeps the views that the page polls. [`holders`] and [`jobs`] build those views.

use std::sync::Arc;

use distlock_core::LockManager;
use tokio::net::TcpListener;

use crate::{
    args::UiOptions,
    failure::{Failure, print_stderr},
    output,
    server::Servers,
    shutdown_signal,
    watch::{Subject, Watcher},
};

mod holders;
mod jobs;
mod routes;
mod views;

use jobs::JobWatcher;
use views::Views;

/// The state that the request handlers share.
pub(super) struct Page {
    manager: LockManager,
    /// The secret in the printed URL.
    token: String,
    read_without_token: bool,
    allow_break: bool,
    /// Whether the listener is on a loopback address. If so, the `Host` header must be a loopback host too.
    is_local: bool,
    locks: Views,
    records: Views,
    jobs: Views,
}

/// Serves the page until a shutdown signal arrives.
pub(crate) async fn run(servers: &Servers, options: &UiOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let failed = |error| Failure::io(format!("failed to listen on `{}`: {error}", options.listen));
    let listener = TcpListener::bind(options.listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let is_local = address.ip().is_loopback();
    if !is_local && options.read_without_token {
        print_stderr("anyone who can reach this address can see the lock keys and their holders");
    }
    let token = random_token()?;
    let is_token_used = options.allow_break || !options.read_without_token;
    let fragment = if is_token_used { format!("#token={token}") } else { String::new() };
    let shutdown_signal = shutdown_signal();
    output::print(&format!("http://{address}/{fragment}\n"))?;
    let page = Arc::new(Page {
        manager,
        token,
        read_without_token: options.read_without_token,
        allow_break: options.allow_break,
        is_local,
        locks: Views::default(),
        records: Views::default(),
        jobs: Views::default(),
    });
    let servers = servers.name();
    tokio::select! {
        served = axum::serve(listener, routes::routes(Arc::clone(&page))) => {
            served.map_err(|error| Failure::io(format!("failed to serve the page: {error}")))?;
        }
        () = page.locks.watch(Watcher::new(Subject::Locks), &page.manager, &servers, options) => {}
        () = page.records.watch(Watcher::new(Subject::Records), &page.manager, &servers, options) => {}
        () = page.jobs.watch(JobWatcher::default(), &page.manager, &servers, options) => {}
        () = shutdown_signal => {}
    }
    Ok(0)
}

/// Generates an unguessable token of 32 hexadecimal digits.
fn random_token() -> Result<String, Failure> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Failure::io(format!("failed to generate a random token: {error}")))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

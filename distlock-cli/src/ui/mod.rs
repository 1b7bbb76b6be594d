//! `distlock ui`: a live view of the locks as a web page.
//!
//! [`routes`] handles requests, and [`views`] streams the views to the page.

use std::sync::Arc;

use distlock_core::LockManager;
use tokio::net::TcpListener;

use crate::{
    args::UiOptions,
    failure::{Failure, print_stderr},
    output,
    server::Servers,
    shutdown_signal,
    watch::Subject,
};

mod routes;
mod views;

use views::Views;

/// The state that the request handlers share.
pub(super) struct Page {
    manager: LockManager,
    /// The token that authorises breaking locks. `None` if breaking is disabled.
    token: Option<String>,
    /// Whether the listener is on a loopback address. If so, the `Host` header must be a loopback host too.
    is_local: bool,
    locks: Arc<Views>,
    records: Arc<Views>,
}

/// Serves the page until a shutdown signal arrives.
pub(crate) async fn run(servers: &Servers, options: &UiOptions) -> Result<u8, Failure> {
    let manager = servers.connect().await?;
    let failed = |error| Failure::io(format!("failed to listen on `{}`: {error}", options.listen));
    let listener = TcpListener::bind(options.listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let is_local = address.ip().is_loopback();
    if !is_local {
        print_stderr("anyone who can reach this address can see the lock keys and their holders");
    }
    let token = if options.allow_break { Some(random_token()?) } else { None };
    let fragment = token.as_ref().map(|token| format!("#token={token}")).unwrap_or_default();
    let shutdown_signal = shutdown_signal();
    output::print(&format!("http://{address}/{fragment}\n"))?;
    let [locks, records] = [Subject::Locks, Subject::Records].map(|subject| Arc::new(Views::new(subject)));
    let [watching_locks, watching_records] = [&locks, &records].map(|views| {
        views::watch(
            Arc::clone(views),
            manager.clone(),
            servers.name(),
            options.prefix.clone(),
            options.every,
        )
    });
    let page = Page { manager, token, is_local, locks, records };
    tokio::select! {
        served = axum::serve(listener, routes::routes(page)) => {
            served.map_err(|error| Failure::io(format!("failed to serve the page: {error}")))?;
        }
        () = watching_locks => {}
        () = watching_records => {}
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

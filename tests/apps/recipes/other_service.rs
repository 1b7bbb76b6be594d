//! A slow service for the recipes to call, on the test's thread and clock. Like a real server, it keeps working on a
//! request whose caller has been dropped.

use std::{cell::RefCell, error::Error, time::Duration};

use tokio::time::sleep;

/// How long a request takes. This is within the recipes' grace periods, and all timeouts except the leader's.
pub(super) const LATENCY: Duration = Duration::from_secs(7);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) received: usize,
    /// The requests whose caller was still there for the response.
    pub(super) delivered: usize,
    pub(super) running: usize,
    pub(super) peak: usize,
}

#[derive(Default)]
struct Service {
    counts: Counts,
    hangs: bool,
}

thread_local! {
    static SERVICE: RefCell<Service> = RefCell::default();
}

pub(super) fn counts() -> Counts {
    SERVICE.with_borrow(|service| service.counts)
}

pub(super) fn reset() {
    SERVICE.take();
}

/// Sets whether new requests never get a response.
pub(super) fn set_hangs(hangs: bool) {
    SERVICE.with_borrow_mut(|service| service.hangs = hangs);
}

/// Sends a request, and returns its number.
pub(super) async fn request() -> usize {
    request_with_latency(LATENCY).await
}

pub(super) async fn request_with_latency(latency: Duration) -> usize {
    let (number, latency) = SERVICE.with_borrow_mut(|Service { counts, hangs }| {
        counts.received += 1;
        counts.running += 1;
        counts.peak = counts.peak.max(counts.running);
        (counts.received, if *hangs { Duration::MAX } else { latency })
    });
    let work = tokio::spawn(async move {
        sleep(latency).await;
        SERVICE.with_borrow_mut(|service| service.counts.running -= 1);
    });
    work.await.unwrap();
    SERVICE.with_borrow_mut(|service| service.counts.delivered += 1);
    number
}

/// [`request`] with the signature that the semaphore recipes call.
pub(super) async fn send(_request: String) -> Result<String, Box<dyn Error + Send + Sync>> {
    Ok(request().await.to_string())
}

//! If another thread drives the connection, a command can be sent, run and fail within its first poll.

use std::{
    cell::Cell,
    pin::pin,
    ptr,
    sync::{Arc, mpsc},
    task::{Context, Poll, RawWaker, RawWakerVTable, Waker},
};

use distlock::{LockError, LockManager};
use test_support::{Proxy, RedisServer, eventually, free_port};

use super::SOON;

thread_local! {
    static INTERRUPTION: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// Polls a call, and runs `interruption` as if the thread had been preempted just after it queued its command.
///
/// At that point, the call clones the waker for the reply, and then checks whether the reply has arrived.
fn poll_with_interruption<F: Future + Unpin>(
    call: F,
    interruption: impl FnOnce() + 'static,
) -> Poll<F::Output> {
    static VTABLE: RawWakerVTable = RawWakerVTable::new(clone, |_| {}, |_| {}, |_| {});
    fn clone(_: *const ()) -> RawWaker {
        if let Some(interruption) = INTERRUPTION.take() {
            interruption();
        }
        RawWaker::new(ptr::null(), &VTABLE)
    }
    INTERRUPTION.set(Some(Box::new(interruption)));
    #[allow(unsafe_code, reason = "a safe waker cannot run code when it is cloned")]
    // SAFETY: The waker has no data, and its functions can run on any thread.
    let waker = unsafe { Waker::new(ptr::null(), &VTABLE) };
    let polled = pin!(call).poll(&mut Context::from_waker(&waker));
    assert!(INTERRUPTION.take().is_none(), "the poll was not interrupted");
    polled
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acquire_whose_connection_breaks_within_its_first_poll_is_in_doubt_and_is_released() {
    let server = Arc::new(RedisServer::start());
    let proxy = Arc::new(Proxy::to(server.port()).await);
    let locks = LockManager::builder().url(proxy.remote_url()).build().unwrap();
    locks.lock("connect").wait(SOON).run(async {}).await.unwrap();

    proxy.let_replies_flow(false);
    let (sender, is_cut) = mpsc::channel();
    let shared = (Arc::clone(&server), Arc::clone(&proxy), locks.clone());
    tokio::spawn(async move {
        let (server, proxy, locks) = shared;
        eventually(SOON, || server.has("lock:order")).await;
        proxy.redirect(free_port());
        proxy.cut();
        // The acquire is ahead of this request, so it has failed by then too.
        locks.inspect("order").await.unwrap_err();
        sender.send(()).unwrap();
    });
    let mut call = pin!(locks.lock("order").acquire());
    let result = match poll_with_interruption(&mut call, move || is_cut.recv().unwrap()) {
        Poll::Ready(result) => result,
        Poll::Pending => call.await,
    };
    assert!(
        matches!(&result, Err(LockError::Store { source, .. }) if source.outcome_unknown()),
        "{result:?}"
    );

    proxy.let_replies_flow(true);
    proxy.redirect(server.port());
    eventually(SOON, async || !server.has("lock:order").await).await;
}

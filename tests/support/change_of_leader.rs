//! Two changes of leader through `Election::run`, for any store.

use std::{io, sync::Arc, time::Duration};

use distlock::LockManager;
use test_support::in_time;
use tokio::sync::{mpsc, oneshot};

const TIMEOUT: Duration = Duration::from_secs(20);

/// The first leader is dropped, and the second is drained. Each keeps the key until its last step has finished.
pub(crate) async fn change_leaders(one: &LockManager, two: &LockManager) {
    let (started, mut terms) = mpsc::unbounded_channel();
    let campaign = |locks: &LockManager, name: &'static str| {
        let started = started.clone();
        // No change of leader can be due to an expiry.
        tokio::spawn(locks.lock("relay").ttl(30 * TIMEOUT).election().run(move |lease, stop| {
            let (finish_step, step) = oneshot::channel::<()>();
            // A clone of the guard would keep the key by itself.
            started.send((name, lease.fencing_token(), Arc::downgrade(&lease), stop, finish_step)).unwrap();
            async { step.await.map_err(io::Error::other) }
        }))
    };
    let dropped = campaign(one, "one");
    let (_, first_token, lease, stop, finish_step) = in_time(TIMEOUT, terms.recv()).await.unwrap();
    let drained = campaign(two, "two");
    dropped.abort();
    in_time(TIMEOUT, stop.cancelled()).await;
    lease.upgrade().expect("the term continues").renew().await.unwrap();
    assert!(terms.is_empty(), "two leaders at once");
    finish_step.send(()).expect("the step was not cancelled");

    let (name, second_token, lease, stop, finish_step) = in_time(TIMEOUT, terms.recv()).await.unwrap();
    assert!(name == "two" && second_token > first_token);
    let _restarted = campaign(one, "restarted");
    tokio::join!(two.drain(30 * TIMEOUT), async {
        in_time(TIMEOUT, stop.cancelled()).await;
        lease.upgrade().expect("the term continues").renew().await.unwrap();
        assert!(terms.is_empty() && !drained.is_finished());
        finish_step.send(()).expect("the step was not cancelled");
    });
    in_time(TIMEOUT, drained).await.unwrap().unwrap();

    let (name, third_token, _, _, _finish_step) = in_time(TIMEOUT, terms.recv()).await.unwrap();
    assert!(name == "restarted" && third_token > second_token);
    one.shutdown().await;
}

//! Leases are renewed while the function runs, and a lost lease cancels the function.

use std::{future::pending, thread, time::Duration};

use distlock::{LockError, LostReason};
use tokio::{sync::oneshot, time::sleep};

use super::{SHORT_TTL, fixture::Fixture, holder_of};

const PAST_THE_TTL: Duration = SHORT_TTL.saturating_add(Duration::from_millis(300));

on_every_store!(a_function_keeps_its_lock_past_the_ttl);
async fn a_function_keeps_its_lock_past_the_ttl(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let work = async {
        sleep(PAST_THE_TTL).await;
        holder_of(&two, "import").await
    };
    assert_eq!(one.lock("import").ttl(SHORT_TTL).run(work).await.unwrap().as_deref(), Some("one"));
}

// The in-memory store follows the caller's clock, so its renewals run on the caller's runtime.
on_every_store!(a_function_that_blocks_the_runtime_keeps_its_lock, except memory);
async fn a_function_that_blocks_the_runtime_keeps_its_lock(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let work = async {
        thread::sleep(PAST_THE_TTL);
        holder_of(&two, "import").await
    };
    assert_eq!(one.lock("import").ttl(SHORT_TTL).run(work).await.unwrap().as_deref(), Some("one"));
}

on_every_store!(a_lost_lock_cancels_the_function_and_spares_the_next_holder);
async fn a_lost_lock_cancels_the_function_and_spares_the_next_holder(store: Fixture) {
    let (one, two) = store.two_managers().await;
    let (deleted, is_deleted) = oneshot::channel();
    let work = async {
        store.delete("import").await;
        deleted.send(()).unwrap();
        pending::<()>().await;
    };
    let (lost, next) = tokio::join!(one.lock("import").ttl(SHORT_TTL * 2).run(work), async {
        // The sender is dropped if the loss cancels the function before `delete` has returned.
        let _ = is_deleted.await;
        two.lock("import").acquire().await.unwrap()
    });
    assert!(matches!(lost, Err(LockError::Lost { reason: LostReason::NotOwner, .. })), "{lost:?}");
    one.shutdown().await;
    next.renew().await.unwrap();
}

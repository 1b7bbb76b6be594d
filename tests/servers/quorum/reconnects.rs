//! An acquire that is resent after a reconnect leaves no key on its node.

use distlock::LockManager;
use test_support::{Proxy, REMOTE_HOST, eventually};
use tokio::runtime::{Builder, Runtime};

use super::{SOON, nodes_with, servers};

/// On one runtime, the acquire and the release race for the new connection. Here, the acquire always loses, because its
/// runtime is idle during the release.
#[test]
fn an_acquire_that_is_resent_after_its_release_is_released_again() {
    let (acquiring, releasing) =
        (Builder::new_current_thread().enable_all().build().unwrap(), Runtime::new().unwrap());
    let servers = servers::<3>();
    let (late, proxy) = (&servers[2], releasing.block_on(Proxy::to(servers[2].port())));
    let hosts =
        [servers[0].port(), servers[1].port(), proxy.port()].map(|port| format!("{REMOTE_HOST}:{port}"));
    let url = format!("redlock://{}?restart_delay=0", hosts.join(","));
    let locks = LockManager::builder().url(url).build().unwrap();
    // A majority decides without the last node, whose connection may still be opening.
    let _connected = acquiring.block_on(async {
        let guard = locks.lock("connect").wait(SOON).acquire().await.unwrap();
        eventually(SOON, async || nodes_with(&servers, "lock:connect").await == 3).await;
        guard
    });

    proxy.let_replies_flow(false);
    let guard = acquiring.block_on(locks.lock("order").acquire()).unwrap();
    let sets = releasing.block_on(async {
        eventually(SOON, || late.has("lock:order")).await;
        proxy.cut();
        proxy.let_replies_flow(true);
        guard.release().await.unwrap();
        eventually(SOON, async || nodes_with(&servers, "lock:order").await == 0).await;
        late.calls(&["set"]).await
    });
    acquiring.block_on(async {
        eventually(SOON, async || late.calls(&["set"]).await > sets).await;
        eventually(SOON, async || !late.has("lock:order").await).await;
    });
}

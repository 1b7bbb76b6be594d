//! Events about replicas that writes stop and resume waiting for.

use test_support::{Proxy, RedisServer, eventually};
use tracing::Level;

use super::{SOON, recorder::Recorder, run};
use crate::long_timeouts;

const SKIPPED: &str = "replica is down or lagging; no longer waiting for it";
const RETURNED: &str = "replica has caught up; waiting for it again";

#[test]
fn a_replica_that_sends_heartbeats_but_lags_is_skipped_until_it_keeps_up() {
    let (recorder, _guard) = Recorder::start();
    let primary = RedisServer::start();
    run(async {
        let link = Proxy::to(primary.port()).await;
        let replica = primary.start_replica_at(link.port()).await;
        let locks = long_timeouts::connect(primary.url()).await.unwrap();
        let lock = async || locks.lock("k").run(async {}).await.unwrap();

        // The replica's acknowledgements still arrive, but the stream does not.
        link.let_replies_flow(false);
        lock().await;
        let waits = primary.calls(&["wait"]).await;
        lock().await;
        assert_eq!(primary.calls(&["wait"]).await, waits);
        assert!(!recorder.has(RETURNED));

        link.let_replies_flow(true);
        eventually(SOON, async || {
            lock().await;
            recorder.has(RETURNED)
        })
        .await;
        lock().await;
        assert!(primary.calls(&["wait"]).await > waits);

        for (message, level) in [(SKIPPED, Level::WARN), (RETURNED, Level::INFO)] {
            let [event] = &recorder.events(message)[..] else { panic!("{:?}", recorder.events(message)) };
            assert_eq!(
                (event.level, event.field("replica")),
                (level, &*format!("127.0.0.1:{}", replica.port()))
            );
        }
    });
}

#[test]
fn connect_warns_if_a_first_replica_would_stop_the_grants() {
    let (recorder, _guard) = Recorder::start();
    let server = RedisServer::start_with(&["--appendonly", "yes"]);
    run(async {
        server.command::<()>(&["ACL", "SETUSER", "default", "-wait"]).await;
        long_timeouts::connect(server.url()).await.unwrap();
    });
    let warnings = recorder.events("unsafe Redis configuration");
    assert!(warnings.iter().any(|event| event.field("finding").contains("`+wait`")), "{warnings:?}");
}

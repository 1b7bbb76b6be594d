//! Log events do not depend on the store, so alerts keep working after a migration.

use distlock::LostReason;
use tracing::Level;

use super::{LONG, fixture::Fixture};
use crate::events::recorder::Recorder;

on_every_store!(a_key_logs_the_same_events);
async fn a_key_logs_the_same_events(store: Fixture) {
    let (recorder, _recording) = Recorder::start();
    let (one, two) = store.two_managers().await;
    let guard = one.lock("job").once(LONG).acquire_once().await.unwrap();
    two.lock("job").acquire().await.unwrap_err();
    guard.complete().await.unwrap();
    two.lock("job").once(LONG).acquire_once().await.unwrap_err();

    let guard = one.lock("job").acquire().await.unwrap();
    store.delete("job").await;
    guard.renew().await.unwrap_err();
    guard.release().await.unwrap_err();
    assert_eq!(recorder.events("lock lost")[0].field("reason"), LostReason::NotOwner.to_string());

    let events = recorder.take();
    let of_key = events.iter().filter(|event| event.field("key") == "job");
    assert_eq!(
        of_key.map(|event| (event.level, &*event.text)).collect::<Vec<_>>(),
        [
            (Level::DEBUG, "lock granted"),
            (Level::DEBUG, "lock busy"),
            (Level::DEBUG, "lock released"),
            (Level::DEBUG, "work already completed"),
            (Level::DEBUG, "lock granted"),
            (Level::WARN, "lock lost"),
            (Level::DEBUG, "lock released"),
        ]
    );
}

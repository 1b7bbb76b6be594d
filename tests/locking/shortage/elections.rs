//! A candidate whose manager cannot start the background thread yet.

use std::{convert::Infallible, pin::pin};

use distlock::{LockError, LockManager, StoreErrorKind};
use futures_util::future::join;
use tokio::{sync::mpsc, time::timeout};

use super::{A_WHILE, LONG, NO_DESCRIPTOR, Shortage, builder};
use crate::events::recorder::Recorder;

/// Runs an election until its first term begins. Returns false if it ends before that.
async fn run_until_elected(locks: &LockManager) -> Result<bool, LockError> {
    let (elected, mut terms) = mpsc::unbounded_channel();
    let election = locks.lock("run").election().run(move |_, stop| {
        let _ = elected.send(());
        async move {
            stop.cancelled().await;
            Ok::<_, Infallible>(())
        }
    });
    tokio::select! {
        ended = election => ended.map(|()| false),
        Some(()) = terms.recv() => Ok(true),
    }
}

async fn campaign(locks: &LockManager) -> Result<(), LockError> {
    locks.lock("campaign").election().campaign().await.map(drop)
}

in_child_on!(redis, postgres, file: a_campaign_outlasts_the_shortage);
async fn a_campaign_outlasts_the_shortage(url: &str) {
    let (recorder, _recording) = Recorder::start();
    let locks = builder(url).build().unwrap();
    let mut candidates = pin!(join(run_until_elected(&locks), campaign(&locks)));
    for (begin, _) in Shortage::kinds() {
        let _shortage = begin();
        let ended = timeout(A_WHILE, &mut candidates).await;
        assert!(ended.is_err(), "{ended:?}");
    }
    let ended = candidates.await;
    assert!(matches!(ended, (Ok(true), Ok(()))), "{ended:?}");
    let warnings = recorder.events("cannot campaign for leadership because of a store error; retrying");
    let warned: Vec<_> = warnings.iter().map(|warning| warning.field("key")).collect();
    assert_eq!(warned, ["run", "campaign"]);
    assert!(warnings.iter().all(|warning| warning.field("error").contains(NO_DESCRIPTOR)), "{warnings:?}");
}

in_child_on!(redis: a_drain_ends_a_campaign_during_the_shortage);
async fn a_drain_ends_a_campaign_during_the_shortage(url: &str) {
    for (begin, _) in Shortage::kinds() {
        let locks = builder(url).build().unwrap();
        let _shortage = begin();
        let mut candidates = pin!(join(run_until_elected(&locks), campaign(&locks)));
        let ended = timeout(A_WHILE, &mut candidates).await;
        assert!(ended.is_err(), "{ended:?}");
        locks.drain(LONG).await;
        let ended = candidates.await;
        let (Ok(false), Err(LockError::Store { source, .. })) = &ended else { panic!("{ended:?}") };
        assert_eq!(source.kind(), StoreErrorKind::ShutDown, "{source}");
    }
}

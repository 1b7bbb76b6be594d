//! When `lock lost` is logged for a loss that no call returns as an error.

use std::time::Duration;

use distlock::{LockManager, LostReason, Release};
use futures_util::FutureExt;
use tokio::time::sleep;

use super::{SOON, recorder::Recorder, run_paused};
use crate::staged_store::{Fate, Request, StagedStore};

async fn force_unlock(locks: &LockManager) {
    assert!(locks.break_lock(&locks.inspect("k").await.unwrap().unwrap()).await.unwrap());
}

#[test]
fn a_loss_is_logged_while_the_guard_still_exists() {
    for reason in [LostReason::Expired, LostReason::NotOwner] {
        let (recorder, _guard) = Recorder::start();
        run_paused(async {
            let locks = LockManager::in_memory();
            let held = locks.lock("k").renew(reason == LostReason::NotOwner).acquire().await.unwrap();
            force_unlock(&locks).await;
            assert_eq!(held.lost().await, reason);
            assert_eq!(recorder.events("lock lost").len(), 1, "{reason:?}");
        });
    }
}

#[test]
fn a_background_release_logs_a_loss_only_if_the_key_was_gone_before_it() {
    for (fate, is_unlocked) in [(Fate::Prompt, true), (Fate::Prompt, false), (Fate::Disconnects, false)] {
        let (recorder, _guard) = Recorder::start();
        run_paused(async {
            let store = StagedStore::new();
            store.plan(Request::Release, [fate]);
            let body = async {
                if is_unlocked {
                    force_unlock(&store.rival()).await;
                }
            };
            store.manager().lock("k").release(Release::Background).run(body).await.unwrap();
            sleep(SOON).await;
        });
        assert_eq!(recorder.has("lock lost"), is_unlocked, "{fate:?}");
    }
}

#[test]
fn a_slow_release_that_a_later_call_has_taken_over_logs_no_loss() {
    let (recorder, _guard) = Recorder::start();
    run_paused(async {
        let store = StagedStore::new();
        store.plan(Request::Release, [Fate::Slow(Duration::from_secs(1))]);
        let locks = store.manager();
        assert!(locks.lock("k").acquire().await.unwrap().release().now_or_never().is_none());
        locks.lock("k").run(sleep(SOON)).await.unwrap();
    });
    assert!(!recorder.has("lock lost"));
}

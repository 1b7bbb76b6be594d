//! Which releases a call without `wait` waits for before its only attempt.

use std::{cell::Cell, sync::Mutex, time::Duration};

use distlock::{LockError, Release};
use fastrand::Rng;
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout};

use super::{
    TTL,
    observed::{Observed, UNAVAILABLE, busy_after, ms},
};
use crate::{
    dropped_guards::assert_no_call_is_skipped,
    staged_store::{Fate, Request, StagedStore},
};

/// Delays each request at random, so that requests overtake each other as in a proxy with several connections.
fn reordering(seed: u64) -> Observed {
    let random = Mutex::new(Rng::with_seed(seed));
    let store = Observed::new();
    store.rule(move |_| Some(Fate::HeldBack(ms(random.lock().unwrap().u64(1..=30)))));
    store
}

#[tokio::test(start_paused = true)]
async fn nine_tasks_that_loop_on_nine_permits_are_never_busy() {
    for seed in 0..5 {
        let store = reordering(seed);
        let request = store.locks.lock("k").permits(9);
        let tasks = (0..9).map(|_| tokio::spawn(assert_no_call_is_skipped(request.clone())));
        try_join_all(tasks).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_on_overlapping_sets_of_keys_is_never_busy() {
    for seed in 0..5 {
        let (store, mut random) = (reordering(seed), Rng::with_seed(seed));
        for _ in 0..100 {
            let keys = random.choose_multiple('a'..='h', 5).into_iter().map(String::from);
            let _guard = store.locks.lock_all(keys).acquire().await.unwrap();
        }
        assert_eq!(store.take_counts().0, 500);
    }
}

#[tokio::test(start_paused = true)]
async fn the_keys_of_a_refused_set_are_free_for_the_next_call() {
    for release in [Release::Confirmed, Release::Background] {
        let store = Observed::with_releases(Fate::HeldBack(ms(20)));
        let _holder = store.locks.lock("b").acquire().await.unwrap();
        busy_after(store.locks.lock_all(["a", "b", "c"]).release(release).acquire().await);
        let _guard = store.locks.lock_all(["a", "c"]).acquire().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_immediate_retry_leaves_the_key_to_the_late_record_of_finished_work() {
    let store = Observed::with_releases(Fate::HeldBack(ms(20)));
    store.always(Request::MarkDone, Fate::HeldBack(ms(20)));
    let runs = Cell::new(0);
    let run = || {
        store.locks.lock("job").once(TTL).run_once(async {
            runs.set(runs.get() + 1);
            Ok::<(), ()>(())
        })
    };
    timeout(ms(1), run()).await.unwrap_err();
    let retry = run().await;
    assert_eq!(runs.get(), 1);
    assert_eq!(busy_after(retry), Duration::ZERO);

    sleep(ms(1000)).await;
    let later = run().await;
    assert!(matches!(later, Err(LockError::AlreadyDone { .. })), "{later:?}");
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_makes_one_attempt_and_does_not_wait_for_later_drops() {
    for keys in [&["k"][..], &["k", "l"]] {
        let store = Observed::with_releases(Fate::HeldBack(ms(20)));
        let locks = &store.locks;
        let mut readers = try_join_all((0..50).map(|_| locks.lock("k").shared().acquire())).await.unwrap();
        drop(readers.pop());
        store.take_counts();
        let writer = if keys.len() == 1 { locks.lock("k") } else { locks.lock_all(keys.iter().copied()) };
        let later_drops = async {
            for reader in readers {
                sleep(ms(7)).await;
                drop(reader);
            }
        };
        let (refused, ()) = tokio::join!(writer.acquire(), later_drops);
        assert_eq!((busy_after(refused), store.take_counts().0), (ms(20), keys.len()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_semaphore_gets_one_attempt_per_call_and_refuses_within_one_release() {
    let store = Observed::with_releases(Fate::HeldBack(ms(20)));
    let call = async |number| {
        sleep(ms(number * 2)).await;
        let _guard = store.locks.lock("k").permits(100).acquire().await?;
        sleep(ms(Rng::with_seed(number).u64(250..=750))).await;
        Ok(())
    };
    let refused = join_all((0..1000).map(call)).await.into_iter().filter(Result::is_err);
    let longest = refused.map(busy_after).max().unwrap();
    assert!(longest <= ms(20), "{longest:?}");
    assert_eq!(store.take_counts().0, 1000);
}

#[tokio::test(start_paused = true)]
async fn only_a_reader_after_a_reader_does_not_wait() {
    let store = Observed::with_releases(Fate::HeldBack(ms(20)));
    let (writer, reader) = (store.locks.lock("k"), store.locks.lock("k").shared());
    drop(writer.clone().acquire().await.unwrap());
    for (request, wait) in [(&writer, 20), (&reader, 20), (&reader, 0), (&writer, 20)] {
        let start = Instant::now();
        let _guard = request.clone().acquire().await.unwrap();
        assert_eq!(start.elapsed(), ms(wait));
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_of_background_releases_does_not_wait() {
    let store = StagedStore::polling();
    store.always(Request::Release, Fate::SlowReply(ms(50)));
    let (locks, start) = (store.manager(), Instant::now());
    for request in [locks.lock("k"), locks.lock_all(["k", "l"])] {
        for _ in 0..100 {
            request.clone().release(Release::Background).run(async {}).await.unwrap();
        }
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_release_that_the_background_option_has_not_sent_is_awaited() {
    let store = Observed::with_releases(Fate::HeldBack(ms(20)));
    store.for_the_next(ms(1), Request::Release, UNAVAILABLE);
    let request = || store.locks.lock("k").release(Release::Background).lock_delay(Duration::ZERO);
    // The first release fails at once, the second call is cancelled, and so is the third call's `release`.
    request().run(async {}).await.unwrap();
    timeout(ms(500), request().run(sleep(TTL))).await.unwrap_err();
    timeout(ms(1), request().acquire().await.unwrap().release()).await.unwrap_err();
    let _guard = request().acquire().await.unwrap();
}

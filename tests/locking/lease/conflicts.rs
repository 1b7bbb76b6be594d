//! Tests the builder against the repository's table of conflicting options.

use std::time::Duration;

use crate::any_kind::AcquireAny;
use distlock::{LockError, LockManager, LockRequest, OnLost, Release};

include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/conflicting_options.rs"));

const SECOND: Duration = Duration::from_secs(1);

fn with_option(request: LockRequest, option: &str) -> LockRequest {
    match option {
        "keys" | "no-wait" => request,
        "once" => request.once(SECOND),
        "permits=2" => request.permits(2),
        "permits=1" => request.permits(1),
        "shared" => request.shared(),
        "fenced" => request.fenced(),
        "at_least" => request.at_least(SECOND),
        "lock_delay" => request.lock_delay(SECOND),
        "renew=false" => request.renew(false),
        "fair=false" => request.fair(false),
        "on_lost=finish" => request.on_lost(OnLost::Finish),
        "release=background" => request.release(Release::Background),
        "max_hold" => request.max_hold(SECOND),
        _ => panic!("unknown option `{option}`"),
    }
}

#[tokio::test(start_paused = true)]
async fn the_builder_rejects_the_listed_pairs_and_no_others() {
    for (pair, is_rejected) in cases(Builder) {
        let locks = LockManager::in_memory();
        let request = if pair.contains(&"keys") { locks.lock_all(["a", "b"]) } else { locks.lock("a") };
        let request = if pair.contains(&"no-wait") { request } else { request.wait(SECOND) };
        match pair.into_iter().fold(request, with_option).acquire_any().await {
            Ok(_) if !is_rejected => {}
            Err(LockError::Config { reason, .. }) if is_rejected && reason.contains("cannot be combined") => {
            }
            result => panic!("{pair:?}: {result:?}"),
        }
    }
}

//! Conflicting arguments, and invalid uses of `replay`.

use distlock::distributed_lock;

#[distributed_lock(keys = ["a", "b"], once = "1d")]
async fn once_and_keys() {}

#[distributed_lock(key = "k", once = "1d", permits = 5)]
async fn once_and_permits() {}

#[distributed_lock(keys = ["a", "b"], permits = 5)]
async fn keys_and_permits() {}

#[distributed_lock(key = "k", once = "1d", replay = "cents")]
async fn replay_without_braces(cents: u64) {}

#[distributed_lock(key = "k", once = "1d", max_replay_bytes = 100)]
async fn limit_without_replay() {}

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = none, max_replay_bytes = "1MB", on_error = log, detach = false, done_if = |()| true)]
async fn limit_as_text() {}

#[distributed_lock(key = "k", once = "1d", fingerprint = cents)]
async fn fingerprint_without_replay(cents: u64) {}

#[distributed_lock(key = "k", once = "1d", recompute)]
async fn recompute_without_replay() {}

#[distributed_lock(key = "k", once = "1d", replay = "{cents}", fingerprint = cents)]
async fn two_fingerprints(cents: u64) {}

#[distributed_lock(key = "k", once = "1d", replay, fingerprint = "{cents}")]
async fn fingerprint_as_template(cents: u64) {}

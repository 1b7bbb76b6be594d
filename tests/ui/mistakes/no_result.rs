//! `once` on a function that returns nothing, and so cannot report a failure.

use distlock::distributed_lock;

#[distributed_lock(key = "k", once = "1d", detach, on_error = log)]
async fn job() {}

#[distributed_lock(key = "k", once = "1d", detach, respond)]
async fn handler() {}

#[distributed_lock(key = "k", once = "1d", detach, replay, fingerprint = none, on_error = log)]
async fn replayed() {}

#[distributed_lock(key = "k", once = "1d", detach, replay, recompute, on_error = log)]
async fn cached() {}

type Nothing = ();

#[distributed_lock(key = "k", once = "1d", detach, on_error = log)]
async fn alias() -> Nothing {}

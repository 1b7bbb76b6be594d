//! Invalid `shared` values, and arguments that conflict with `shared`.

use distlock::distributed_lock;

#[distributed_lock(key = "k", shared = 5)]
async fn number() {}

#[distributed_lock(key = "k", shared, once = "1h")]
async fn once() {}

#[distributed_lock(key = "k", shared, permits = 5)]
async fn permits() {}

#[distributed_lock(key = "k", shared, fenced)]
async fn fenced() {}

#[distributed_lock(key = "k", shared, at_least = "1s")]
async fn at_least() {}

#[distributed_lock(key = "k", shared, wait = 1, fair = false)]
async fn unfair() {}

fn main() {}

#[distlock::distributed_lock(key = "k", read)]
async fn reader() {}

#[distlock::distributed_lock(key = "k", write)]
async fn writer() {}

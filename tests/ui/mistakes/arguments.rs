//! Unknown arguments and invalid argument values.

use distlock::distributed_lock;

#[distributed_lock()]
async fn nothing() {}

#[distributed_lock("order:{order_id}")]
async fn key_without_its_name(order_id: u64) {}

#[distributed_lock(key)]
async fn key_without_value() {}

#[distributed_lock(key = order:{order_id})]
async fn key_without_quotes(order_id: u64) {}

#[distributed_lock(key = "k", ttl = )]
async fn half_typed() {}

#[distributed_lock(key = "k" ttl = 30)]
async fn no_comma() {}

#[distributed_lock(key = "k", ttl = 30, ttl = 40)]
async fn twice() {}

#[distributed_lock(key = "k", zebra = 1)]
async fn unknown() {}

#[distributed_lock(kye = "k", tll = 30)]
async fn misspelled() {}

#[distributed_lock(key = "k", lockAtMostFor = "30s", waitTime = 2, expire = 3, timeout = 4)]
async fn of_another_library() {}

#[distributed_lock(name = "k", leaseTime = 30, retry = 3, prefix = "orders", lockAtLeastFor = "5s")]
async fn of_redisson() {}

#[distributed_lock(key = "k:{oder_id}", ttl = 0, wiat = 3, on_lost = stop)]
async fn several_mistakes(order_id: u64) {}

#[distributed_lock(key = "k", renew = 10)]
async fn renew_is_a_number() {}

#[distributed_lock(key = "k", on_lost = finsh)]
async fn on_lost_is_misspelled() {}

#[distributed_lock(key = "k", release = "backgroud")]
async fn release_is_misspelled() {}

#[distributed_lock(key = "k", fenced = 1)]
async fn fenced_has_a_value() {}

#[distributed_lock(key = "k", wait = 1, fair = "no")]
async fn fair_is_text() {}

#[distributed_lock(key = "k", fair = false)]
async fn unfair_without_wait() {}

#[distributed_lock(key = "k", wait = 1, fair = false, fenced)]
async fn unfair_and_fenced() {}

#[distributed_lock(key = "k", wait = 1, fair = false, renew = false)]
async fn unfair_without_renewal() {}

#[distributed_lock(key = "k", guard = "lock")]
async fn guard_is_text() {}

#[distributed_lock(key = "k", guard = order_id)]
async fn guard_is_an_argument(order_id: u64) {}

#[distributed_lock(key = "k", locks = distlock::LockManager::in_memory())]
async fn locks_of_one_call() {}

#[distributed_lock(key = "k", once = "1d", renew = false, fair = false, wait = 1, at_least = 1, on_lost = finish, release = "background")]
async fn once_and_what_does_not_go_with_it() {}

#[distributed_lock(key = "k", replay)]
async fn replay_without_once() {}

#[distributed_lock(key = "k", once = "1d", replay = "{cents}{id}")]
async fn replay_of_a_wrong_template(id: u64) {}

#[distributed_lock(key = "k", once = "soon")]
async fn once_without_a_duration() {}

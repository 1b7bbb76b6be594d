//! Invalid `keys` lists, and arguments that conflict with `keys`.

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "ledger", keys = ["account:{from}", "account:{to}"])]
async fn key_and_keys(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = "account:{from}")]
async fn no_list(from: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = [])]
async fn no_key() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["account:{from}", "account:{form}"])]
async fn misspelled(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["account:{from}", "account:{from}"])]
async fn one_key_twice(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["account:{from}", "account:{to}"])]
#[distributed_lock(key = "account:{to}")]
async fn key_of_another_lock(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = ["account:{from}", "account:{to}"], wait = "5s", fair = false)]
async fn unfair(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = vec!["account:{from}", "account:{to}"])]
async fn templates_outside_an_array(from: u64, to: u64) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = skus.iter().map(|sku| "stock:{sku}"))]
async fn template_in_a_closure(skus: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = sku)]
async fn not_iterable(sku: String) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(keys = skus)]
async fn items_are_not_keys(skus: Vec<(u8, u8)>) -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "ledger", keys = skus)]
async fn key_and_computed_keys(skus: Vec<String>) -> Result<(), LockError> {
    Ok(())
}

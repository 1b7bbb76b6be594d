//! `key!` builds the key that the attribute builds from the same template.

use distlock::{LockError, LockManager, distributed_lock, key};

/// Asserts that the attribute and `key!` agree on each template, for values with special characters.
macro_rules! assert_same_keys {
    ($a:ident, $b:ident: $($template:literal),*) => {$({
        #[distributed_lock(key = $template, guard = lock, locks = locks)]
        async fn locked_key(locks: &LockManager, $a: &str, $b: &str) -> Result<String, LockError> {
            Ok(lock.key().to_owned())
        }

        let values = ["plain", "2026-12-26T20:00", "%25~", "{x}-", "\u{e9}2", ""];
        for ($a, $b) in values.into_iter().flat_map(|a| values.map(|b| (a, b))) {
            assert_eq!(key!($template), locked_key(&LockManager::in_memory(), $a, $b).await.unwrap());
        }
    })*};
}

#[tokio::test]
async fn the_macro_and_the_attribute_build_the_same_key() {
    assert_same_keys!(a, b: "seat:{a}:{b}", "x{a}%{b}}}", "{{{a}}}-{b:?}", "{a}\u{e9}{b:>3}", "{a.len():03}2{b.trim()}");
}

#[test]
fn a_placeholder_can_use_any_variable_in_scope_and_only_borrows_it() {
    struct Cart {
        skus: Vec<String>,
    }

    impl Cart {
        const SHOP: &str = "north";

        fn key(&self, at: u8) -> String {
            key!("{Self::SHOP}:{self.skus[at as usize]}:{self.skus.len()}")
        }
    }

    let cart = Cart { skus: vec!["a:b".to_owned()] };
    let r#type = "book".to_owned();
    assert_eq!(key!("{type}/{cart.skus[0]}:stock",), "book/a%3Ab:stock");
    assert_eq!(key!("{r#type}"), r#type);
    assert_eq!(cart.key(0), "north:a%3Ab:1");
    assert_eq!(key!("nightly#cart"), "nightly#cart");
}

#[tokio::test]
async fn a_future_that_awaits_in_the_same_statement_is_send() {
    let (locks, id) = (LockManager::in_memory(), 7);
    let task = tokio::spawn(async move { locks.lock(key!("order:{id:03}")).acquire().await });
    assert_eq!(task.await.unwrap().unwrap().key(), "order:007");
}

#[tokio::test]
async fn a_key_expression_can_compute_a_value_for_the_macro() {
    #[distributed_lock(key = { let shard = id % 16; key!("shard:{shard}") }, guard = lock, locks = locks)]
    async fn locked_key(locks: &LockManager, id: u64) -> Result<String, LockError> {
        Ok(lock.key().to_owned())
    }
    assert_eq!(locked_key(&LockManager::in_memory(), 18).await.unwrap(), "shard:2");
}

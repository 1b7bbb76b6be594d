//! The key is rendered from the function's arguments.

use std::sync::Mutex;

use distlock::{LockError, distributed_lock};

use super::{AppError, AppResult, with_fresh_manager};

#[distributed_lock(key = "order:{order_id}", guard = lock)]
async fn order(order_id: u64) -> Result<String, LockError> {
    Ok(lock.key().to_owned())
}

struct Item {
    sku: &'static str,
}

struct Order {
    id: (u8, u8),
    items: Vec<Item>,
}

impl Order {
    fn tag(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.id.0)
    }
}

#[distributed_lock(key = "{order.items[0].sku}/{order.id.1}/{order.tag(\"x\")}/{order.items[i].sku:>4}", guard = lock)]
async fn path_expressions(order: &Order, i: usize) -> AppResult<String> {
    let _ = (order, i);
    Ok(lock.key().to_owned())
}

const TENANT: &str = "acme";

struct Repo<const SHARD: usize> {
    tenant: &'static str,
    written: Mutex<Vec<u64>>,
}

impl<const SHARD: usize> Repo<SHARD> {
    const KIND: &'static str = "repo";

    #[distributed_lock(key = "{Self::KIND}:{self.tenant}:{SHARD}:{TENANT}:{id:03}", guard = lock)]
    async fn write(&self, id: u64) -> AppResult<String> {
        self.written.lock().unwrap().push(id);
        Ok(lock.key().to_owned())
    }
}

#[distributed_lock(key = format!("computed:{}", id + 1), guard = lock)]
async fn computed(id: u32) -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[distributed_lock(key = id, guard = lock)]
async fn display(id: String) -> AppResult<String> {
    assert_eq!(lock.key(), id);
    Ok(id)
}

macro_rules! lock_pair {
    ($name:ident, $key:expr) => {
        #[distributed_lock(keys = [$key, format!("computed:{}", id + 1), "order:{id}", KIND], fenced, guard = lock)]
        async fn $name(id: u32, other: &str) -> AppResult<Vec<String>> {
            assert!(lock.keys().all(|key| lock.fencing_token_of(key).is_some()));
            Ok(lock.keys().map(str::to_owned).collect())
        }
    };
}

const KIND: &str = "ledger";

lock_pair!(list, "account:{other}:{id}");

#[tokio::test]
async fn a_list_may_have_templates_and_expressions() {
    with_fresh_manager(|locks| async move {
        // The encoding of a template holds in a list, too.
        let keys = ["account:a%3Ab:7", "computed:8", "ledger", "order:7"];
        assert_eq!(list(7, "a:b").await.unwrap(), keys);
        let held = locks.lock("ledger").acquire().await.unwrap();
        let busy = list(7, "a:b").await.unwrap_err();
        assert!(busy.to_string().contains("lock on `ledger` is busy"), "{busy}");
        drop(held);
    })
    .await;
}

async fn tenant_of(id: u64) -> AppResult<String> {
    tokio::task::yield_now().await;
    if id == 0 { Err(AppError::App("no tenant")) } else { Ok(format!("tenant-{id}")) }
}

#[distributed_lock(key = tenant_of(id).await?, guard = lock)]
async fn awaited(id: u64) -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[tokio::test]
async fn a_key_expression_may_wait_and_an_error_in_it_returns_without_a_lock() {
    // There is no manager, so that an attempt to lock would be another error.
    assert_eq!(awaited(0).await, Err(AppError::App("no tenant")));
    with_fresh_manager(|_| async {
        assert_eq!(awaited(3).await.unwrap(), "tenant-3");
    })
    .await;
}

#[tokio::test]
async fn a_template_takes_arguments_fields_indices_calls_and_constants() {
    with_fresh_manager(|_| async {
        assert_eq!(order(42).await.unwrap(), "order:42");
        let order = Order { id: (7, 8), items: vec![Item { sku: "a" }, Item { sku: "b" }] };
        assert_eq!(path_expressions(&order, 1).await.unwrap(), "a/8/7-x/   b");
        let repo = Repo::<3> { tenant: "t:1", written: Mutex::default() };
        assert_eq!(repo.write(5).await.unwrap(), "repo:t%3A1:3:acme:005");
        assert_eq!(*repo.written.lock().unwrap(), [5]);
    })
    .await;
}

mod config {
    pub(super) const TENANT: &str = "acme";
    pub(super) static SHOP: String = String::new();

    pub(super) mod ports {
        pub(crate) const ADMIN: u16 = 90;
    }

    #[derive(Debug)]
    pub(super) enum Plan {
        Free,
    }

    impl Plan {
        pub(super) const SEATS: u8 = 3;
    }
}

#[distributed_lock(key = "{config::TENANT}/{config::SHOP}/{self::config::ports::ADMIN}/{config::ports::ADMIN:04}/{config::ports::ADMIN:x}/{config::TENANT:?}/{config::Plan::Free:?}/{config::Plan::SEATS}/{u8::MAX}", guard = lock)]
async fn of_modules() -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[tokio::test]
async fn a_template_takes_constants_and_variants_of_other_modules() {
    with_fresh_manager(|_| async {
        assert_eq!(of_modules().await.unwrap(), "acme//90/0090/5a/\"acme\"/Free/3/255");
    })
    .await;
}

/// The method changes the argument, which is `mut` for the key's sake.
#[distributed_lock(key = "job:{queue.pop().unwrap_or_default()}", guard = lock)]
async fn next_job(mut queue: Vec<String>) -> AppResult<String> {
    Ok(format!("{} {queue:?}", lock.key()))
}

#[tokio::test]
async fn a_key_may_change_an_argument_that_is_declared_as_mutable() {
    with_fresh_manager(|_| async {
        assert_eq!(next_job(vec!["a".into(), "b".into()]).await.unwrap(), r#"job:b ["a"]"#);
    })
    .await;
}

/// Text that names the arguments, beside placeholders that use them.
#[distributed_lock(key = "gh:{repo}#issue:{issue}/:issue", guard = lock)]
async fn issue(repo: &str, issue: u32) -> AppResult<String> {
    Ok(format!("{} {repo} {issue}", lock.key()))
}

#[tokio::test]
async fn text_may_name_an_argument_that_a_placeholder_uses() {
    with_fresh_manager(|_| async {
        assert_eq!(issue("distlock", 7).await.unwrap(), "gh:distlock#issue:7/:issue distlock 7");
    })
    .await;
}

#[tokio::test]
async fn an_expression_is_the_key_as_it_is_displayed() {
    with_fresh_manager(|_| async {
        assert_eq!(computed(1).await.unwrap(), "computed:2");
        assert_eq!(display("a:b%".to_owned()).await.unwrap(), "a:b%");
    })
    .await;
}

#[distributed_lock(key = "{a}:{b}", guard = lock)]
async fn pair(a: &str, b: &str) -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[distributed_lock(key = "file:{path}", guard = lock)]
async fn file(path: &str) -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[distributed_lock(key = "{{{id}}}:x", guard = lock)]
async fn tagged(id: &str) -> AppResult<String> {
    Ok(lock.key().to_owned())
}

#[tokio::test]
async fn values_are_escaped_where_they_meet_the_text_of_the_template() {
    with_fresh_manager(|_| async {
        assert_eq!(pair("x:y", "z").await.unwrap(), "x%3Ay:z");
        assert_eq!(pair("x", "y:z").await.unwrap(), "x:y:z");
        assert_eq!(pair("50%", "{}").await.unwrap(), "50%25:%7B%7D");
        assert_eq!(file("/etc/hosts").await.unwrap(), "file:/etc/hosts");
        assert_eq!(tagged("a}b").await.unwrap(), "{a%7Db}:x");
    })
    .await;
}

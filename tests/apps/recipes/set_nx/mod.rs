//! The steps of `docs/migrating.md` for a hand-written `SET NX` lock, beside that lock on a real server.

use std::{cell::Cell, time::Duration};

use distlock::with_manager;
use futures_util::future::{join_all, join3};
use redis::aio::MultiplexedConnection;
use test_support::{RedisServer, in_time};
use tokio::time::sleep;

include!("recipe.rs");

/// Contains the separator of the key, which a template would escape.
const SHOP: &str = "shop_17";
const KEY: &str = "LOCK_shop_17_pay_1";
const MINUTE: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug)]
enum Style {
    /// Stores a token with an expiry, and compares the token before it deletes the key.
    Token,
    /// Stores `1` with an expiry, and releases with `DEL`.
    PlainDel,
    /// Like `PlainDel`, but without an expiry.
    NoExpiry,
    /// Like `Token`, but the token is inside a JSON object.
    Json,
}

const STYLES: [Style; 4] = [Style::Token, Style::PlainDel, Style::NoExpiry, Style::Json];

/// The lock of an old instance.
struct OldLock {
    connection: MultiplexedConnection,
    style: Style,
    value: String,
}

impl OldLock {
    async fn new(server: &RedisServer, style: Style) -> Self {
        let client = redis::Client::open(server.url()).unwrap();
        let config =
            redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let connection = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
        let token = uuid::Uuid::new_v4().to_string();
        let value = match style {
            Style::Token => token,
            Style::PlainDel | Style::NoExpiry => "1".to_owned(),
            Style::Json => serde_json::json!({ "token": token }).to_string(),
        };
        Self { connection, style, value }
    }

    async fn try_acquire(&mut self) -> bool {
        let mut set = redis::cmd("SET");
        set.arg(KEY).arg(&self.value).arg("NX");
        if !matches!(self.style, Style::NoExpiry) {
            set.arg("PX").arg(600_000);
        }
        set.query_async::<Option<String>>(&mut self.connection).await.unwrap().is_some()
    }

    /// Like `try_acquire`, but parses the value of a held key, as code that looks for a stale holder does.
    async fn try_acquire_or_parse(&mut self) -> serde_json::Result<bool> {
        if self.try_acquire().await {
            return Ok(true);
        }
        let value: String = redis::cmd("GET").arg(KEY).query_async(&mut self.connection).await.unwrap();
        serde_json::from_str::<serde_json::Value>(&value).map(|_| false)
    }

    async fn release(&mut self) {
        const RELEASE: &str =
            "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
        let release = match self.style {
            Style::Token | Style::Json => {
                redis::cmd("EVAL").arg(RELEASE).arg(1).arg(KEY).arg(&self.value).take()
            }
            Style::PlainDel | Style::NoExpiry => redis::cmd("DEL").arg(KEY).take(),
        };
        release.exec_async(&mut self.connection).await.unwrap();
    }
}

async fn start() -> (RedisServer, LockManager) {
    let server = RedisServer::start();
    let locks = connect(&server.url_with_long_timeouts()).await.unwrap();
    (server, locks)
}

/// Returns whether the call ran. Any error except `Busy` fails the test.
fn ran<T>(result: Result<T, LockError>) -> bool {
    match result {
        Ok(_) => true,
        Err(LockError::Busy { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn the_page_has_the_code_that_is_tested() {
    let block = format!("```rust\n{}```\n", include_str!("recipe.rs"));
    assert!(include_str!("../../../../docs/migrating.md").contains(&block));
}

#[tokio::test]
async fn the_old_lock_and_the_new_lock_exclude_each_other() {
    let (server, locks) = start().await;
    for style in STYLES {
        let mut old = OldLock::new(&server, style).await;
        assert!(old.try_acquire().await);
        assert!(!ran(with_manager(locks.clone(), capture(SHOP, 1, async {})).await), "{style:?}");
        old.release().await;

        let charge = async { assert!(!old.try_acquire().await, "{style:?}") };
        with_manager(locks.clone(), capture(SHOP, 1, charge)).await.unwrap();
    }
}

#[tokio::test]
async fn old_code_that_parses_the_value_only_fails_while_a_new_instance_holds_the_key() {
    let (server, locks) = start().await;
    let mut holder = OldLock::new(&server, Style::Json).await;
    let mut old = OldLock::new(&server, Style::Json).await;

    // The page's first test passes, and a new waiter leaves the old value readable.
    assert!(holder.try_acquire_or_parse().await.unwrap());
    assert!(!ran(with_manager(locks.clone(), capture(SHOP, 1, async {})).await));
    assert!(!ran(locks.lock(KEY).wait(10 * TICK).acquire().await));
    assert!(!old.try_acquire_or_parse().await.unwrap());
    holder.release().await;

    // Only the second test finds the problem. Ignoring the unknown value fixes it.
    let charge = async {
        assert!(old.try_acquire_or_parse().await.unwrap_err().is_syntax());
        assert!(!old.try_acquire().await);
    };
    with_manager(locks, capture(SHOP, 1, charge)).await.unwrap();
    assert!(old.try_acquire_or_parse().await.unwrap());
}

#[tokio::test]
async fn fresh_redlock_nodes_without_a_restart_delay_exclude_an_old_lock_on_a_majority() {
    let nodes = [(); 3].map(|()| RedisServer::start());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let url = format!("redlock://{}?connect_timeout=20s&response_timeout=20s", hosts.join(","));
    let mut old = join_all(nodes.iter().map(|node| OldLock::new(node, Style::Token))).await;

    // An hour instead of the default minute, which a slow machine could outlast.
    let delayed = connect(&format!("{url}&restart_delay=1h")).await.unwrap();
    let error = delayed.lock(KEY).acquire().await.unwrap_err();
    assert!(matches!(error, LockError::Store { .. }), "{error}");
    assert!(error.to_string().contains("restart_delay"), "{error}");

    let locks = connect(&format!("{url}&restart_delay=0")).await.unwrap();
    for node in &mut old[..2] {
        assert!(node.try_acquire().await);
    }
    assert!(!ran(locks.lock(KEY).acquire().await));
    join_all(old.iter_mut().map(OldLock::release)).await;

    let _guard = locks.lock(KEY).ttl(2 * MINUTE).wait(MINUTE).acquire().await.unwrap();
    let granted = join_all(old.iter_mut().map(OldLock::try_acquire)).await;
    assert!(granted.into_iter().filter(|&granted| granted).count() < 2);
}

#[tokio::test]
async fn old_and_new_instances_take_turns_and_lose_no_update() {
    const TURNS: u32 = 8;
    let server = RedisServer::start();
    let counter = Cell::new(0);
    let add_one = async || {
        let before = counter.get();
        sleep(TICK).await;
        counter.set(before + 1);
    };
    let old = STYLES.map(async |style| {
        let mut old = OldLock::new(&server, style).await;
        for _ in 0..TURNS {
            while !old.try_acquire().await {
                sleep(TICK).await;
            }
            add_one().await;
            old.release().await;
            sleep(TICK).await;
        }
    });
    let without_wait = async {
        let locks = connect(&server.url_with_long_timeouts()).await.unwrap();
        for _ in 0..TURNS {
            while !ran(with_manager(locks.clone(), capture(SHOP, 1, add_one())).await) {
                sleep(TICK).await;
            }
        }
    };
    let with_wait = (0..2).map(async |_| {
        let locks = connect(&server.url_with_long_timeouts()).await.unwrap();
        for _ in 0..TURNS {
            locks.lock(payment_key(SHOP, 1)).wait_forever().run(add_one()).await.unwrap();
        }
    });
    in_time(MINUTE, join3(join_all(old), without_wait, join_all(with_wait))).await;
    assert_eq!(counter.get(), 7 * TURNS);
}

#[tokio::test]
async fn a_key_template_or_the_default_namespace_gives_two_holders() {
    #[distributed_lock(key = "LOCK_{shop}_pay_{id}", guard = lock)]
    async fn with_template(shop: &str, id: u64) -> Result<String, LockError> {
        Ok(lock.key().to_owned())
    }

    let (server, locks) = start().await;
    assert!(OldLock::new(&server, Style::Token).await.try_acquire().await);
    assert_eq!(with_manager(locks, with_template(SHOP, 1)).await.unwrap(), "LOCK_shop%5F17_pay_1");

    let with_prefix = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    assert!(ran(with_manager(with_prefix, capture(SHOP, 1, async {})).await));
}

#[tokio::test]
async fn a_late_release_deletes_the_new_lock_unless_it_compares_a_token() {
    let (server, locks) = start().await;
    for (style, is_lost) in [(Style::Token, false), (Style::PlainDel, true)] {
        let mut late = OldLock::new(&server, style).await;
        assert!(late.try_acquire().await);
        server.command::<u8>(&["PEXPIRE", KEY, "0"]).await;

        let guard = locks.lock(KEY).acquire().await.unwrap();
        late.release().await;
        assert_eq!(OldLock::new(&server, style).await.try_acquire().await, is_lost, "{style:?}");
        assert_eq!(matches!(guard.release().await, Err(LockError::Lost { .. })), is_lost, "{style:?}");
    }
}

#[tokio::test]
async fn a_crashed_holder_without_an_expiry_keeps_the_key_until_a_force_unlock() {
    let (server, locks) = start().await;
    assert!(OldLock::new(&server, Style::NoExpiry).await.try_acquire().await);
    assert!(!ran(locks.lock(KEY).wait(10 * TICK).acquire().await));

    let holder = locks.inspect(KEY).await.unwrap().unwrap();
    assert_eq!(holder.remaining, None);
    locks.break_lock(&holder).await.unwrap();
    assert!(ran(locks.lock(KEY).wait(MINUTE).acquire().await));
}

#[tokio::test]
async fn readers_fenced_calls_and_several_keys_exclude_the_old_lock() {
    let (server, locks) = start().await;
    let mut old = OldLock::new(&server, Style::Token).await;
    let requests = || [locks.lock(KEY).shared(), locks.lock(KEY).fenced(), locks.lock_all([KEY, "other"])];
    for request in requests() {
        let guard = request.acquire().await.unwrap();
        assert!(!old.try_acquire().await);
        guard.release().await.unwrap();
    }
    assert!(old.try_acquire().await);
    for request in requests() {
        assert!(!ran(request.acquire().await));
    }
}

#[tokio::test]
async fn an_old_instance_ignores_once_but_not_at_least() {
    let (server, locks) = start().await;
    let mut old = OldLock::new(&server, Style::Token).await;

    // The old instance's run leaves no completion record, and the new instance's record does not stop it.
    assert!(old.try_acquire().await);
    old.release().await;
    locks.lock(KEY).once(MINUTE).run_once(async { Ok::<_, ()>(()) }).await.unwrap().unwrap();
    assert!(old.try_acquire().await);
    old.release().await;

    locks.lock(KEY).ttl(MINUTE).at_least(MINUTE).run(async {}).await.unwrap();
    assert!(!old.try_acquire().await);
}

#[tokio::test]
async fn a_semaphore_runs_beside_an_old_holder() {
    let (server, locks) = start().await;
    assert!(OldLock::new(&server, Style::Token).await.try_acquire().await);
    assert!(ran(locks.lock(KEY).permits(2).acquire().await));
}

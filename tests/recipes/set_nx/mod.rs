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
}

const STYLES: [Style; 3] = [Style::Token, Style::PlainDel, Style::NoExpiry];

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
        let value = if let Style::Token = style { uuid::Uuid::new_v4().to_string() } else { "1".to_owned() };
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

    async fn release(&mut self) {
        const RELEASE: &str =
            "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
        let release = match self.style {
            Style::Token => redis::cmd("EVAL").arg(RELEASE).arg(1).arg(KEY).arg(&self.value).take(),
            Style::PlainDel | Style::NoExpiry => redis::cmd("DEL").arg(KEY).take(),
        };
        release.exec_async(&mut self.connection).await.unwrap();
    }
}

async fn start() -> (RedisServer, LockManager) {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await.unwrap();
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
    assert!(include_str!("../../../docs/migrating.md").contains(&block));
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
        let locks = connect(&server.url()).await.unwrap();
        for _ in 0..TURNS {
            while !ran(with_manager(locks.clone(), capture(SHOP, 1, add_one())).await) {
                sleep(TICK).await;
            }
        }
    };
    let with_wait = (0..2).map(async |_| {
        let locks = connect(&server.url()).await.unwrap();
        for _ in 0..TURNS {
            locks.lock(payment_key(SHOP, 1)).wait_forever().run(add_one()).await.unwrap();
        }
    });
    in_time(MINUTE, join3(join_all(old), without_wait, join_all(with_wait))).await;
    assert_eq!(counter.get(), 6 * TURNS);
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

    let with_prefix = LockManager::connect(server.url()).await.unwrap();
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

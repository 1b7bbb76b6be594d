//! Follows the manual's advice on a server that has a configuration file, and then restarts that server.

use std::fs;

use distlock::{CheckState, CheckSubject, LockError, LockManager};
use redis::{FromRedisValue, RedisResult};
use test_support::{RedisServer, TempDir};

use super::SOON;
use crate::long_timeouts;

const MANUAL: &str = include_str!("../../../docs/redis.md");
/// The user name and password in the manual's ACL rule.
const LOCKS: &str = "locks:secret";

/// Returns the manual's first inline code that starts with these words.
fn advice(start: &str) -> &'static str {
    MANUAL
        .split('`')
        .find(|code| code.starts_with(start))
        .unwrap_or_else(|| panic!("the manual lacks `{start}`"))
}

fn acl_command() -> &'static str {
    MANUAL.lines().find(|line| line.starts_with("ACL SETUSER locks")).unwrap()
}

fn acl_line() -> String {
    acl_command().replace("ACL SETUSER", "user")
}

struct Installation {
    server: RedisServer,
    directory: TempDir,
}

impl Installation {
    fn start(directory: TempDir, settings: &str) -> Self {
        let file = directory.path().join("redis.conf");
        fs::write(&file, format!("dir \"{}\"\n{settings}\n", directory.path().display())).unwrap();
        Self { server: RedisServer::start_with(&[file.to_str().unwrap()]), directory }
    }

    fn url(&self, login: &str) -> String {
        self.server.url().replacen("://", &format!("://{login}@"), 1)
    }

    async fn run<T: FromRedisValue>(&self, login: &str, command: &str) -> RedisResult<T> {
        let client = redis::Client::open(self.url(login))?;
        let mut connection =
            client.get_multiplexed_async_connection_with_config(&long_timeouts::config()).await?;
        redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).query_async(&mut connection).await
    }

    /// Shuts the server down cleanly, and starts it with `more_settings` at the end of its file.
    async fn restart(self, login: &str, more_settings: &str) -> Self {
        let closed = self.run::<()>(login, "SHUTDOWN").await.unwrap_err();
        assert!(closed.is_connection_dropped(), "{closed:?}");
        drop(self.server);
        let settings = fs::read_to_string(self.directory.path().join("redis.conf")).unwrap();
        Self::start(self.directory, &(settings + more_settings))
    }

    async fn connect(&self, login: &str) -> LockManager {
        long_timeouts::builder().url(self.url(login)).ttl(SOON * 100).connect().await.unwrap()
    }
}

/// Returns whether a completion record, a fenced lock and a reader survive a restart with this rule for the default user.
async fn survive_a_restart_with(default_user: &str) -> [bool; 3] {
    let users = format!("{default_user}\n{}\nuser admin on >admin +@all", acl_line());
    let redis = Installation::start(TempDir::new(), &format!("appendonly yes\nappendfsync always\n{users}"));
    assert_eq!(redis.run::<()>("", "GET k").await.unwrap_err().code(), Some("NOAUTH"));
    let locks = redis.connect(LOCKS).await;
    locks.lock("job").once(SOON * 100).run_once(async { Ok::<_, ()>(()) }).await.unwrap().unwrap();
    let _fenced = locks.lock("fenced").fenced().acquire().await.unwrap();
    let _reader = locks.lock("shared").shared().acquire().await.unwrap();

    let redis = redis.restart("admin:admin", "").await;
    let locks = redis.connect(LOCKS).await;
    let is_held = async |key| locks.lock(key).acquire_or_none().await.unwrap().is_none();
    let is_recorded = match locks.lock("job").once(SOON).acquire().await {
        Err(LockError::AlreadyDone { .. }) => true,
        // The script that stored the record has also released the lease, which may therefore be back.
        Ok(_) | Err(LockError::Busy { .. }) => false,
        Err(error) => panic!("{error:?}"),
    };
    [is_recorded, is_held("fenced").await, is_held("shared").await]
}

#[tokio::test]
async fn locks_survive_a_restart_if_a_disabled_default_user_keeps_its_rights() {
    assert_eq!(survive_a_restart_with(advice("user default off")).await, [true; 3]);
}

/// The control of the previous test. Sources: redis/redis#14541 and valkey-io/valkey#3983.
#[tokio::test]
async fn a_default_user_without_rights_loses_locks_on_the_versions_that_the_guarantees_list() {
    let (product, version) = RedisServer::version();
    let has_bug = product == "Valkey" || ([7, 0, 0]..[8, 6, 0]).contains(&version);
    let survived = survive_a_restart_with("user default off").await;
    assert_eq!(survived, [!has_bug; 3], "update \"Known server bugs\" for {product} {version:?}");
}

#[tokio::test]
async fn a_diagnosis_as_another_user_names_the_condition_for_surviving_a_restart() {
    let redis =
        Installation::start(TempDir::new(), &format!("appendonly yes\nrequirepass x\n{} +info", acl_line()));
    for login in [LOCKS, ":x", "default:x"] {
        let diagnosis = redis.connect(login).await.diagnose().await;
        let check = diagnosis.servers[0].check(CheckSubject::Persistence).unwrap();
        let has_condition = check.finding.contains("provided that the user `default` keeps `~* &* +@all`");
        assert_eq!((check.state, has_condition), (CheckState::Ok, login == LOCKS), "{login}: {check:?}");
    }
}

//! Work finishes while its connection is closed, and the server rejects new ones.

use std::{fs, time::Duration};

use distlock::{HolderKind, LockError, LockManager, StoreErrorKind, Tls};
use futures_util::future::join_all;
use test_support::{PostgresServer, Proxy, RedisServer, TempDir, eventually, in_time};
use tokio::{
    sync::{oneshot, watch},
    time::{self, Instant},
};

use super::{
    SOON,
    certificates::Authority,
    credentials::{Rotating, add_user},
    replica_of,
};
use crate::long_timeouts;

const HOUR: Duration = Duration::from_secs(3600);
const RETRY_WINDOW: Duration = Duration::from_secs(30);

async fn connect_as_app(url: &str) -> LockManager {
    let url = url.replace("postgres@", "").replacen("://", "://app:app@", 1);
    long_timeouts::builder().url(url).ttl(HOUR).connect().await.unwrap()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: &Result<T, LockError>) {
    let is_refused =
        matches!(result, Err(LockError::Store { source, .. }) if source.kind() == StoreErrorKind::Refused);
    assert!(is_refused, "{result:?}");
}

/// The first call can share its attempt to connect with a pending record. By the second, that record has been rejected.
async fn assert_waiting_calls_fail(locks: &LockManager) {
    for _ in 0..2 {
        assert_refused(&in_time(SOON, locks.lock("other").once(HOUR).wait_forever().acquire_once()).await);
    }
}

async fn is_recorded(locks: &LockManager) -> bool {
    locks.inspect("job").await.unwrap().is_some_and(|holder| holder.kind == HolderKind::Done)
}

/// Finishes a call with `replay` and a guard with `once` after `reject`, and checks that `accept` lets both be recorded.
async fn work_is_recorded(locks: &LockManager, reject: impl Future, accept: impl Future) {
    let job = locks.lock("job").once(HOUR).acquire_once().await.unwrap();
    let pay = || locks.lock("payment").once(HOUR).wait(SOON).replay().without_fingerprint();
    let (has_finished, finished) = oneshot::channel();
    let payment = pay().run_once(async {
        reject.await;
        has_finished.send(()).map(|()| 1)
    });
    let (paid, released) = tokio::join!(Box::pin(payment), async {
        finished.await.unwrap();
        let released = tokio::spawn(job.complete());
        assert_waiting_calls_fail(locks).await;
        accept.await;
        released.await.unwrap()
    });
    assert_eq!(paid.unwrap().unwrap().value, 1);
    let repeated = Box::pin(pay().run_once(async { Ok::<_, ()>(2) })).await;
    assert_eq!(repeated.unwrap().unwrap().value, 1, "the payment ran twice");
    released.unwrap();
    assert!(is_recorded(locks).await);
}

/// Finishes a job after `revoke`, and advances the clock until that job returns.
async fn job_returns_after_the_retry_window(locks: &LockManager, revoke: impl Future) {
    let job = locks.lock("job").once(HOUR).acquire_once().await.unwrap();
    revoke.await;
    // Otherwise the record could fail on the old connection first, and start its window late.
    assert_waiting_calls_fail(locks).await;
    let finished = Instant::now();
    let released = tokio::spawn(async move { (job.complete().await, finished.elapsed()) });
    for seconds in [15, 10, 5] {
        assert_waiting_calls_fail(locks).await;
        time::pause();
        time::advance(Duration::from_secs(seconds)).await;
        time::resume();
    }
    let (released, elapsed) = in_time(SOON, released).await.unwrap();
    assert_refused(&released);
    assert!(elapsed >= RETRY_WINDOW, "it gave up after {elapsed:?}");
}

mod redis {
    use super::*;

    async fn start() -> RedisServer {
        let server = RedisServer::start();
        add_user(&server, "app").await;
        server
    }

    async fn change_password(server: &RedisServer) {
        server.command::<()>(&["ACL", "SETUSER", "app", "resetpass", ">another"]).await;
        server.command::<()>(&["CLIENT", "KILL", "USER", "app"]).await;
    }

    #[tokio::test]
    async fn work_is_recorded_after_a_wrong_password() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        work_is_recorded(&locks, change_password(&server), add_user(&server, "app")).await;
    }

    /// Managed services reject valid tokens while IAM is throttled.
    #[tokio::test]
    async fn work_is_recorded_after_a_providers_login_was_rejected() {
        let (server, users) = (start().await, watch::Sender::new("app"));
        let builder = long_timeouts::builder().url(server.url()).credentials(Rotating(users.subscribe()));
        let locks = builder.ttl(HOUR).connect().await.unwrap();
        work_is_recorded(&locks, change_password(&server), add_user(&server, "app")).await;
    }

    #[tokio::test]
    async fn work_is_recorded_with_sentinel_and_replicas() {
        let (server, sentinel) = (start().await, RedisServer::start_sentinel());
        let port = server.port().to_string();
        let _replica = replica_of(&server).await;
        sentinel.command::<()>(&["SENTINEL", "MONITOR", "orders", "127.0.0.1", &port, "1"]).await;
        let url = format!("redis-sentinel://127.0.0.1:{}/orders?replicas=1", sentinel.port());
        let locks = connect_as_app(&url).await;
        work_is_recorded(&locks, change_password(&server), add_user(&server, "app")).await;
    }

    #[tokio::test]
    async fn work_is_recorded_on_a_cluster() {
        let cluster = tokio::task::spawn_blocking(crate::cluster::start_stable).await.unwrap();
        let accept = || join_all(cluster.primaries().map(|server| add_user(server, "app")));
        accept().await;
        let locks = connect_as_app(&cluster.url()).await;
        work_is_recorded(&locks, join_all(cluster.primaries().map(change_password)), accept()).await;
    }

    #[tokio::test]
    async fn work_is_recorded_after_a_restart_without_the_acl_user() {
        let directory = TempDir::new();
        let file = directory.path().join("redis.conf");
        fs::write(&file, format!("dir \"{}\"\n", directory.path().display())).unwrap();
        let server = RedisServer::start_with(&[file.to_str().unwrap()]);
        add_user(&server, "app").await;
        let locks = connect_as_app(&server.url()).await;
        let server = tokio::sync::Mutex::new(server);
        let restart = async {
            let mut server = server.lock().await;
            server.command::<()>(&["SAVE"]).await;
            server.restart();
        };
        work_is_recorded(&locks, restart, async { add_user(&*server.lock().await, "app").await }).await;
    }

    #[tokio::test]
    async fn work_is_recorded_after_a_wrong_certificate() {
        let authority = Authority::new();
        let [right, wrong] = ["127.0.0.1", "another.test"].map(|name| authority.server_with(name, "no"));
        let proxy = Proxy::to(right.port).await;
        let builder = long_timeouts::builder().url(format!("rediss://127.0.0.1:{}", proxy.port()));
        let locks = builder.tls(Tls::new().ca(authority.pem())).ttl(HOUR).connect().await.unwrap();
        let reject = async {
            proxy.redirect(wrong.port);
            right.server.close_connections().await;
        };
        work_is_recorded(&locks, reject, async { proxy.redirect(right.port) }).await;
    }

    #[tokio::test]
    async fn a_revoked_login_leaves_the_work_to_the_late_record() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        job_returns_after_the_retry_window(&locks, change_password(&server)).await;
        assert_waiting_calls_fail(&locks).await;
        add_user(&server, "app").await;
        in_time(SOON, locks.drain(HOUR)).await;
        assert!(is_recorded(&connect_as_app(&server.url()).await).await);
    }

    #[tokio::test]
    async fn a_login_that_stays_revoked_only_delays_a_drain_for_its_grace_period() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        job_returns_after_the_retry_window(&locks, change_password(&server)).await;
        in_time(SOON, locks.drain(Duration::from_secs(1))).await;
    }

    #[tokio::test]
    async fn a_rejected_command_ends_the_attempts_even_on_a_new_connection() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        let job = locks.lock("job").once(HOUR).acquire_once().await.unwrap();
        server.command::<()>(&["ACL", "SETUSER", "app", "resetkeys"]).await;
        server.close_connections().await;
        assert_refused(&in_time(SOON, job.complete()).await);
        add_user(&server, "app").await;
        // This would wait for a late record.
        locks.drain(HOUR).await;
        assert!(!is_recorded(&connect_as_app(&server.url()).await).await);
    }
}

mod postgres {
    use super::*;

    async fn start() -> PostgresServer {
        let server = PostgresServer::start();
        server
            .execute("CREATE ROLE app LOGIN PASSWORD 'app'; GRANT CREATE ON DATABASE postgres TO app")
            .await;
        server
    }

    async fn close_connections(server: &PostgresServer) {
        let close = "SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE usename = 'app'";
        eventually(SOON, || server.value(close)).await;
    }

    async fn forbid_login(server: &PostgresServer) {
        server.execute("ALTER ROLE app NOLOGIN").await;
        close_connections(server).await;
    }

    #[tokio::test]
    async fn work_is_recorded_after_nologin() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        work_is_recorded(&locks, forbid_login(&server), server.execute("ALTER ROLE app LOGIN")).await;
    }

    #[tokio::test]
    async fn work_is_recorded_after_a_rejection_by_pg_hba_conf() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        let file: String = server.value("SHOW hba_file").await;
        let rules = fs::read_to_string(&file).unwrap();
        let reload_with = async |first_rule: &str| {
            fs::write(&file, format!("{first_rule}\n{rules}")).unwrap();
            let loaded_at = || server.value::<String>("SELECT pg_conf_load_time()::text");
            let before = loaded_at().await;
            server.execute("SELECT pg_reload_conf()").await;
            eventually(SOON, async || loaded_at().await != before).await;
        };
        let reject = async {
            reload_with("host all app 127.0.0.1/32 reject").await;
            close_connections(&server).await;
        };
        work_is_recorded(&locks, reject, reload_with("")).await;
    }

    #[tokio::test]
    async fn a_login_that_stays_revoked_leaves_no_late_record_for_a_drain() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        job_returns_after_the_retry_window(&locks, forbid_login(&server)).await;
        in_time(SOON, locks.drain(HOUR)).await;
    }

    #[tokio::test]
    async fn a_rejected_statement_ends_the_attempts() {
        let server = start().await;
        let locks = connect_as_app(&server.url()).await;
        let job = locks.lock("job").once(HOUR).acquire_once().await.unwrap();
        server.execute("REVOKE INSERT ON distlock.completions FROM app").await;
        assert_refused(&in_time(SOON, job.complete()).await);
    }
}

//! A test fixture: a server with held and contended locks, and a `distlock ui` that shows them.

use std::{io, process::Stdio, time::Duration};

use distlock_core::LockManager;
use jiff::{SignedDuration, Timestamp, ZonedDateTime, tz::TimeZone};
use rustix::process::{Pid, Signal, kill_process};
use test_support::{RedisServer, eventually, in_time};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    task::JoinSet,
    time::sleep,
};

use crate::SOON;

/// The Redis server, the `distlock ui` process, and the tasks that use the locks.
pub(crate) struct Load {
    pub(crate) server: RedisServer,
    pub(crate) address: String,
    page: Child,
    users: JoinSet<()>,
    started: Timestamp,
}

/// What each run of a scheduled job does.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    Succeeds,
    Fails,
    Hangs,
}

/// The zone of the scheduled jobs, which has no daylight saving time.
const ZONE: &str = "Asia/Tokyo";

impl Load {
    /// Starts a server and the page.
    pub(crate) async fn start() -> Self {
        Self::start_with(&["--every", "200ms", "--allow-break"]).await
    }

    /// Starts a server, and the page with these arguments.
    pub(crate) async fn start_with(arguments: &[&str]) -> Self {
        Self::start_at(RedisServer::url_with_long_timeouts, arguments).await
    }

    /// Starts a server, and the page with this URL of the server and these arguments.
    pub(crate) async fn start_at(url: fn(&RedisServer) -> String, arguments: &[&str]) -> Self {
        let server = RedisServer::start();
        let mut page = Command::new(env!("CARGO_BIN_EXE_distlock"))
            .args(["ui", "--listen", "127.0.0.1:0"])
            .args(arguments)
            .env("DISTLOCK_URL", url(&server))
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("distlock starts");
        let mut lines = BufReader::new(page.stdout.take().expect("its output")).lines();
        let address = in_time(SOON, lines.next_line()).await.expect("its output").expect("its address");
        Self { server, address, page, users: JoinSet::new(), started: Timestamp::now() }
    }

    /// Returns the page's address without the token.
    pub(crate) fn bare_address(&self) -> &str {
        self.address.split('#').next().expect("an address")
    }

    /// Sends a signal to `distlock ui`.
    pub(crate) fn signal(&self, signal: Signal) {
        let id = self.page.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        kill_process(id.expect("it is running"), signal).expect("the signal is sent");
    }

    /// Locks `order:100` to `order:199` without a TTL, which fills several screens.
    pub(crate) async fn hold_many(&self) {
        let set = "for i = 100, 199 do redis.call('SET', 'lock:order:' .. i, 'x') end";
        self.server.command::<()>(&["EVAL", set, "0"]).await;
    }

    pub(crate) async fn manager(&self, owner: &str) -> LockManager {
        LockManager::connect(format!("{}&owner={owner}", self.server.url_with_long_timeouts()))
            .await
            .expect("the server answers")
    }

    /// Holds a key forever, with a 30 s lease that is renewed.
    pub(crate) async fn hold(&mut self, key: &str, owner: &str) {
        let guard = self.manager(owner).await.lock(key).acquire().await.expect("it is free");
        self.users.spawn(async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        });
    }

    /// Starts one task per owner. Each waits for a permit of the semaphore, and then holds it forever.
    pub(crate) async fn share(&mut self, key: &str, permits: usize, owners: &[&str]) {
        for (number, owner) in owners.iter().enumerate() {
            let request = self.manager(owner).await.lock(key).permits(permits);
            // The first owners get the permits in order.
            let first = if number < permits {
                Some(request.clone().acquire().await.expect("it is free"))
            } else {
                None
            };
            self.users.spawn(async move {
                let _guard = match first {
                    Some(guard) => guard,
                    None => request.wait_forever().acquire().await.expect("the server responds"),
                };
                std::future::pending::<()>().await;
            });
        }
    }

    /// Stores a completion record for the key.
    pub(crate) async fn complete(&self, key: &str, owner: &str) {
        self.complete_all([key.to_owned()], owner).await;
    }

    /// Stores a completion record for each key, in this order.
    pub(crate) async fn complete_all(&self, keys: impl IntoIterator<Item = String>, owner: &str) {
        let manager = self.manager(owner).await;
        for key in keys {
            let request = manager.lock(&key).once(Duration::from_secs(3_600));
            request.run_once(async { Ok::<_, ()>(()) }).await.expect("it is free").expect("it succeeds");
        }
    }

    /// Starts one task per owner. The tasks contend for the key, and each holds it briefly.
    pub(crate) async fn compete(&mut self, key: &str, owners: &[&str]) {
        for owner in owners {
            let (manager, key) = (self.manager(owner).await, key.to_owned());
            self.users.spawn(async move {
                loop {
                    let lock = manager.lock(&key).ttl(Duration::from_secs(5)).wait_forever();
                    let _ = lock.run(sleep(Duration::from_millis(300))).await;
                }
            });
        }
    }

    /// Returns the latest time of the daily jobs, which was three hours ago.
    pub(crate) fn latest_time(&self) -> ZonedDateTime {
        let time = Timestamp::from_second((self.started.as_second() / 60 - 180) * 60).expect("a time");
        time.to_zoned_datetime(TimeZone::get(ZONE).expect("a zone"))
    }

    /// Starts an instance with a daily job, and waits until its run for the latest time has started or succeeded.
    pub(crate) async fn schedule(&self, key: &str, run: Run) -> LockManager {
        let (manager, latest) = (self.manager("web-1:311").await, self.latest_time());
        let set_lag = |lag: SignedDuration| {
            manager.set_cron_clock(move || (Timestamp::now() - lag).as_microsecond().unsigned_abs());
        };
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        let job = move |_| {
            let _ = started.send(());
            async move {
                match run {
                    Run::Succeeds => Ok(()),
                    Run::Fails => Err(io::Error::other("the job has failed")),
                    Run::Hangs => std::future::pending().await,
                }
            }
        };
        // The job is deployed before the latest time, and takes its first turn after it.
        set_lag(SignedDuration::from_hours(4));
        let schedule = format!("{} {} * * *", latest.minute(), latest.hour());
        let request = manager.lock(key).max_hold(Duration::from_secs(3_600));
        request.spawn_cron(&schedule, ZONE, job).expect("a valid job");
        set_lag(SignedDuration::ZERO);
        in_time(SOON, starts.recv()).await;
        if let Run::Succeeds = run {
            let status = async || manager.job_status(key).await.expect("the server responds");
            eventually(SOON, async || status().await.is_some_and(|status| status.finished.is_some())).await;
        }
        manager
    }

    /// Schedules one job in each state.
    pub(crate) async fn schedule_one_of_each(&self) {
        self.schedule("cleanup", Run::Succeeds).await;
        self.schedule("invoices", Run::Hangs).await;
        // Without retries, this job never shows as running.
        self.schedule("exports", Run::Fails).await.drain(SOON).await;
        self.schedule("reminders", Run::Succeeds).await.drain(SOON).await;
        // This progress was last stored two hours ago.
        let age = "redis.call('EXPIRE', redis.call('KEYS', 'lock:reminders:schedule\\31d*')[1], (366 * 24 - 2) * 3600)";
        self.server.command::<()>(&["EVAL", age, "0"]).await;
    }

    /// Starts the fixture with the locks of a small shop.
    pub(crate) async fn shop() -> Self {
        let mut load = Self::start().await;
        load.compete("order:1042", &["web-1:311", "web-2:298", "web-3:305"]).await;
        load.compete("stock:sku-77", &["web-1:311", "worker-1:88"]).await;
        load.hold("report:monthly", "worker-2:91").await;
        load.hold("import:suppliers", "worker-1:88").await;
        load
    }
}

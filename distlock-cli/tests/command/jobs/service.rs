//! A service with a scheduled job, whose instances are real processes.

use std::{env, io, process::Stdio, time::Duration};

use distlock_core::LockManager;
use jiff::{SignedDuration, Timestamp, ZonedDateTime, tz::TimeZone};
use serde_json::Value;
use test_support::{RedisServer, in_time};
use tokio::{io::AsyncWriteExt, process::Command, time::sleep};

use crate::{
    BULK,
    process::{Outcome, Running, distlock_at, outcome_within},
};

pub(super) const DAY: SignedDuration = SignedDuration::from_hours(24);
/// A zone with the longest offset, and no daylight saving time.
pub(super) const ZONE: &str = "Asia/Kathmandu";
pub(super) const EVERY_SECOND: &str = "* * * * * *";

const SETTINGS: &str = "DISTLOCK_TEST_JOB";
const STARTED: &str = "started the run for ";

/// Runs a job. Each run prints its time, and waits for a line. It fails once the input is closed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a child process of the other tests"]
async fn child() {
    let settings = env::var(SETTINGS).expect("only a test starts this");
    let [url, key, schedule, lag] = settings.split('\n').collect::<Vec<_>>()[..] else {
        panic!("{settings}")
    };
    let (locks, lag) = (LockManager::connect(url).await.unwrap(), lag.parse::<SignedDuration>().unwrap());
    locks.set_cron_clock(move || (Timestamp::now() - lag).as_microsecond().unsigned_abs());
    let job = async |due: ZonedDateTime| {
        println!("{STARTED}{due}");
        let line = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await?;
        line.unwrap_or_else(|| Err(io::Error::other("the job has failed"))).map(drop)
    };
    locks.lock(key).max_hold(Duration::from_secs(3600)).spawn_cron(schedule, ZONE, job).unwrap();
    std::future::pending::<()>().await;
}

/// One process of the service. It is killed on drop.
pub(super) struct Instance(Running);

impl Instance {
    /// Waits for the next run to start, and returns its time.
    pub(super) async fn next_run(&mut self) -> ZonedDateTime {
        loop {
            if let Some((_, due)) = self.0.line().await.expect("a run").split_once(STARTED) {
                return due.parse().unwrap();
            }
        }
    }

    pub(super) async fn finish_run(&mut self) {
        self.0.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    }

    pub(super) fn fail_from_now_on(&mut self) {
        self.0.child.stdin.take();
    }

    pub(super) async fn kill(mut self) {
        self.0.child.kill().await.unwrap();
    }
}

pub(super) struct Service {
    /// A URL that further parameters can follow.
    pub(super) url: String,
    pub(super) key: String,
    /// The latest time of the daily schedule. It was three hours ago, so no time is due during a test.
    pub(super) latest: ZonedDateTime,
}

pub(super) fn daily_at(time: &ZonedDateTime) -> String {
    format!("{} {} * * *", time.minute(), time.hour())
}

/// Returns a time of a job's JSON, after checking that both of its forms agree.
pub(super) fn time_of(job: &Value, name: &str) -> Option<ZonedDateTime> {
    let time = job[name].as_str().map(|time| time.parse::<ZonedDateTime>().unwrap());
    let millis = time.as_ref().map(|time| time.timestamp().as_millisecond());
    assert_eq!(millis, job[format!("{name}_unix_ms")].as_i64(), "{job}");
    time
}

impl Service {
    pub(super) fn new(url: &str, key: &str) -> Self {
        let minute = Timestamp::now().as_second() / 60 - 180;
        let latest =
            Timestamp::from_second(minute * 60).unwrap().to_zoned_datetime(TimeZone::get(ZONE).unwrap());
        let url = if url.contains('?') { url.to_owned() } else { format!("{url}?namespace=lock") };
        Self { url, key: key.to_owned(), latest }
    }

    /// Creates a service that was deployed a day ago, and has been down since. Its next instance runs `latest` at once.
    pub(super) async fn with_missed_run(url: &str, key: &str) -> Self {
        let service = Self::new(url, key);
        let first = service.spawn(&daily_at(&service.latest), DAY);
        service.wait_for(|_| true).await;
        service.stop_idle(first).await;
        service
    }

    /// Creates a service that has finished the run for `latest`, and returns its instance too.
    pub(super) async fn with_finished_run(url: &str, key: &str) -> (Self, Instance) {
        let service = Self::with_missed_run(url, key).await;
        let mut instance = service.start();
        instance.finish_run().await;
        service.wait_for(|job| !job["finished"].is_null()).await;
        (service, instance)
    }

    pub(super) fn start(&self) -> Instance {
        self.start_with(&daily_at(&self.latest))
    }

    pub(super) fn start_with(&self, schedule: &str) -> Instance {
        self.spawn(schedule, SignedDuration::ZERO)
    }

    fn spawn(&self, schedule: &str, lag: SignedDuration) -> Instance {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "jobs::service::child", "--ignored", "--nocapture"]);
        command.env(SETTINGS, format!("{}&owner=web-1\n{}\n{schedule}\n{lag}", self.url, self.key));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        Instance(Running::start_without_waiting(&mut command))
    }

    /// Kills an instance after its turn, so that it leaves no lease behind.
    pub(super) async fn stop_idle(&self, instance: Instance) {
        self.succeeds(&["wait", &self.schedule_key()]).await;
        instance.kill().await;
    }

    pub(super) fn schedule_key(&self) -> String {
        format!("{}:schedule", self.key)
    }

    pub(super) fn run_key(&self, due: &ZonedDateTime) -> String {
        format!("{}:{}", self.key, due.timestamp().as_second())
    }

    /// Runs the CLI. In a directory, a listing reads all 256 shards, which takes as long as a scan of thousands of keys.
    pub(super) async fn distlock(&self, arguments: &[&str]) -> Outcome {
        outcome_within(BULK, &mut distlock_at(&self.url, arguments)).await
    }

    /// Runs the CLI, and returns its output.
    pub(super) async fn succeeds(&self, arguments: &[&str]) -> String {
        let Outcome { status, stdout, stderr } = self.distlock(arguments).await;
        assert_eq!(status, 0, "{arguments:?}: {stderr}");
        stdout
    }

    pub(super) async fn jobs(&self, prefix: &str) -> Vec<Value> {
        let lines = self.succeeds(&["jobs", "--json", prefix]).await;
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the job as soon as `distlock jobs` shows what is wanted.
    pub(super) async fn wait_for(&self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let polling = async {
            loop {
                // The listing may also report an error of another key.
                let lines = self.distlock(&["jobs", "--json"]).await.stdout;
                let mut jobs = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
                if let Some(job) = jobs.find(|job| job["key"] == self.key && is_wanted(job)) {
                    return job;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        in_time(BULK, polling).await
    }

    /// Asserts the job's state, its finished run and its due time, and returns the job.
    pub(super) async fn assert_is(
        &self,
        state: &str,
        finished: Option<&ZonedDateTime>,
        due: &ZonedDateTime,
    ) -> Value {
        let job = self.wait_for(|_| true).await;
        let times = (time_of(&job, "finished"), time_of(&job, "due").unwrap());
        assert_eq!(
            (job["state"].as_str().unwrap(), times.0.as_ref(), &times.1),
            (state, finished, due),
            "{job}"
        );
        assert_eq!(times.1.time_zone().iana_name(), Some(ZONE));
        job
    }

    /// Makes the progress as old as it is when nobody has stored it for this many minutes.
    pub(super) async fn age_progress(&self, server: &RedisServer, minutes: u64) {
        let pattern = format!("lock:{}\u{1f}d*", self.schedule_key());
        let [record] = &server.command::<Vec<String>>(&["KEYS", &pattern]).await[..] else {
            panic!("no progress")
        };
        let rest = (366 * 24 * 60 - minutes) * 60;
        server.command::<()>(&["EXPIRE", record, &rest.to_string()]).await;
    }
}

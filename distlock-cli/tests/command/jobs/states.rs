//! `distlock jobs` is right in each state of a job, and on each store.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use test_support::{
    PostgresServer, RedisCluster, RedisServer, RewritingProxy, TempDir, Words, eventually, in_time,
};
use tokio::{runtime::Handle, sync::SetOnce, task::block_in_place};

use super::service::{DAY, EVERY_SECOND, Service, daily_at, time_of};
use crate::{
    SOON,
    process::{distlock_at, outcome},
};

const TIMEOUTS: &str = "connect_timeout=20s&response_timeout=20s";

fn minutes_since_last_seen(job: &Value) -> i64 {
    Timestamp::now().duration_since(time_of(job, "last_seen").unwrap().timestamp()).as_mins()
}

/// Follows a job from its deployment, through a missed time, to the end of its first run.
async fn deployed_late_running_and_idle(url: &str, key: &str) {
    let new = Service::new(url, &format!("{key}-new"));
    let _instance = new.start();
    let job = new.assert_is("idle", None, &(&new.latest + DAY)).await;
    assert!(job["holder"].is_null() && minutes_since_last_seen(&job) == 0, "{job}");

    let service = Service::with_missed_run(url, key).await;
    let latest = &service.latest;
    service.assert_is("late", None, latest).await;

    let mut instance = service.start();
    assert_eq!(instance.next_run().await, *latest);
    let job = service.assert_is("running", None, latest).await;
    assert_eq!((&job["holder"]["key"], &job["holder"]["label"]), (&key.into(), &"web-1".into()));

    instance.finish_run().await;
    service.wait_for(|job| !job["finished"].is_null()).await;
    let job = service.assert_is("idle", Some(latest), &(latest + DAY)).await;
    assert!(job["holder"].is_null() && minutes_since_last_seen(&job) == 0, "{job}");
    assert_eq!(service.jobs(key).await.len(), 2);
    assert_eq!(service.jobs(&format!("{key}-")).await.len(), 1);
    assert_eq!(service.jobs(&format!("{key}:")).await.len(), 0);
}

#[tokio::test]
async fn a_job_is_shown_on_redis() {
    let server = RedisServer::start();
    // These characters mean something in a pattern, in a hash tag, and in the names of auxiliary keys.
    for key in ["nightly", "[a]*{b}\u{1f}\\"] {
        deployed_late_running_and_idle(&server.url_with_long_timeouts(), key).await;
    }
}

#[tokio::test]
async fn a_job_is_shown_on_each_primary_of_a_cluster() {
    let start = || RedisCluster::start_with(&["--cluster-node-timeout", "600000"], false);
    let cluster = tokio::task::spawn_blocking(start).await.unwrap();
    // The slots of these tags are on the first, the second and the third primary.
    for key in ["{b}", "{c}", "{a}"] {
        deployed_late_running_and_idle(&format!("{}?{TIMEOUTS}", cluster.url()), key).await;
    }
}

#[tokio::test]
async fn a_job_is_shown_on_postgres() {
    let server = PostgresServer::start();
    let url = format!("{}?{TIMEOUTS}", server.url());
    assert_eq!(Service::new(&url, "none").succeeds(&["jobs"]).await, "", "the database has no schema yet");
    deployed_late_running_and_idle(&url, "it's 100%").await;

    let (service, instance) = Service::with_finished_run(&url, "stopped").await;
    service.stop_idle(instance).await;
    server.execute("UPDATE distlock.completions SET expires_at = expires_at - interval '1 hour'").await;
    let job = service.assert_is("no instance", Some(&service.latest), &(&service.latest + DAY)).await;
    assert_eq!(minutes_since_last_seen(&job), 60);
}

#[tokio::test]
async fn a_job_is_shown_in_a_directory() {
    let directory = TempDir::new();
    deployed_late_running_and_idle(&directory.lock_url(), "nightly").await;
}

#[tokio::test]
async fn the_manuals_acl_user_only_needs_scan() {
    let server = RedisServer::start();
    let manual = include_str!("../../../../docs/redis-security.md");
    let rule = manual.lines().find(|line| line.starts_with("ACL SETUSER locks")).unwrap();
    server.command::<()>(&rule.split(' ').collect::<Vec<_>>()).await;
    let url = server.url_with_long_timeouts().replace("://", "://locks:secret@");
    let denied = outcome(&mut distlock_at(&url, &["jobs"])).await;
    assert!(denied.status == 69 && denied.stderr.contains("add `+scan`"), "{}", denied.stderr);
    server.command::<()>(&["ACL", "SETUSER", "locks", "+scan"]).await;
    deployed_late_running_and_idle(&url, "nightly").await;
}

#[tokio::test]
async fn redlock_says_why_it_has_no_jobs() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let hosts = servers.each_ref().map(|server| format!("127.0.0.1:{}", server.port())).join(",");
    let listed = outcome(&mut distlock_at(&format!("redlock://{hosts}?{TIMEOUTS}"), &["jobs"])).await;
    assert_eq!((listed.status, &*listed.stdout), (69, ""));
    let reason = "Redlock has no scheduled jobs, because `spawn_cron` needs completion records";
    assert!(listed.stderr.contains(reason), "{}", listed.stderr);
}

#[tokio::test]
async fn a_hung_job_is_only_without_an_instance_when_its_locks_have_expired() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    let mut instance = service.start();
    let due = instance.next_run().await;
    service.age_progress(&server, 50).await;
    assert_eq!(minutes_since_last_seen(&service.assert_is("running", None, &due).await), 50);

    instance.kill().await;
    // The job's own key can expire before its turn, which another instance may be waiting for.
    server.expire("lock:nightly").await;
    assert!(service.assert_is("running", None, &due).await["holder"].is_null());
    server.expire("lock:nightly:schedule").await;
    service.assert_is("no instance", None, &due).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_run_that_ends_during_the_listing_is_neither_late_nor_without_an_instance() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    let mut instance = service.start();
    instance.next_run().await;
    service.age_progress(&server, 50).await;

    // The run ends after the CLI has read the progress, and before it reads the holder.
    let (has_arrived, has_ended) = (Arc::new(SetOnce::new()), Arc::new(SetOnce::new()));
    let (arrival, end) = (Arc::clone(&has_arrived), Arc::clone(&has_ended));
    let delay_holder = move |words: Words| {
        if words.last().is_some_and(|key| key == b"lock:nightly") {
            let _ = arrival.set(());
            block_in_place(|| Handle::current().block_on(in_time(SOON, end.wait())));
        }
        words
    };
    let proxy = RewritingProxy::to(server.port(), delay_holder).await;
    let ending = async {
        in_time(SOON, has_arrived.wait()).await;
        instance.finish_run().await;
        service.succeeds(&["wait", "nightly:schedule"]).await;
        has_ended.set(()).unwrap();
    };
    let mut listing = distlock_at(&format!("{}?{TIMEOUTS}", proxy.url()), &["jobs", "--json"]);
    let ((), listed) = tokio::join!(ending, outcome(&mut listing));
    assert_eq!(serde_json::from_str::<Value>(&listed.stdout).unwrap()["state"], "idle", "{}", listed.stdout);
}

#[tokio::test]
async fn a_job_that_fails_for_several_periods_is_late_and_keeps_its_last_success() {
    let server = RedisServer::start();
    let service = Service::new(&server.url_with_long_timeouts(), "often");
    let mut instance = service.start_with(EVERY_SECOND);
    let success = instance.next_run().await;
    instance.finish_run().await;
    instance.fail_from_now_on();
    instance.next_run().await;
    let due = time_of(&service.wait_for(|_| true).await, "due").unwrap();
    while due.duration_until(&instance.next_run().await) < SignedDuration::from_secs(3) {}

    let job = service.wait_for(|job| job["state"] == "late").await;
    assert_eq!((time_of(&job, "finished"), time_of(&job, "due")), (Some(success), Some(due.clone())));
    assert!(time_of(&job, "last_seen").unwrap() > due, "{job}");
}

#[tokio::test]
async fn a_removed_job_has_no_instance_before_it_is_due_and_can_be_deleted() {
    let server = RedisServer::start();
    let (service, instance) = Service::with_finished_run(&server.url_with_long_timeouts(), "nightly").await;
    service.stop_idle(instance).await;
    let (finished, due) = (Some(&service.latest), &(&service.latest + DAY));
    service.age_progress(&server, 10).await;
    service.assert_is("idle", finished, due).await;
    service.age_progress(&server, 13).await;
    service.assert_is("no instance", finished, due).await;

    let instance = service.start();
    service.wait_for(|job| job["state"] == "idle").await;
    service.stop_idle(instance).await;
    service.succeeds(&["forget", "nightly:schedule"]).await;
    assert_eq!(service.succeeds(&["jobs"]).await, "");
}

#[tokio::test]
async fn a_run_that_was_skipped_by_hand_counts_as_finished() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    service.succeeds(&["run", &service.run_key(&service.latest), "--once", "366d", "--", "true"]).await;
    // A run would wait for its line forever.
    let _instance = service.start();
    service.wait_for(|job| !job["finished"].is_null()).await;
    service.assert_is("idle", Some(&service.latest), &(&service.latest + DAY)).await;
}

#[tokio::test]
async fn a_job_that_is_slower_than_its_period_is_due_at_the_end_of_its_last_run() {
    let server = RedisServer::start();
    let service = Service::new(&server.url_with_long_timeouts(), "slow");
    let mut instance = service.start_with(EVERY_SECOND);
    let first = instance.next_run().await;
    let end = first.timestamp() + Duration::from_secs(3);
    eventually(SOON, async || Timestamp::now() >= end).await;
    instance.finish_run().await;
    instance.next_run().await;
    let job = service.wait_for(|_| true).await;
    assert_eq!((&job["state"], time_of(&job, "finished")), (&"running".into(), Some(first)));
    assert!(time_of(&job, "due").unwrap().timestamp() >= end, "{job}");
}

#[tokio::test]
async fn a_rescheduled_job_is_due_at_its_new_time() {
    let server = RedisServer::start();
    let (service, old) = Service::with_finished_run(&server.url_with_long_timeouts(), "nightly").await;
    service.stop_idle(old).await;
    let moved = &service.latest + SignedDuration::from_hours(5);
    let _new = service.start_with(&daily_at(&moved));
    service.wait_for(|job| time_of(job, "due") != Some(&service.latest + DAY)).await;
    service.assert_is("idle", Some(&service.latest), &moved).await;
}

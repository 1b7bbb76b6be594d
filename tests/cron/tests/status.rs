//! `LockManager::job_status`. The CLI's tests follow a job through its states with real processes.

use distlock::{JobStatus, LockError, LockManager};
use jiff::Timestamp;
use test_support::RedisServer;
use tokio::time::sleep;

use crate::{
    record::store,
    service::{DAY, HOUR, LONDON, MINUTE, Outcome, Service, time},
};

const FINISHED: &str = "2027-07-09T03:00:00+01:00[Europe/London] 2027-07-09T03:00:00+01:00[Europe/London] \
                        2027-07-10T03:00:00+01:00[Europe/London]";

/// Reads the status from a program that does not have the job.
async fn status(service: &Service) -> Option<JobStatus> {
    service.host().locks.job_status("nightly").await.unwrap()
}

/// Returns `finished` and `due`.
async fn times(service: &Service) -> (Option<Timestamp>, Timestamp) {
    let status = status(service).await.unwrap();
    (status.finished.map(|time| time.timestamp()), status.due.timestamp())
}

#[tokio::test(start_paused = true)]
async fn a_job_that_keeps_failing_keeps_its_last_success_and_its_due_time() {
    let service = Service::at("2027-01-09T02:00Z");
    assert_eq!(status(&service).await, None);
    let _host = service.start_nightly();
    sleep(MINUTE).await;
    assert_eq!(times(&service).await, (None, time("2027-01-09T03:00Z")));
    sleep(HOUR).await;
    let healthy = (Some(time("2027-01-09T03:00Z")), time("2027-01-10T03:00Z"));
    assert_eq!(times(&service).await, healthy);
    // The record of the successful run expires after three days.
    service.plan(std::iter::repeat_n(Outcome::Fails, 2_000));
    sleep(5 * DAY).await;
    assert_eq!(times(&service).await, healthy);
    let last_seen = status(&service).await.unwrap().last_seen;
    assert!(last_seen.timestamp() >= service.now() - 5 * MINUTE, "{last_seen}");
    assert_eq!(last_seen.time_zone().iana_name(), Some(LONDON));
}

#[tokio::test(start_paused = true)]
async fn last_seen_lags_by_at_most_ten_minutes_and_stops_with_the_last_instance() {
    let service = Service::at("2027-01-09T12:00Z");
    let first = service.start_nightly();
    sleep(4 * MINUTE).await;
    let second = service.start_nightly();
    first.drain().await;
    for _ in 0..120 {
        sleep(MINUTE / 2).await;
        let last_seen = status(&service).await.unwrap().last_seen.timestamp();
        assert!((service.now() - 10 * MINUTE..=service.now()).contains(&last_seen), "{last_seen}");
    }
    second.drain().await;
    let before = status(&service).await.unwrap();
    sleep(30 * DAY).await;
    assert_eq!(status(&service).await, Some(before));
}

#[tokio::test(start_paused = true)]
async fn two_schedules_side_by_side_are_due_at_the_next_time_of_either() {
    let service = Service::at("2027-01-09T12:00Z");
    let _hosts = ["0 3 * * *", "0 22 * * *"].map(|schedule| service.start(schedule, LONDON));
    sleep(HOUR).await;
    let (_, due) = times(&service).await;
    assert!([time("2027-01-09T22:00Z"), time("2027-01-10T03:00Z")].contains(&due), "{due}");
}

#[tokio::test(start_paused = true)]
async fn a_reader_with_other_rules_or_without_the_zone_gets_the_writers_instants() {
    for zone in [LONDON, "Asia/Tokyo", "Mars/Olympus"] {
        let service = Service::at("2027-07-09T12:00Z");
        store(&service, &FINISHED.replace(LONDON, zone)).await;
        assert_eq!(
            times(&service).await,
            (Some(time("2027-07-09T02:00Z")), time("2027-07-10T02:00Z")),
            "{zone}"
        );
        assert_eq!(status(&service).await.unwrap().due.hour(), 3, "{zone}");
    }
}

#[tokio::test]
async fn a_users_record_is_no_job_even_if_its_result_is_a_progress() {
    let locks = LockManager::in_memory();
    let request = locks.lock("nightly:schedule").once(HOUR).replay().without_fingerprint();
    request.run_once(async { Ok::<_, LockError>(FINISHED.to_owned()) }).await.unwrap().unwrap();
    assert!(locks.inspect("nightly:schedule").await.unwrap().is_some());
    assert_eq!(locks.job_status("nightly").await.unwrap(), None);
}

#[tokio::test]
async fn a_status_is_one_read_and_an_empty_key_is_invalid() {
    let server = RedisServer::start();
    let locks = LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    server.command::<()>(&["CONFIG", "RESETSTAT"]).await;
    assert_eq!(locks.job_status("nightly").await.unwrap(), None);
    assert_eq!(server.calls(&["get", "scan", "evalsha", "eval", "set"]).await, 1);
    let result = locks.job_status("").await;
    assert!(matches!(result, Err(LockError::InvalidKey { .. })), "{result:?}");
}

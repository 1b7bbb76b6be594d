//! `job_status` and `distlock jobs` read what the previous release stores.

use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    DIRECTIONS, Version,
    service::{Service, finishes, runs, starts, time_of},
    setup::setting,
};

/// The CLI has the real clock, by which the first nights are long past, and this one is decades away.
const FUTURE_NIGHT: i32 = 30_000;

#[derive(Clone, Copy)]
enum State {
    Idle,
    /// A late job counts as running during a turn, so this state needs the instances to have stopped.
    Late,
    Running(Version),
}

async fn list_jobs(service: &Service) -> Vec<Value> {
    let mut command = Command::new(setting("DISTLOCK_UPGRADE_CLI"));
    let output = command.args(["jobs", "--json"]).env("DISTLOCK_URL", &service.url).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}

/// Asserts what the call and the command report. `finished` and `due` are nights, and the service has started after `since`.
async fn assert_status(service: &Service, since: Timestamp, state: State, finished: Option<i32>, due: i32) {
    // The text has the zone, which `==` ignores.
    let (finished, due) = (finished.map(|night| time_of(night).to_string()), time_of(due).to_string());
    let status = service.locks.job_status("nightly").await.unwrap().unwrap();
    assert_eq!(status.finished.as_ref().map(ToString::to_string), finished);
    assert_eq!(status.due.to_string(), due);

    let jobs = list_jobs(service).await;
    let [job] = &jobs[..] else { panic!("{jobs:#?}") };
    let (state, holder) = match state {
        State::Idle => ("idle", None),
        State::Late => ("late", None),
        State::Running(version) => ("running", Some(format!("{version:?}"))),
    };
    let shown = json!([job["key"], job["state"], job["finished"], job["due"], job["holder"]["label"]]);
    assert_eq!(shown, json!(["nightly", state, finished, due, holder]));

    // `last_seen` is rounded down to a second, and the server's clock has its own rounding.
    let possible = since - SignedDuration::from_secs(2)..Timestamp::now() + SignedDuration::from_secs(1);
    let listed: ZonedDateTime = job["last_seen"].as_str().unwrap().parse().unwrap();
    for last_seen in [status.last_seen, listed] {
        assert!(possible.contains(&last_seen.timestamp()), "{last_seen} is outside {possible:?}");
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_job_of_the_previous_release_has_a_status_from_its_first_run_on() {
    let (since, mut service) = (Timestamp::now(), Service::new().await);
    service.start(Version::Old).await;
    service.take_turns().await;
    assert_eq!(service.locks.job_status("nightly").await.unwrap(), None);
    assert_eq!(list_jobs(&service).await, [Value::Null; 0]);

    service.hold_runs();
    service.pass_night(1);
    service.next_start().await;
    assert_status(&service, since, State::Running(Version::Old), None, 1).await;
    service.let_runs_finish();
    service.take_turns().await;
    service.drain_oldest().await;
    assert_status(&service, since, State::Late, Some(1), 2).await;

    service.start(Version::Old).await;
    service.pass_night(FUTURE_NIGHT);
    service.take_turns().await;
    assert_status(&service, since, State::Idle, Some(FUTURE_NIGHT), FUTURE_NIGHT + 1).await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_status_of_a_shared_job_follows_whichever_version_runs_it() {
    for [from, to] in DIRECTIONS {
        let (since, mut service) = (Timestamp::now(), Service::new().await);
        service.start(from).await;
        service.start(to).await;
        service.take_turns().await;
        service.drain_oldest().await;
        service.drain_oldest().await;
        assert_status(&service, since, State::Late, None, 1).await;

        service.start(to).await;
        service.hold_runs();
        service.pass_night(1);
        assert_eq!(service.next_start().await, [starts(to, 1)]);
        service.start(from).await;
        service.until_queued(1).await;
        assert_status(&service, since, State::Running(to), None, 1).await;

        service.drain_oldest().await;
        assert_eq!(service.next_start().await, [starts(from, 1)]);
        assert_status(&service, since, State::Running(from), None, 1).await;
        service.let_runs_finish();
        assert_eq!(service.take_turns().await, [finishes(from, 1)]);

        service.pass_night(FUTURE_NIGHT);
        assert_eq!(service.take_turns().await, runs(from, FUTURE_NIGHT));
        service.start(to).await;
        service.take_turns().await;
        assert_status(&service, since, State::Idle, Some(FUTURE_NIGHT), FUTURE_NIGHT + 1).await;
    }
}

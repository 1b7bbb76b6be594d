//! No run is repeated or lost. Of the two directions of a test, one is a deployment, and the other a rollback.

use crate::{
    DIRECTIONS,
    Version::{self, New, Old},
    service::{Service, finishes, runs, starts, time_of},
};

const NOTHING: [&str; 0] = [];

/// Passes a night, and asserts that one instance runs it.
async fn assert_one_run(service: &Service, night: i32) {
    service.pass_night(night);
    let journal = service.take_turns().await;
    assert!([Old, New].iter().any(|version| journal == runs(*version, night)), "night {night}: {journal:#?}");
}

/// Returns a service whose only instance has served this many nights.
async fn after_nights(mut service: Service, version: Version, nights: i32) -> Service {
    service.start(version).await;
    assert_eq!(service.take_turns().await, NOTHING);
    for night in 1..=nights {
        assert_one_run(&service, night).await;
    }
    service
}

/// Returns a service whose only instance is held up in the run of this night.
async fn during_night(service: Service, version: Version, night: i32) -> Service {
    let service = after_nights(service, version, night - 1).await;
    service.hold_runs();
    service.pass_night(night);
    assert_eq!(service.next_start().await, [starts(version, night)]);
    service
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn each_night_runs_once_while_two_instances_are_replaced_and_rolled_back() {
    let mut service = after_nights(Service::new().await, Old, 1).await;
    for (night, version) in (2..).zip([Old, New, New, Old, Old]) {
        service.start(version).await;
        if night > 2 {
            service.drain_oldest().await;
        }
        assert_eq!(service.take_turns().await, NOTHING, "before night {night}");
        assert_one_run(&service, night).await;
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_first_night_runs_once_if_both_versions_wait_for_it() {
    for [from, to] in DIRECTIONS {
        let mut service = after_nights(Service::new().await, from, 0).await;
        service.start(to).await;
        assert_eq!(service.take_turns().await, NOTHING);
        assert_one_run(&service, 1).await;
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn a_version_that_was_replaced_before_the_first_night_does_not_repeat_it_on_its_return() {
    for [from, to] in DIRECTIONS {
        let mut service = after_nights(Service::new().await, from, 0).await;
        service.start(to).await;
        service.drain_oldest().await;
        service.pass_night(1);
        assert_eq!(service.take_turns().await, runs(to, 1));

        // The run's own record would hide a progress that is misread.
        let record = format!("nightly:{}", time_of(1).timestamp().as_second());
        assert!(service.locks.forget(record).await.unwrap());
        service.start(from).await;
        service.drain_oldest().await;
        assert_eq!(service.take_turns().await, NOTHING, "{from:?}");
        assert_one_run(&service, 2).await;
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn an_instance_that_joins_during_a_run_neither_overlaps_nor_repeats_it() {
    for ([from, to], night) in DIRECTIONS.into_iter().flat_map(|versions| [(versions, 1), (versions, 2)]) {
        let mut service = during_night(Service::new().await, from, night).await;
        service.start(to).await;
        service.until_queued(1).await;
        service.let_runs_finish();
        assert_eq!(service.take_turns().await, [finishes(from, night)]);
        service.drain_oldest().await;
        assert_one_run(&service, night + 1).await;
    }
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// The successor is already waiting for its turn.
    RollingDeployment,
    /// The successor only starts after the instance has exited.
    Restart,
    Crash,
}

async fn assert_resumed(interruption: Interruption) {
    for ([from, to], night) in DIRECTIONS.into_iter().flat_map(|versions| [(versions, 1), (versions, 2)]) {
        let service = match interruption {
            Interruption::Crash => Service::with_ttl("5s").await,
            _ => Service::new().await,
        };
        let mut service = during_night(service, from, night).await;
        match interruption {
            Interruption::RollingDeployment => {
                service.start(to).await;
                service.until_queued(1).await;
                service.drain_oldest().await;
            }
            Interruption::Restart => {
                service.drain_oldest().await;
                service.start(to).await;
            }
            Interruption::Crash => {
                service.kill_oldest().await;
                service.start(to).await;
            }
        }
        assert_eq!(service.next_start().await, [starts(to, night)]);
        service.let_runs_finish();
        service.start(from).await;
        assert_eq!(service.take_turns().await, [finishes(to, night)]);
        assert_one_run(&service, night + 1).await;
    }
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_other_version_resumes_a_run_after_a_rolling_deployment() {
    assert_resumed(Interruption::RollingDeployment).await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_other_version_resumes_a_run_after_a_restart() {
    assert_resumed(Interruption::Restart).await;
}

#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_other_version_resumes_a_run_after_a_crash() {
    assert_resumed(Interruption::Crash).await;
}

/// The previous release stores nothing before its first run, so it cannot leave a first night to make up.
#[tokio::test]
#[ignore = "run by `./test.sh long upgrade`"]
async fn the_other_version_makes_up_the_latest_missed_night_once() {
    for (from, to, served, missed) in [(Old, New, 1, 2), (Old, New, 1, 4), (New, Old, 0, 1), (New, Old, 1, 4)]
    {
        let mut service = after_nights(Service::new().await, from, served).await;
        service.drain_oldest().await;
        service.pass_night(missed);
        service.start(to).await;
        assert_eq!(service.take_turns().await, runs(to, missed));
        service.start(from).await;
        assert_eq!(service.take_turns().await, NOTHING, "{from:?}, after night {missed}");
        assert_one_run(&service, missed + 1).await;
    }
}

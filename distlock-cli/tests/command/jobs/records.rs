//! No subcommand takes a job's progress for completed work, or a user's key for a job's.

use serde_json::Value;
use test_support::{PostgresServer, RedisServer, TempDir};

use super::service::{DAY, Service};
use crate::{
    BULK,
    file::store_damaged_record,
    process::{Running, distlock_at},
    terminal::Screen,
    ui::Ui,
};

async fn complete(service: &Service, key: &str) {
    service.succeeds(&["run", key, "--once", "366d", "--", "true"]).await;
}

/// Returns the first column of a table, without its header.
fn keys_in(table: &str) -> Vec<&str> {
    table.lines().skip(1).filter_map(|line| line.split(' ').next()).collect()
}

async fn only_the_progress_is_left_out(url: &str) {
    let (service, instance) = Service::with_finished_run(url, "nightly").await;
    service.stop_idle(instance).await;
    let run = service.run_key(&service.latest);
    for key in [":schedule", "user:7:schedule"] {
        complete(&service, key).await;
    }
    let hold = ["run", "room:schedule", "--", "sh", "-c", "echo ready; exec sleep 1000"];
    let _held = Running::start(&mut distlock_at(url, &hold)).await;

    let jobs = service.jobs("").await;
    assert_eq!(jobs.iter().map(|job| &job["key"]).collect::<Vec<_>>(), ["nightly"]);
    assert_eq!(keys_in(&service.succeeds(&["ls"]).await), ["room:schedule"]);
    assert_eq!(keys_in(&service.succeeds(&["ls", "--done"]).await), [":schedule", &run, "user:7:schedule"]);
    let objects = service.succeeds(&["ls", "--done", "--json", "nightly:s"]).await;
    assert_eq!(serde_json::from_str::<Value>(&objects).unwrap()["key"], "nightly:schedule");

    let mut screen = Screen::distlock(&["top", "--done"], url, 24, 100);
    screen.wait_within(BULK, |text| text.contains(&run) && text.contains("user:7:schedule")).await;
    let text = screen.text();
    assert!(text.contains("completion records 3") && !text.contains("nightly:schedule"), "{text}");
}

#[tokio::test]
async fn the_lists_of_records_omit_the_progress_and_keep_a_users_keys() {
    let (redis, postgres, directory) = (RedisServer::start(), PostgresServer::start(), TempDir::new());
    for url in [redis.url_with_long_timeouts(), postgres.url(), directory.lock_url()] {
        only_the_progress_is_left_out(&url).await;
    }
}

#[tokio::test]
async fn who_break_and_forget_name_the_progress() {
    let server = RedisServer::start();
    let service = Service::with_missed_run(&server.url_with_long_timeouts(), "nightly").await;
    complete(&service, "user:schedule").await;
    for (command, status) in [(&["who"][..], 1), (&["break", "--yes"], 75), (&["forget"], 0)] {
        for (key, is_job) in [("nightly:schedule", true), ("user:schedule", false)] {
            let outcome = service.distlock(&[command, &[key]].concat()).await;
            let text = outcome.stdout + &outcome.stderr;
            assert_eq!(outcome.status, status, "{text}");
            assert_eq!(text.contains("the progress of the scheduled job `nightly`"), is_job, "{text}");
            assert_eq!(text.contains("completed by") || text.contains("run again"), !is_job, "{text}");
        }
    }
    assert!(service.jobs("").await.is_empty());
}

#[tokio::test]
async fn only_removing_a_finished_runs_record_is_said_to_repeat_nothing() {
    let server = RedisServer::start();
    let (service, _instance) = Service::with_finished_run(&server.url_with_long_timeouts(), "invoices").await;
    let finished = service.run_key(&service.latest);
    let advice = service.distlock(&["break", &finished]).await.stderr;
    for text in [advice, service.succeeds(&["forget", &finished]).await] {
        assert!(text.contains("repeats nothing in the scheduled job `invoices`"), "{text}");
        assert!(!text.contains("run again"), "{text}");
    }

    let skipped = service.run_key(&(&service.latest + DAY));
    let of_no_job = finished.replace("invoices", "other");
    for key in [&skipped, &of_no_job, "invoices:42", "invoices:1000000001", &finished.replace(':', ":0")] {
        complete(&service, key).await;
        let removed = service.succeeds(&["forget", key]).await;
        assert!(removed.ends_with("; it can run again\n"), "{removed}");
    }
}

#[tokio::test]
async fn a_job_that_the_acl_denies_hides_no_other() {
    let server = RedisServer::start();
    for key in ["ours", "theirs"] {
        Service::with_missed_run(&server.url_with_long_timeouts(), key).await;
    }
    server.command::<()>(&["ACL", "SETUSER", "us", "on", ">secret", "~lock:ours*", "&*", "+@all"]).await;
    let ours = Service::new(&server.url_with_long_timeouts().replace("://", "://us:secret@"), "ours");
    assert_listed_with_error(&ours, "theirs:schedule").await;
    assert_eq!(ours.jobs("our").await.len(), 1);
}

#[tokio::test]
async fn a_damaged_record_hides_no_job() {
    let directory = TempDir::new();
    store_damaged_record(&directory).await;
    let service = Service::with_missed_run(&directory.lock_url(), "nightly").await;
    assert_listed_with_error(&service, "is damaged").await;
}

/// Asserts that the command and the page show the service's job, and an error.
async fn assert_listed_with_error(service: &Service, error: &str) {
    let listed = service.distlock(&["jobs"]).await;
    assert_eq!((listed.status, keys_in(&listed.stdout)[0]), (69, &*service.key), "{}", listed.stderr);
    assert!(listed.stderr.contains(error), "{}", listed.stderr);
    let view = Ui::start(&service.url, &[]).await.view_at("view?show=jobs", |_| true).await;
    assert_eq!(view["rows"][0]["key"], service.key, "{view}");
    assert!(view["incomplete"].as_str().is_some_and(|text| text.contains(error)), "{view}");
}

#[tokio::test]
async fn an_overlong_key_of_another_namespace_is_listed_as_a_record() {
    let server = RedisServer::start();
    let url = server.url_with_long_timeouts();
    complete(&Service::new(&url, "none"), &format!("{}:schedule", "a".repeat(4_085))).await;
    let everything = Service::new(&format!("{url}&namespace="), "none");
    assert!(everything.jobs("").await.is_empty());
    assert_eq!(keys_in(&everything.succeeds(&["ls", "--done"]).await).len(), 1);
}

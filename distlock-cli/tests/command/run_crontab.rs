//! The crontab entry of `docs/jobs.md` runs the backup script of the CLI's README.

use crate::{
    process::Outcome,
    scene::{Scene, Store},
};

const JOBS: &str = include_str!("../../../docs/jobs.md");
const README: &str = include_str!("../../README.md");

/// Prints half of a dump, and the rest if the test finishes its step with status 0.
const PG_DUMP: &str = r#"
echo "first half of $DUMP"
step "$DUMP" || exit
echo "second half of $DUMP"
"#;

const OLD_BACKUP: &str = "yesterday\n";

async fn host_with_a_backup() -> Scene {
    let scene = Scene::new(Store::Redis);
    let (_, script) = README.split_once("```bash\n#!/usr/bin/env bash\n").expect("the script");
    let (script, _) = script.split_once("```").expect("the script's end");
    scene.write("back-up", &script.replace("/var/backups/", ""));
    scene.write("pg_dump", PG_DUMP);
    // All runs must have the same key, even at midnight.
    scene.write("date", "echo 2026-12-26");
    assert_eq!(scene.call("echo yesterday | gzip > shop.gz").await.status, 0);
    scene
}

/// Runs the entry's command as cron does. `dump` names the dump's content and its step.
async fn run_entry(scene: &Scene, dump: &str) -> Outcome {
    let entry = JOBS.lines().find_map(|line| line.strip_prefix("0 3 * * * ")).expect("the entry");
    let command = entry.replace("/usr/local/bin/", "").replace(r"\%", "%");
    scene.call(&format!("export DUMP={dump}; {command}")).await
}

/// Runs the entry with a dump that exits with `status` after its first half.
async fn run_to_the_end(scene: &Scene, dump: &str, status: u8) -> Outcome {
    let finish = async {
        scene.started(dump).await;
        scene.finish(dump, status);
    };
    tokio::join!(run_entry(scene, dump), finish).0
}

async fn backup(scene: &Scene) -> String {
    scene.call("gzip -dc shop.gz").await.stdout
}

#[tokio::test]
async fn skipped_runs_leave_the_backup_alone() {
    let scene = host_with_a_backup().await;
    let (first, concurrent) = tokio::join!(run_entry(&scene, "first"), async {
        scene.started("first").await;
        let finish = async {
            let has_waiter =
                async || scene.call("distlock ls --json").await.stdout.contains(r#""waiters":1"#);
            test_support::eventually(crate::SOON, has_waiter).await;
            assert_eq!(backup(&scene).await, OLD_BACKUP);
            scene.finish("first", 0);
        };
        tokio::join!(run_entry(&scene, "concurrent"), finish).0
    });
    let later = run_entry(&scene, "later").await;
    assert_eq!([first.status, concurrent.status, later.status], [0; 3]);
    assert_eq!(backup(&scene).await, "first half of first\nsecond half of first\n");
}

#[tokio::test]
async fn a_dump_that_fails_halfway_keeps_the_old_backup_and_is_not_recorded() {
    let scene = host_with_a_backup().await;
    assert_eq!(run_to_the_end(&scene, "failing", 3).await.status, 3);
    assert_eq!(backup(&scene).await, OLD_BACKUP);

    assert_eq!(run_to_the_end(&scene, "retry", 0).await.status, 0);
    assert_eq!(backup(&scene).await, "first half of retry\nsecond half of retry\n");
}

#[tokio::test]
async fn an_entry_that_is_started_hourly_makes_one_backup_a_day() {
    let scene = host_with_a_backup().await;
    scene.write("pg_dump", r#"echo "$DUMP""#);
    for hour in 0..24 {
        assert_eq!(run_entry(&scene, &hour.to_string()).await.status, 0);
        scene.let_hours_pass(1).await;
    }
    assert_eq!(backup(&scene).await, "0\n");
}

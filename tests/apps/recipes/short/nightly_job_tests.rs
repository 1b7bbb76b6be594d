#[tokio::test]
async fn a_run_deletes_the_old_rows() {
    let db = Database::with_old_rows(3);
    clean_up(db.clone(), "2027-01-09T03:00[Europe/London]".parse().unwrap()).await.unwrap();
    assert_eq!(db.old_rows(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_job_runs_within_a_day() {
    let db = Database::with_old_rows(3);
    start_nightly_job(&LockManager::in_memory(), db.clone()).unwrap();
    tokio::time::sleep(26 * HOUR).await;
    assert_eq!(db.old_rows(), 0);
}

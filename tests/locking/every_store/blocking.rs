//! Synchronous code can wait for its release.

use std::{env, process};

use distlock::{LockError, LockManager, LostReason};
use tokio::{process::Command, task::spawn_blocking};

use super::{LONG, TIMEOUT, fixture::Fixture, holder_of};

const URL_VARIABLE: &str = "DISTLOCK_SYNCHRONOUS_PROGRAM_URL";

/// A program without a runtime, which exits right after its release.
#[test]
#[ignore = "a child process of another test"]
fn synchronous_program() {
    let Ok(url) = env::var(URL_VARIABLE) else { return };
    let locks = LockManager::builder().url(url).ttl(LONG).connect_timeout(TIMEOUT).response_timeout(TIMEOUT);
    let locks = locks.build().unwrap();
    locks.lock("job").once(LONG).blocking_acquire_once().unwrap().blocking_complete().unwrap();
    locks.lock("migrations").blocking_acquire().unwrap().blocking_release().unwrap();
    process::exit(0);
}

on_every_store!(a_program_that_exits_after_a_blocking_release_leaves_the_key_free, except memory);
async fn a_program_that_exits_after_a_blocking_release_leaves_the_key_free(store: Fixture) {
    let locks = store.manager("next").await;
    let mut program = Command::new(env::current_exe().unwrap());
    program.args(["--exact", "every_store::blocking::synchronous_program", "--ignored"]);
    let output = program.env(URL_VARIABLE, store.url()).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");

    assert_eq!(holder_of(&locks, "migrations").await, None);
    let repeated = locks.lock("job").once(LONG).acquire_once().await;
    assert!(matches!(repeated, Err(LockError::AlreadyDone { .. })), "{repeated:?}");
}

on_every_store!(a_blocking_release_reports_a_lost_lease);
async fn a_blocking_release_reports_a_lost_lease(store: Fixture) {
    let guard = store.manager("one").await.lock("order").acquire().await.unwrap();
    store.delete("order").await;
    let released = spawn_blocking(move || guard.blocking_release()).await.unwrap();
    assert!(matches!(released, Err(LockError::Lost { reason: LostReason::NotOwner, .. })), "{released:?}");
}

//! What a power failure leaves behind. The tests write such files, and give them the times of an earlier boot.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use distlock::StoreErrorKind;
use test_support::{TempDir, eventually};

use super::{
    LONG, SHARD_OF_K, TIMEOUT, assert_store_error, connect,
    format::{EMPTY_SHARD, SHARD, YEAR_2100, bytes, install, with_body},
};

pub(super) fn set_modified(path: &Path, time: SystemTime) {
    File::open(path).unwrap().set_modified(time).unwrap();
}

/// Locks `k` with a new manager, and returns the fencing token.
async fn next_token(directory: &TempDir) -> u64 {
    let guard = connect(directory).await.lock("k").fenced().acquire().await.unwrap();
    let token = guard.fencing_token().unwrap().value();
    guard.release().await.unwrap();
    token
}

#[tokio::test]
async fn a_torn_shard_of_an_earlier_boot_blocks_nothing_and_keeps_its_counter() {
    // The second time is that of a machine that has booted with its clock behind.
    for modified in [UNIX_EPOCH, SystemTime::now() + LONG] {
        let directory = TempDir::new();
        set_modified(&install(&directory, SHARD_OF_K, &bytes(SHARD)[..100]), modified);
        assert_eq!(next_token(&directory).await, YEAR_2100 + 1);

        // A new shard can lose its header too, and a process that cannot read the boot ID writes zeros.
        for contents in
            [&[0; 72][..], &bytes(EMPTY_SHARD)[..50], &with_body(&bytes(EMPTY_SHARD), b"torn")[..73]]
        {
            set_modified(&install(&directory, SHARD_OF_K, contents), modified);
            next_token(&directory).await;
        }
    }
}

/// A container with its own boot ID and its own uptime sees a live shard like this.
#[tokio::test]
async fn an_intact_shard_of_an_earlier_boot_keeps_its_leases() {
    for modified in [UNIX_EPOCH, SystemTime::now() + LONG] {
        let directory = TempDir::new();
        set_modified(&install(&directory, SHARD_OF_K, &bytes(SHARD)), modified);
        assert!(connect(&directory).await.lock("k").acquire_or_none().await.unwrap().is_none());
    }
}

/// Installs a shard whose leases had `remaining` left when it was written, in the year 2100.
fn install_ahead_of_the_clock(directory: &TempDir, remaining: Duration) {
    let expiry = UNIX_EPOCH + Duration::from_micros(YEAR_2100);
    set_modified(&install(directory, SHARD_OF_K, &bytes(SHARD)), expiry - remaining);
}

#[tokio::test]
async fn with_the_clock_behind_a_lease_lasts_for_the_time_that_it_had_left() {
    let directory = TempDir::new();
    install_ahead_of_the_clock(&directory, LONG);
    for _ in 0..2 {
        let locks = connect(&directory).await;
        let remaining = locks.inspect("k").await.unwrap().unwrap().remaining.unwrap();
        assert!((LONG / 2..=LONG).contains(&remaining), "{remaining:?}");
        assert!(locks.lock("k").acquire_or_none().await.unwrap().is_none());
    }
}

#[tokio::test]
async fn with_the_clock_behind_a_lease_expires_for_an_observer_and_for_short_lived_processes() {
    let directory = TempDir::new();
    install_ahead_of_the_clock(&directory, Duration::from_millis(200));
    let observer = connect(&directory).await;
    eventually(TIMEOUT, async || observer.inspect("k").await.unwrap().is_none()).await;
    eventually(TIMEOUT, async || {
        connect(&directory).await.lock("k").acquire_or_none().await.unwrap().is_some()
    })
    .await;
}

#[tokio::test]
async fn fencing_tokens_keep_rising_after_a_power_failure_has_destroyed_the_counter() {
    // The counter is far ahead of the clock, so the clock cannot replace it.
    let directory = TempDir::new();
    set_modified(&install(&directory, SHARD_OF_K, &bytes(SHARD)[..100]), UNIX_EPOCH);
    let mut last = next_token(&directory).await;
    for contents in [&[0; 500][..], &[], b"garbage"] {
        set_modified(&install(&directory, SHARD_OF_K, contents), UNIX_EPOCH);
        let names = fs::read_dir(directory.locks()).unwrap().map(|file| file.unwrap().file_name());
        let reservations: Vec<_> =
            names.filter_map(|name| Some(name.to_str()?.strip_prefix("fence-")?.to_owned())).collect();
        assert!(reservations.len() <= 2, "{reservations:?}");
        for name in reservations {
            let of_earlier_boot = format!("fence-{}-{:032x}", name.split('-').next().unwrap(), 7);
            fs::rename(
                directory.locks().join(format!("fence-{name}")),
                directory.locks().join(of_earlier_boot),
            )
            .unwrap();
        }
        let token = next_token(&directory).await;
        assert!(token > last, "{token} after {last}");
        last = token;
    }
}

#[tokio::test]
async fn neither_another_boot_id_nor_an_old_time_alone_ends_a_lease() {
    // A container with its own boot ID has written this shard.
    let directory = TempDir::new();
    install(&directory, SHARD_OF_K, &bytes(SHARD));
    assert!(connect(&directory).await.lock("k").acquire_or_none().await.unwrap().is_none());

    let directory = TempDir::new();
    let locks = connect(&directory).await;
    let _held = locks.lock("k").acquire().await.unwrap();
    set_modified(&directory.locks().join(SHARD_OF_K), UNIX_EPOCH);
    assert!(locks.lock("k").acquire_or_none().await.unwrap().is_none());
}

#[tokio::test]
async fn a_shard_of_this_boot_keeps_its_leases_whatever_its_modification_time_is() {
    for modified in [UNIX_EPOCH, SystemTime::now() + LONG * 2] {
        let directory = TempDir::new();
        let (locks, path) = (connect(&directory).await, directory.locks().join(SHARD_OF_K));
        let _held = locks.lock("k").acquire().await.unwrap();
        set_modified(&path, modified);
        assert!(locks.lock("k").acquire_or_none().await.unwrap().is_none(), "{modified:?}");

        // The header stays intact, and shows that no power failure has caused this damage.
        File::options().write(true).open(&path).unwrap().set_len(73).unwrap();
        set_modified(&path, modified);
        assert_store_error(
            &locks.lock("k").acquire().await.unwrap_err(),
            StoreErrorKind::Nonsense,
            "is damaged",
        );
    }
}

#[tokio::test]
async fn an_old_file_behind_a_link_is_not_overwritten() {
    let directory = TempDir::new();
    let (locks, other) = (connect(&directory).await, directory.path().join("notes"));
    fs::write(&other, "notes").unwrap();
    set_modified(&other, UNIX_EPOCH);
    symlink(&other, directory.locks().join(SHARD_OF_K)).unwrap();
    locks.lock("k").acquire().await.unwrap_err();
    assert_eq!(fs::read_to_string(other).unwrap(), "notes");
}

#[tokio::test]
async fn a_directory_with_another_programs_shards_is_refused() {
    let directory = TempDir::new();
    let other = directory.locks().join(SHARD_OF_K);
    fs::create_dir_all(other.parent().unwrap()).unwrap();
    fs::write(&other, "another program's data").unwrap();
    set_modified(&other, UNIX_EPOCH);
    let error = super::builder(&directory).connect().await.unwrap_err();
    assert!(error.to_string().contains("use a separate directory"), "{error}");
    assert_eq!(fs::read_to_string(other).unwrap(), "another program's data");
}

#[tokio::test]
async fn a_link_in_place_of_a_subdirectory_is_refused() {
    for name in ["shards", "staging"] {
        let directory = TempDir::new();
        drop(connect(&directory).await);
        let (inside, outside) = (directory.locks().join(name), directory.path().join("outside"));
        fs::rename(&inside, &outside).unwrap();
        symlink(&outside, &inside).unwrap();
        let error = super::builder(&directory).connect().await.unwrap_err();
        assert!(error.to_string().contains("use a separate directory"), "{error}");
    }
}

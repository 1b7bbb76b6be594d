//! The ways to write a directory. The unit tests in `store/file/url.rs` cover Windows.

use std::{fs, os::unix::fs::symlink, process::Command};

use distlock::{LockError, LockManager, store::FileStore};
use test_support::TempDir;

use super::{LONG, builder, child, connect};

#[tokio::test]
async fn every_spelling_of_a_directory_has_the_same_locks() {
    let directory = TempDir::new();
    let parent = directory.path().display();
    let connect = async |url: String| builder(&directory).url(url).connect().await.unwrap();
    let first = connect(format!("file://{parent}/100% my+locks")).await;
    let _held = first.lock("k").acquire().await.unwrap();
    symlink("100% my+locks", directory.path().join("link")).unwrap();
    for url in [
        format!("file://{parent}/100%25%20my+locks/"),
        format!("FILE:{parent}/100% my+locks?namespace=lock"),
        format!("file://{parent}/link\n"),
    ] {
        assert!(connect(url.clone()).await.lock("k").acquire_or_none().await.unwrap().is_none(), "{url}");
    }
}

#[tokio::test]
async fn a_relative_path_starts_at_the_working_directory_at_the_time_of_connect() {
    let directory = TempDir::new();
    for url in ["file:locks", "file://./locks"] {
        let mut command = Command::new(child::program());
        command.current_dir(directory.path());
        assert_eq!(child::lock(command, url), "ran");
        assert!(connect(&directory).await.forget("job").await.unwrap(), "{url}");
    }
}

#[test]
fn a_host_name_or_a_parameter_of_another_store_is_rejected() {
    for (url, advice) in [
        ("file://tmp/locks", "write `file:///tmp/locks` for an absolute path, or `file://./tmp/locks`"),
        ("file:///tmp/locks?replicas=1", "`replicas` is not supported with `file://`"),
        ("/var/lock/shop", "write `file:///directory` for a lock directory"),
        (r"C:\locks", "write `file:///directory` for a lock directory"),
        ("./locks", "`file://./directory` for a relative one"),
        ("~/locks", "`~` is not expanded"),
    ] {
        let error = LockManager::builder().url(url).build().unwrap_err();
        assert!(matches!(error, LockError::Config { .. }) && error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn open_rejects_another_scheme_and_a_timeout_of_zero() {
    for (url, advice) in [
        ("unix:///tmp/locks", "must start with `file://`"),
        ("file:///tmp/locks?response_timeout=0s", "response_timeout is zero"),
    ] {
        let error = FileStore::open(url).unwrap_err();
        assert!(matches!(error, LockError::Config { .. }) && error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test]
async fn keys_never_become_paths() {
    let directory = TempDir::new();
    let locks = builder(&directory).namespace("").connect().await.unwrap();
    for key in ["../../../outside", "a/b", "CON", "con", "\0", ".", &"x".repeat(4096)] {
        locks.lock(key).once(LONG).acquire_once().await.unwrap().complete().await.unwrap();
        assert_eq!(locks.inspect(key).await.unwrap().unwrap().key, key);
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    for folder in fs::read_dir(directory.locks().join("records")).unwrap() {
        for file in fs::read_dir(folder.unwrap().path()).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            assert!(name.len() == 40 && name.bytes().all(|digit| digit.is_ascii_hexdigit()), "{name}");
        }
    }
}

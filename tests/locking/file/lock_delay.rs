//! The lock delay outlasts its process, although the store frees the other locks of a process that has ended.

use std::{
    env,
    future::pending,
    process::{self, Command, Stdio},
};

use distlock::LockManager;
use test_support::TempDir;
use tokio::{runtime::Runtime, sync::oneshot};

use super::{LONG, TIMEOUT, connect};

/// Exits while a locked function is running.
#[test]
#[ignore = "a child process of another test"]
fn main() {
    let (Ok(url), Ok(key)) = (env::var("DISTLOCK_HOLDER_URL"), env::var("DISTLOCK_HOLDER_KEY")) else {
        return;
    };
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        let locks =
            LockManager::builder().url(url).ttl(LONG).response_timeout(TIMEOUT).connect().await.unwrap();
        let (started, has_started) = oneshot::channel();
        tokio::spawn(locks.lock(&key).lock_delay(LONG).run(async {
            started.send(()).unwrap();
            pending::<()>().await;
        }));
        has_started.await.unwrap();
        if key.starts_with("shutdown") {
            locks.shutdown().await;
        }
    });
    // `#[tokio::main]` ends like this.
    drop(runtime);
    process::exit(0);
}

#[tokio::test]
async fn the_key_stays_locked_after_a_shutdown_or_the_end_of_main() {
    let directory = TempDir::new();
    let locks = connect(&directory).await;
    // Without a wait for the store, only some of the exits would come before the release.
    let ends_of_main = (0..20).map(|round| format!("main:{round}"));
    for key in ends_of_main.chain(["shutdown".to_owned()]) {
        let mut program = Command::new(env::current_exe().unwrap());
        program.args(["--exact", "file::lock_delay::main", "--ignored"]).stdout(Stdio::null());
        program.env("DISTLOCK_HOLDER_URL", directory.lock_url()).env("DISTLOCK_HOLDER_KEY", &key);
        assert!(program.status().unwrap().success());
        assert!(locks.lock(&key).acquire_or_none().await.unwrap().is_none(), "{key} is free");
    }
}

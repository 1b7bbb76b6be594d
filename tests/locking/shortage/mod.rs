//! The process runs out of descriptors or threads for a while, just when distlock first needs one.
//!
//! Calls may fail during the shortage, with a transient error. Afterwards, everything must work as if it had not happened.

use std::{fs, os::unix::fs::chown, time::Duration};

use distlock::{LockManager, LockManagerBuilder};
use test_support::{NOBODY, user_id};

use crate::every_store::{TIMEOUT, fixture::Fixture};

/// Generates the tests `name::redis` and so on, which call the function `name` with a store's URL in a child process.
macro_rules! in_child_on {
    ($($store:ident),+: $test:ident) => {
        mod $test {$(
            #[tokio::test]
            async fn $store() {
                use crate::{every_store::{TIMEOUT, fixture::Fixture}, shortage};
                if let Some(url) = shortage::Child::url() {
                    return test_support::in_time(TIMEOUT * 4, Box::pin(super::$test(&url))).await;
                }
                let fixture = shortage::open_to_child(Fixture::$store());
                shortage::Child::unprivileged().run(concat!(module_path!(), "::", stringify!($store)), &fixture.url());
            }
        )+}
    };
}

mod background_thread;
mod elections;
mod file_cleaners;
mod file_takeover;
mod file_threads;
#[path = "../../support/shortage.rs"]
mod limits;

use limits::{Child, NO_DESCRIPTOR, NO_THREAD, Shortage, assert_transient, start_background_thread};

/// A duration that never elapses during a test.
const LONG: Duration = Duration::from_secs(600);

/// How long a shortage lasts after a call has begun to retry. A slow host only makes a test see fewer retries.
const A_WHILE: Duration = Duration::from_millis(500);

/// Lets a child that is not root create the lock directory.
fn open_to_child(fixture: Fixture) -> Fixture {
    if let Fixture::File(directory, _) = &fixture
        && user_id() == 0
    {
        chown(directory.path(), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    fixture
}

fn builder(url: &str) -> LockManagerBuilder {
    LockManager::builder().url(url).ttl(LONG).connect_timeout(TIMEOUT).response_timeout(TIMEOUT)
}

fn number_of_threads() -> usize {
    fs::read_dir("/proc/self/task").unwrap().count()
}

//! Makes this process run out of descriptors or threads, under the kernel's real limits.
//!
//! A limit applies to the whole process, so each test runs in a [child](Child).
#![allow(dead_code, reason = "each test binary uses a part")]

use std::{env, fmt::Debug, fs::File, iter, process::Command};

use distlock::{LockError, LockManager};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use test_support::unprivileged;

/// The URL of the store. It is only set in the child.
const URL: &str = "DISTLOCK_SHORTAGE_URL";

/// A function that begins a shortage, and the operating system's message for that shortage.
pub(crate) type Kind = (fn() -> Shortage, &'static str);

/// A shortage that lasts until the value is dropped.
pub(crate) struct Shortage {
    resource: Resource,
    normal: Rlimit,
    _files: Vec<File>,
}

impl Shortage {
    /// Opens files until only `spare` descriptors are left.
    pub(crate) fn of_descriptors(spare: usize) -> Self {
        let (resource, normal) = (Resource::Nofile, limit(Resource::Nofile, 128));
        let mut files: Vec<_> = iter::from_fn(|| File::open("/dev/null").ok()).collect();
        files.truncate(files.len() - spare);
        Self { resource, normal, _files: files }
    }

    /// Lets no new thread start. Root ignores this limit.
    pub(crate) fn of_threads() -> Self {
        let (resource, normal) = (Resource::Nproc, limit(Resource::Nproc, 0));
        assert!(std::thread::Builder::new().spawn(|| ()).is_err(), "this user ignores the thread limit");
        Self { resource, normal, _files: Vec::new() }
    }

    /// Lets this user have only so many threads, in all of its processes.
    pub(crate) fn of_threads_beyond(total: usize) -> Self {
        Self { resource: Resource::Nproc, normal: limit(Resource::Nproc, total as u64), _files: Vec::new() }
    }

    pub(crate) fn kinds() -> [Kind; 2] {
        [(|| Self::of_descriptors(0), NO_DESCRIPTOR), (Self::of_threads, NO_THREAD)]
    }
}

pub(crate) const NO_DESCRIPTOR: &str = "(os error 24)";
pub(crate) const NO_THREAD: &str = "(os error 11)";

impl Drop for Shortage {
    fn drop(&mut self) {
        setrlimit(self.resource, self.normal).unwrap();
    }
}

/// Lowers a soft limit, and returns the previous limits.
fn limit(resource: Resource, soft: u64) -> Rlimit {
    let normal = getrlimit(resource);
    setrlimit(resource, Rlimit { current: Some(soft), ..normal }).unwrap();
    normal
}

/// Starts distlock's background thread, so that a later call in a shortage gets as far as its store.
pub(crate) fn start_background_thread() {
    let lock = || LockManager::in_memory().lock("k").blocking_acquire().map(drop);
    std::thread::spawn(lock).join().unwrap().unwrap();
}

/// Asserts that a call has failed with a transient error whose message contains `cause`.
#[track_caller]
pub(crate) fn assert_transient<T: Debug>(result: &Result<T, LockError>, cause: &str) {
    let Err(error @ LockError::Store { source, .. }) = result else { panic!("{result:?}") };
    assert!(source.is_transient() && error.to_string().contains(cause), "{error:?}");
}

/// The test binary, started again to run one test.
pub(crate) struct Child(pub(crate) Command);

impl Child {
    /// Returns the store's URL in the child, and `None` in its parent.
    pub(crate) fn url() -> Option<String> {
        env::var(URL).ok()
    }

    /// Prepares a child that has no environment variables.
    pub(crate) fn without_environment() -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.env_clear();
        Self(command)
    }

    /// Prepares a child that is not root. This path also works for a user who may not enter the checkout.
    pub(crate) fn unprivileged() -> Self {
        Self(unprivileged("/proc/self/exe"))
    }

    /// Runs the test with this path, which starts with the crate's name. No thread of the child may panic.
    pub(crate) fn run(mut self, test: &str, url: &str) {
        let (_, name) = test.split_once("::").unwrap();
        let output = self
            .0
            .args(["--exact", name, "--include-ignored", "--nocapture"])
            .env(URL, url)
            .output()
            .unwrap();
        let (out, errors) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(out.contains("1 passed") && !errors.contains("panicked"), "{out}{errors}");
    }
}

//! Locks between processes, and the takeover from one that was killed.
//!
//! Every TTL here is far longer than the tests' timeout, so a lease that ends was taken over.

use std::{
    env, fs,
    io::{self, BufRead, BufReader},
    path::Path,
    process::{self, Command, Stdio},
};

use distlock::{LockError, LockManager};
use tokio::join;

use super::{Directory, TIMEOUT, connect, holder_of, until_queued};

const URL: &str = "DISTLOCK_PORTABLE_URL";
const ROLE: &str = "DISTLOCK_PORTABLE_ROLE";

/// How often each `counter` increments the number in its working directory.
const INCREMENTS: usize = 50;

/// A process that runs [`main`]. Dropping the handle kills it.
struct Child(process::Child);

impl Child {
    fn start(directory: &Directory, role: &str) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "processes::main", "--ignored", "--nocapture"]);
        command.env(URL, directory.url()).env(ROLE, role).current_dir(directory.path());
        Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Starts the process, and returns when it holds the key `k`.
    fn holding(directory: &Directory, role: &str) -> Self {
        let mut child = Self::start(directory, role);
        let mut lines = BufReader::new(child.0.stdout.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with("holding")), "the {role} has exited");
        child
    }

    fn kill(self) {
        drop(self);
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
#[ignore = "a child process of other tests"]
async fn main() {
    let (Ok(url), Ok(role)) = (env::var(URL), env::var(ROLE)) else { return };
    let request = connect(&url).await.lock("k").wait(TIMEOUT);
    let request = match &*role {
        "counter" => {
            for _ in 0..INCREMENTS {
                request
                    .clone()
                    .run(async { fs::write("count", (count_in(".") + 1).to_string()) })
                    .await
                    .unwrap()
                    .unwrap();
            }
            return;
        }
        "writer" => request,
        "reader" => request.shared(),
        "permit" => request.permits(2),
        "fixed" => request.renew(false),
        _ => panic!("unknown role {role}"),
    };
    let _guard = request.acquire().await.unwrap();
    println!("holding");
    // This returns if the test's process dies first.
    io::stdin().read_line(&mut String::new()).unwrap();
}

fn count_in(directory: impl AsRef<Path>) -> usize {
    fs::read_to_string(directory.as_ref().join("count")).unwrap().parse().unwrap()
}

async fn assert_busy(locks: &LockManager) {
    let result = locks.lock("k").acquire().await;
    assert!(matches!(result, Err(LockError::Busy { .. })), "{result:?}");
}

#[test]
fn processes_that_start_together_lose_no_update() {
    let directory = Directory::new();
    fs::create_dir(directory.path()).unwrap();
    fs::write(directory.path().join("count"), "0").unwrap();
    for mut child in [(); 3].map(|()| Child::start(&directory, "counter")) {
        let output = io::read_to_string(child.0.stdout.take().unwrap()).unwrap();
        assert!(child.0.wait().unwrap().success(), "{output}");
    }
    assert_eq!(count_in(directory.path()), 3 * INCREMENTS);
}

#[tokio::test]
async fn a_holder_is_labelled_with_its_host_and_its_process() {
    let directory = Directory::new();
    let locks = directory.connect().await;
    let child = Child::holding(&directory, "writer");
    let host = if cfg!(windows) {
        env::var("HOSTNAME").or_else(|_| env::var("COMPUTERNAME")).unwrap()
    } else {
        String::from_utf8(Command::new("uname").arg("-n").output().unwrap().stdout).unwrap()
    };
    let label = holder_of(&locks, "k").await.label.unwrap();
    let (labelled_host, id) = label.rsplit_once(':').unwrap();
    // A label only has room for the start of a long name.
    assert!(!labelled_host.is_empty() && host.starts_with(labelled_host), "{label} on {host}");
    assert_eq!(id, child.0.id().to_string());
}

#[tokio::test]
async fn a_waiter_takes_over_from_a_killed_holder() {
    for role in ["writer", "reader"] {
        let directory = Directory::new();
        let locks = directory.connect().await;
        let child = Child::holding(&directory, role);
        assert_busy(&locks).await;
        let kill = async {
            until_queued(&locks, "k", 1).await;
            child.kill();
        };
        let (guard, ()) = join!(locks.lock("k").wait(TIMEOUT).acquire(), kill);
        guard.expect(role).release().await.unwrap();
    }
}

#[tokio::test]
async fn only_the_permit_of_the_killed_process_is_taken_over() {
    let directory = Directory::new();
    let locks = directory.connect().await;
    let [killed, _alive] = [(); 2].map(|()| Child::holding(&directory, "permit"));
    killed.kill();
    // Windows may release the file locks of a process only some time after its end.
    let _guard = locks.lock("k").permits(2).wait(TIMEOUT).acquire().await.unwrap();
    assert!(directory.connect().await.lock("k").permits(2).acquire_or_none().await.unwrap().is_none());
}

#[tokio::test]
async fn a_lease_without_renewal_outlasts_its_killed_process() {
    let directory = Directory::new();
    let locks = directory.connect().await;
    Child::holding(&directory, "fixed").kill();
    assert_busy(&locks).await;
}

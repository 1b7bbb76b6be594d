//! `distlock run` on a host that is suspended. SIGSTOP cannot imitate that, because the monotonic clock keeps running.

use std::fs;

use test_support::{RedisServer, TempDir};
use tokio::process::Command;

use crate::process::{Running, distlock_at, outcome};

/// Reports each SIGTERM, and keeps running.
const SURVIVES_SIGTERM: &str = "trap 'echo SIGTERM' TERM; echo ready; while :; do sleep 0.02; done";

struct Laptop(TempDir);

impl Laptop {
    async fn new() -> Self {
        let files = TempDir::new();
        fs::write(files.path().join("clock.c"), include_str!("fake_suspend.c")).unwrap();
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o", "clock.so", "clock.c", "-ldl"]).current_dir(files.path());
        assert!(compiler.status().await.expect("a C compiler").success());
        Self(files)
    }

    /// Starts a command with the longest grace period that this TTL allows.
    async fn run(&self, server: &RedisServer, ttl: &str) -> Running {
        let arguments = ["run", "job", "--ttl", ttl, "--grace", "1h", "--", "sh", "-c", SURVIVES_SIGTERM];
        let mut command = distlock_at(&server.url_with_long_timeouts(), &arguments);
        command.env("LD_PRELOAD", self.0.path().join("clock.so"));
        Running::start(command.env("FAKE_SUSPEND", self.0.path().join("suspended"))).await
    }

    fn suspend_for_a_day(&self) {
        fs::write(self.0.path().join("suspended"), "").unwrap();
    }
}

#[tokio::test]
async fn a_lease_that_expired_during_a_suspend_leaves_no_grace_period() {
    let (laptop, server) = (Laptop::new().await, RedisServer::start());
    let mut running = laptop.run(&server, "1h").await;
    server.expire("lock:job").await;
    laptop.suspend_for_a_day();
    assert_eq!(running.line().await, None);
    let (status, messages) = running.exited().await;
    assert!(status == 74 && messages.contains("the lease expired"), "{status}: {messages}");
}

#[tokio::test]
async fn a_force_unlock_leaves_the_grace_period() {
    let (laptop, server) = (Laptop::new().await, RedisServer::start());
    let mut running = laptop.run(&server, "9s").await;
    let broken =
        outcome(&mut distlock_at(&server.url_with_long_timeouts(), &["break", "job", "--yes"])).await;
    assert_eq!(broken.status, 0, "{}", broken.stderr);
    assert_eq!(running.rest().await, ["SIGTERM"]);
    let (status, messages) = running.exited().await;
    assert!(status == 74 && messages.contains("deleted or taken over"), "{status}: {messages}");
}

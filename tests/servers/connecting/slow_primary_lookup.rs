//! The sentinels have IP addresses, and only the lookup of the primary's name is slow.

use std::{env, thread, time::Duration};

use test_support::{DelayingProxy, Delays, FakeDns, RedisServer, in_time};
use tokio::process::Command;

use super::{SOON, works};
use crate::long_timeouts;

/// The vote uses up a part of the connect timeout, so the whole attempt times out before its connection does.
#[tokio::test]
async fn connect_waits_for_the_lookup_of_the_name_that_a_distant_sentinel_reports() {
    let Some(dns) = FakeDns::inherited() else {
        let (dns, program) = (FakeDns::build(), env::current_exe().unwrap());
        let mut command = Command::new(&program);
        command.args(["--exact", thread::current().name().unwrap()]).envs(dns.variables(&program));
        let output = in_time(SOON * 9, command.kill_on_drop(true).output()).await.unwrap();
        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
        return;
    };
    let (primary, sentinel) = (RedisServer::start(), RedisServer::start_sentinel());
    for setting in ["resolve-hostnames", "announce-hostnames"] {
        sentinel.command::<()>(&["SENTINEL", "CONFIG", "SET", setting, "yes"]).await;
    }
    let port = primary.port().to_string();
    sentinel.command::<()>(&["SENTINEL", "MONITOR", "shop", "primary.test", &port, "1"]).await;
    let delays = Delays { connect: Duration::from_millis(100), ..Delays::default() };
    let distant = DelayingProxy::to(sentinel.port(), delays).await;
    let connect_timeout = Duration::from_secs(3);
    dns.respond("127.0.0.1", connect_timeout * 4 / 3);
    let builder = long_timeouts::builder().url(format!("redis-sentinel://127.0.0.1:{}/shop", distant.port()));
    works(&builder.connect_timeout(connect_timeout).connect().await.unwrap()).await;
}

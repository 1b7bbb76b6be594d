//! The CLI with DNS lookups that take longer than the connect timeout.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::{FakeDns, PostgresServer, RedisServer};

use crate::process::{DISTLOCK, distlock_at, outcome_within};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn slow_lookups_only_delay_the_subcommands() {
    let (dns, redis, postgres) = (FakeDns::build(), RedisServer::start(), PostgresServer::start());
    dns.respond("127.0.0.1", FakeDns::SLOW);
    for url in [redis.url(), postgres.url()] {
        let url = url.replace("127.0.0.1", "locks.test");
        let subcommands = [&["run", "job", "--wait", "40s", "--", "true"][..], &["doctor"], &["ls"]];
        join_all(subcommands.map(async |arguments| {
            let outcome =
                outcome_within(LONG, distlock_at(&url, arguments).envs(dns.variables(DISTLOCK))).await;
            assert_eq!(outcome.status, 0, "{url} {arguments:?}: {}{}", outcome.stdout, outcome.stderr);
        }))
        .await;
    }
}

#[tokio::test]
async fn run_names_a_lookup_that_hangs_and_exits() {
    let (dns, server) = (FakeDns::build(), RedisServer::start());
    dns.respond("127.0.0.1", Duration::from_secs(86_400));
    let mut command =
        distlock_at(&format!("redis://locks.test:{}", server.port()), &["run", "job", "--", "true"]);
    let outcome = outcome_within(LONG, command.envs(dns.variables(DISTLOCK))).await;
    assert_eq!(outcome.status, 69, "{}", outcome.stderr);
    assert!(outcome.stderr.contains("DNS lookup of `locks.test`"), "{}", outcome.stderr);
}

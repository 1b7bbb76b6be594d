//! Callers share one computation, never keep a stale value, and still get a value while Redis is down.

use std::fs;

use test_support::{RedisServer, example};

use super::instance::Instance;

fn server_with_price(price: &str) -> RedisServer {
    let server = RedisServer::start();
    fs::write(server.directory().join("price.txt"), price).unwrap();
    server
}

/// Starts a process that sets the price, or else one with three concurrent callers.
fn start(server: &RedisServer, log: &str, price: Option<&str>) -> Instance {
    let mut command = example("single_flight");
    command
        .arg(server.directory().join("price.txt"))
        .args(price)
        .env("DISTLOCK_URL", server.url_with_long_timeouts());
    Instance::start(&mut command, &server.directory().join(log))
}

/// Returns how many reports were computed, and how many callers got this price.
fn counts(output: &str, price: &str) -> (usize, usize) {
    (output.matches("computing").count(), output.matches(&format!("the price is {price}")).count())
}

#[tokio::test]
async fn callers_in_several_processes_share_one_computation() {
    let server = server_with_price("995");
    for instance in [(); 3].map(|()| start(&server, "all.log", None)) {
        instance.finish().await;
    }
    let output = start(&server, "all.log", None).finish().await;
    assert_eq!(counts(&output, "995"), (1, 12), "{output}");
}

#[tokio::test]
async fn a_change_during_a_computation_leaves_no_stale_value() {
    let server = server_with_price("995");
    let reader = start(&server, "reader.log", None);
    reader.wait_for("computing").await;
    start(&server, "writer.log", Some("1250")).finish().await;
    reader.finish().await;
    let output = start(&server, "late.log", None).finish().await;
    assert_eq!(counts(&output, "1250").1, 3, "{output}");
}

#[tokio::test]
async fn each_caller_computes_the_value_while_redis_is_down() {
    // Stopping a server deletes its directory, so another one has the files.
    let (files, mut server) = (server_with_price("995"), RedisServer::start());
    server.stop();
    let mut command = example("single_flight");
    command.arg(files.directory().join("price.txt")).env("DISTLOCK_URL", server.url_with_long_timeouts());
    let output = Instance::start(&mut command, &files.directory().join("reader.log")).finish().await;
    assert_eq!(counts(&output, "995"), (3, 3), "{output}");
    assert!(output.contains("lock server is unavailable"), "{output}");
}

//! The README's complete program, the statuses that its `curl` calls get, and the commands that Redis receives.

use std::{
    process::Child,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, future::join_all};
use test_support::{
    Callers, DelayingProxy, Delays, RedisServer, TempDir, Traffic, eventually, example, free_port, in_time,
};
use tokio::{net::TcpStream, time::sleep};

const README: &str = include_str!("../../../README.md");
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the code block at this position in the program's section, without its fences.
fn block(position: usize) -> &'static str {
    let (_, section) = README.split_once("\n## A complete program\n").expect("the section");
    section.split("```").nth(2 * position + 1).unwrap().split_once('\n').unwrap().1
}

/// The README's program, on a free port. Dropping the value kills it.
struct Program {
    process: Child,
    port: u16,
    client: reqwest::Client,
}

impl Program {
    async fn start(url: String) -> Self {
        let (port, mut command) = (free_port(), example("locked_handler"));
        command.env("PORT", port.to_string()).env("DISTLOCK_URL", url);
        let program = Self { process: command.spawn().unwrap(), port, client: reqwest::Client::new() };
        eventually(PATIENCE, || async { TcpStream::connect(("127.0.0.1", port)).await.is_ok() }).await;
        program
    }

    /// Sends the request of one of the README's `curl` lines, and returns the status line.
    async fn curl(&self, line: &str) -> String {
        let target = line.strip_prefix("curl -siX POST localhost:3000").unwrap().split(' ').next().unwrap();
        let url = format!("http://127.0.0.1:{}{target}", self.port);
        let response = self.client.post(url).send().await.unwrap();
        format!("{:?} {}", response.version(), response.status())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn the_program_is_the_example() {
    let (_, code) = include_str!("../../../examples/locked_handler.rs").split_once("\n\n").unwrap();
    assert_eq!(block(0), code);
}

#[tokio::test]
async fn two_requests_get_the_statuses_shown_with_and_without_a_server() {
    let (directory, server) = (TempDir::new(), RedisServer::start());
    for url in [format!("{}?response_timeout=20s", directory.lock_url()), server.url_with_long_timeouts()] {
        let program = Program::start(url).await;
        let mut statuses = join_all(block(1).lines().map(|line| program.curl(line))).await;
        // The rejection, which has the higher status, arrives first.
        statuses.sort_by(|one, other| other.cmp(one));
        assert_eq!(statuses, block(2).lines().collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn the_program_serves_again_after_an_outage_of_a_distant_server_under_steady_requests() {
    // A busy host can serve this rate, and requests still arrive faster than a connection opens.
    serves_again_after_an_outage(12).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_outage_under_100_requests_per_second() {
    serves_again_after_an_outage(100).await;
}

async fn serves_again_after_an_outage(requests_per_second: u32) {
    let (mut server, round_trip) = (RedisServer::start(), Duration::from_millis(60));
    let delays = Delays { round_trip, connect: round_trip, ..Delays::default() };
    let far = DelayingProxy::to(server.port(), delays).await;
    let program = Program::start(far.url()).await;
    let (client, port) = (program.client.clone(), program.port);
    let traffic = Traffic::start(Callers::patient(requests_per_second), move |order| {
        let response = client.post(format!("http://127.0.0.1:{port}/orders/{order}")).send();
        async { response.await.is_ok_and(|response| response.status().is_success()) }
    });

    server.stop();
    sleep(Duration::from_millis(2500)).await;
    server.start_again();
    println!("The README's program: {}", traffic.recovery(Duration::from_secs(1)).await);
    assert!(traffic.calls().failed > 0);
}

/// Sends the README's request, and returns the commands that Redis receives for its key.
async fn commands_of_a_request(server: &RedisServer, program: &Program) -> Vec<String> {
    let monitor = redis::Client::open(server.url()).unwrap().get_async_monitor().await.unwrap();
    assert_eq!(program.curl(block(1).lines().next().unwrap()).await, "HTTP/1.1 200 OK");
    server.command::<()>(&["ECHO", "the end"]).await;

    // MONITOR prints `<time> [<database> <client>] "SET" "lock:order:42" ..`, and `lua` as the client of a script's commands.
    let lines =
        monitor.into_on_message::<String>().take_while(|line| std::future::ready(!line.contains("the end")));
    let lines: Vec<_> = in_time(PATIENCE, lines.collect()).await;
    let sent = lines.iter().filter(|line| line.contains("order:42") && !line.contains(" lua] "));
    sent.map(|line| line.split_once("] ").unwrap().1.to_owned()).collect()
}

#[tokio::test]
async fn after_contention_requests_read_the_holder_only_for_a_while() {
    let server = RedisServer::start();
    let program = Program::start(server.url_with_long_timeouts()).await;
    let line = block(1).lines().next().unwrap();
    let locks = distlock::LockManager::connect(server.url_with_long_timeouts()).await.unwrap();
    let held = locks.lock("order:42").acquire().await.unwrap();
    assert_eq!(program.curl(line).await, "HTTP/1.1 409 Conflict");
    held.release().await.unwrap();

    assert_eq!(commands_of_a_request(&server, &program).await.len(), 4);
    eventually(PATIENCE, || async { commands_of_a_request(&server, &program).await.len() == 2 }).await;
}

#[tokio::test]
async fn redis_receives_the_two_commands_shown() {
    let server = RedisServer::start();
    let program = Program::start(server.url_with_long_timeouts()).await;
    let sent_at = Instant::now();
    let sent = commands_of_a_request(&server, &program).await;
    // As `DESIGN.md` says, a longer hold gets another release script. A busy host can cause that.
    let may_be_long_hold = sent_at.elapsed() > Duration::from_secs(1);

    let token = sent[0].split('"').nth(5).unwrap();
    let script = include_str!("../../../distlock-core/src/store/redis/lua/release.lua");
    let script: String = script.split_inclusive('\n').filter(|line| !line.starts_with("--")).collect();
    let sent = sent.iter().map(|command| {
        let command = command.replace(token, "<random token>").replace('"', "");
        let command = command.replace(&script.replace('\n', "\\n"), "<release.lua>");
        // As `DESIGN.md` says, newer servers get their own compare-and-delete command in place of the script.
        let built_in = ["DELIFEQ lock:order:42 <random token>", "DELEX lock:order:42 IFEQ <random token>"];
        if built_in.contains(&&*command) || (may_be_long_hold && command.starts_with("EVAL ")) {
            "EVAL <release.lua> 1 lock:order:42 <random token>".to_owned()
        } else {
            command
        }
    });
    let shown = block(3).lines().map(|line| line.split_once('#').unwrap().0.trim_end());
    assert_eq!(sent.collect::<Vec<_>>(), shown.collect::<Vec<_>>());
}

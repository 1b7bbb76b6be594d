//! Runs the steps of docs/tutorial.md, and compares what happens with the output on the page.

use std::{process::Stdio, time::Duration};

use test_support::{PostgresServer, RedisServer, TempDir, eventually, example, in_time};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

const PAGE: &str = include_str!("../../docs/tutorial.md");
const PROGRAMS: [&str; 3] = [
    include_str!("../../examples/tutorial_memory.rs"),
    include_str!("../../examples/tutorial_processes.rs"),
    include_str!("../../examples/tutorial_axum.rs"),
];

/// Only ends a test that would otherwise hang.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the page's code blocks in one language.
fn blocks(language: &str) -> Vec<&'static str> {
    let blocks = PAGE.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

#[track_caller]
fn assert_shown(output: &str) {
    assert!(blocks("text").contains(&output), "the tutorial does not show this output:\n{output}");
}

/// The tutorial's project directory, and the URL that is set in its terminals.
struct Project {
    directory: TempDir,
    url: String,
}

impl Project {
    fn new(url: String) -> Self {
        Self { directory: TempDir::new(), url }
    }

    fn prepare<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.current_dir(self.directory.path()).env("DISTLOCK_URL", &self.url)
    }

    async fn who(&self, key: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distlock"));
        let output = self.prepare(&mut command).args(["who", key]).output();
        String::from_utf8(in_time(TIMEOUT, output).await.unwrap().stdout).unwrap()
    }

    async fn has_waiter(&self, key: &str) {
        eventually(TIMEOUT, async || self.who(key).await.contains("1 process")).await;
    }
}

/// One of the tutorial's programs, running in its own terminal.
struct Terminal {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Terminal {
    fn start(program: &str, argument: &str, project: &Project) -> Self {
        let mut command = Command::from(example(program));
        project.prepare(&mut command).arg(argument).kill_on_drop(true);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, output }
    }

    async fn read(&mut self, lines: usize) -> String {
        let mut text = String::new();
        for _ in 0..lines {
            text += &in_time(TIMEOUT, self.output.next_line()).await.unwrap().expect("another line");
            text.push('\n');
        }
        text
    }

    fn pid(&self) -> String {
        self.child.id().unwrap().to_string()
    }
}

/// Removes the values that differ from run to run from the output of `distlock who`.
fn without_varying_values(who: &str) -> Vec<&str> {
    let varying = ["holder", "held for", "lease left", "id"];
    // The number of waiters is followed by how long they have waited, in parentheses.
    let lines = who.lines().map(|line| line.split_once(" (").map_or(line, |(before, _)| before));
    lines.map(|line| varying.into_iter().find(|name| line.starts_with(name)).unwrap_or(line)).collect()
}

#[test]
fn the_page_shows_the_programs_that_are_tested() {
    let without_headers = PROGRAMS.map(|program| program.split_once("\n\n").unwrap().1);
    assert_eq!(blocks("rust,no_run"), without_headers);
}

#[test]
fn two_calls_take_turns_in_memory() {
    let output = example("tutorial_memory").output().unwrap();
    assert!(output.status.success());
    assert_shown(&String::from_utf8(output.stdout).unwrap());
}

/// Follows steps 3 to 5, and returns the terminal of the process that has taken over.
async fn kill_the_holder(project: &Project) -> Terminal {
    let mut alice = Terminal::start("tutorial_processes", "alice", project);
    assert_shown(&alice.read(3).await.replace(&format!("process {}", alice.pid()), "process 4242"));
    let mut bob = Terminal::start("tutorial_processes", "bob", project);
    assert_shown(&bob.read(1).await.replace(&format!("process {}", bob.pid()), "process 4257"));

    project.has_waiter("report:7").await;
    let holder = project.who("report:7").await;
    let on_page = blocks("text").into_iter().find(|block| block.starts_with("key ")).unwrap();
    assert_eq!(without_varying_values(&holder), without_varying_values(on_page));
    let label_of_alice = format!(":{}\n", alice.pid());
    assert!(holder.contains(&label_of_alice), "{holder}");

    alice.child.kill().await.unwrap();
    if project.url.starts_with("file:") {
        // Without a takeover, the lease would last for about ten more seconds.
        let holder = project.who("report:7").await;
        assert!(!holder.contains(&label_of_alice), "{holder}");
    }
    assert_shown(&bob.read(2).await);
    let holder = project.who("report:7").await;
    assert!(holder.contains(&format!(":{}\n", bob.pid())), "{holder}");
    bob
}

/// Checks the end of step 6, after the server has been stopped.
async fn loses_the_lock(mut bob: Terminal) {
    assert!(!in_time(TIMEOUT, bob.child.wait()).await.unwrap().success());
    let mut error = String::new();
    bob.child.stderr.take().unwrap().read_to_string(&mut error).await.unwrap();
    assert!(error.contains("lost"), "{error}");
}

#[tokio::test]
async fn a_waiting_process_takes_over_from_a_killed_one_at_once_without_a_server() {
    assert!(PAGE.contains("export DISTLOCK_URL=file:locks\n"));
    kill_the_holder(&Project::new("file:locks".to_owned())).await;
}

#[tokio::test]
async fn the_same_steps_work_on_redis() {
    let mut server = RedisServer::start_with(&["--appendonly", "yes"]);
    let project = Project::new(server.url());
    let bob = kill_the_holder(&project).await;
    server.stop();
    loses_the_lock(bob).await;
}

#[tokio::test]
async fn the_same_steps_work_on_postgres() {
    let server = PostgresServer::start();
    let project = Project::new(server.url());
    let bob = kill_the_holder(&project).await;
    drop(server);
    loses_the_lock(bob).await;
}

/// Starts an instance of the service on a free port, and returns its URL.
async fn start_service(project: &Project) -> (Terminal, String) {
    let mut terminal = Terminal::start("tutorial_axum", "0", project);
    let url = terminal.read(1).await.trim_end().replace("listening on ", "http://");
    (terminal, url)
}

async fn request_report(service: String, id: u64) -> reqwest::Response {
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap();
    client.post(format!("{service}/reports/{id}")).send().await.unwrap()
}

#[tokio::test]
async fn two_services_share_a_lock_and_a_semaphore() {
    let server = RedisServer::start_with(&["--appendonly", "yes"]);
    let project = Project::new(server.url());
    let (_first, first) = start_service(&project).await;
    let (_second, second) = start_service(&project).await;

    let running = tokio::spawn(request_report(first.clone(), 7));
    eventually(TIMEOUT, || server.has("lock:report:7")).await;
    let rejected = request_report(second, 7).await;
    assert_eq!(rejected.status(), 409);
    assert!(rejected.headers().contains_key("retry-after"));
    let bodies = [rejected.text().await.unwrap(), running.await.unwrap().text().await.unwrap()];
    assert_shown(&bodies.join("\n"));

    let requests = [1, 2, 3].map(|id| tokio::spawn(request_report(first.clone(), id)));
    eventually(TIMEOUT, async || server.waiters_of("lock:pdf-renderer").await == 1).await;
    assert_eq!(project.who("pdf-renderer").await.matches("\nholder").count(), 2);
    for (id, request) in (1..).zip(requests) {
        assert_eq!(request.await.unwrap().text().await.unwrap(), format!("report {id} is ready\n"));
    }
}

#[cfg(unix)]
#[tokio::test]
async fn ctrl_c_lets_a_running_report_finish() {
    let server = RedisServer::start_with(&["--appendonly", "yes"]);
    let project = Project::new(server.url_with_long_timeouts());
    let (mut service, url) = start_service(&project).await;
    let running = tokio::spawn(request_report(url, 7));
    eventually(TIMEOUT, || server.has("lock:pdf-renderer")).await;
    assert!(Command::new("kill").args(["-INT", &service.pid()]).status().await.unwrap().success());
    assert_eq!(running.await.unwrap().text().await.unwrap(), "report 7 is ready\n");
    assert!(in_time(TIMEOUT, service.child.wait()).await.unwrap().success());
    assert!(!server.has("lock:report:7").await && !server.has("lock:pdf-renderer").await);
}

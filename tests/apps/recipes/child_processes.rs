//! The child process of `docs/locks.md`. The converter is `cp`, and reads from a FIFO, so it runs until the test ends its
//! input.

use std::{
    fs::{self, File},
    future::ready,
    io::Write,
    process,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::http::StatusCode;
use distlock::{LockError, LockManager, LostReason, with_manager};
use test_support::{TempDir, eventually};
use tokio::net::TcpStream;

use super::{
    framework::{Framework, start_request},
    instance::EVENTUALLY,
};

include!("short/child_process.rs");

const CONVERTER: &str = "cp";

/// The files of numbered conversions. Dropping this kills the programs that still use them.
struct Files(TempDir);

impl Files {
    fn new(conversions: usize) -> Arc<Self> {
        let files = Self(TempDir::new());
        let inputs = (0..conversions).map(|number| files.input(number));
        assert!(process::Command::new("mkfifo").args(inputs).status().unwrap().success());
        Arc::new(files)
    }

    fn input(&self, number: usize) -> PathBuf {
        self.0.path().join(format!("{number}.in"))
    }

    fn output(&self, number: usize) -> PathBuf {
        self.0.path().join(format!("{number}.out"))
    }

    fn pattern(&self) -> String {
        format!("^cp {}/", self.0.path().display())
    }

    fn running_programs(&self) -> usize {
        let found = process::Command::new("pgrep").args(["-f", &self.pattern()]).output().unwrap();
        String::from_utf8(found.stdout).unwrap().lines().count()
    }

    async fn wait_for_programs(&self, count: usize) {
        eventually(EVENTUALLY, || ready(self.running_programs() == count)).await;
    }

    /// Writes the first half of an input. The file is open for reading too, so this does not wait for the program.
    fn begin_input(&self, number: usize) -> File {
        let mut input = File::options().read(true).write(true).open(self.input(number)).unwrap();
        input.write_all(b"first half, ").unwrap();
        input
    }

    async fn wait_for_output(&self, number: usize, text: &str) {
        eventually(EVENTUALLY, || {
            ready(fs::read_to_string(self.output(number)).is_ok_and(|found| found == text))
        })
        .await;
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = process::Command::new("pkill").args(["-f", &self.pattern()]).status();
    }
}

/// A server whose handler converts the file with the number in the request's body.
struct Service {
    address: std::net::SocketAddr,
    /// Each running handler has a clone.
    handlers: Arc<()>,
    requests: Arc<AtomicUsize>,
}

impl Service {
    fn start<F>(framework: Framework, files: &Arc<Files>, convert: fn(PathBuf, PathBuf) -> F) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let (handlers, requests) = (Arc::new(()), Arc::new(AtomicUsize::new(0)));
        let (locks, files) = (LockManager::in_memory(), Arc::downgrade(files));
        let (running, received) = (Arc::downgrade(&handlers), Arc::clone(&requests));
        let address = framework.serve(move |number| {
            let (files, number, running) =
                (files.upgrade().unwrap(), number.parse().unwrap(), running.upgrade());
            received.fetch_add(1, SeqCst);
            let call = with_manager(locks.clone(), convert(files.input(number), files.output(number)));
            async move {
                let result = call.await;
                drop(running);
                result.map_or(StatusCode::SERVICE_UNAVAILABLE, |()| StatusCode::OK)
            }
        });
        Self { address, handlers, requests }
    }

    /// Sends a request, and waits until its handler has started.
    async fn request(&self, number: usize) -> TcpStream {
        let before = self.requests.load(SeqCst);
        let client = start_request(self.address, &number.to_string()).await;
        eventually(EVENTUALLY, || ready(self.requests.load(SeqCst) > before)).await;
        client
    }

    /// Resets a client's connection, and waits until its handler has been dropped.
    async fn hang_up(&self, client: TcpStream) {
        drop(client);
        eventually(EVENTUALLY, || ready(Arc::strong_count(&self.handlers) == 1)).await;
    }
}

#[tokio::test]
async fn clients_that_hang_up_neither_exceed_the_permits_nor_cut_off_the_output() {
    for framework in Framework::BOTH {
        let files = Files::new(8);
        let service = Service::start(framework, &files, convert);
        let mut inputs = Vec::new();
        for number in 0..8 {
            let client = service.request(number).await;
            if number < 2 {
                inputs.push(files.begin_input(number));
                files.wait_for_output(number, "first half, ").await;
            }
            service.hang_up(client).await;
        }
        assert_eq!(files.running_programs(), 2, "{framework:?}");

        for (number, mut input) in inputs.into_iter().enumerate() {
            input.write_all(b"second half").unwrap();
            files.wait_for_output(number, "first half, second half").await;
        }
        files.wait_for_programs(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_kills_a_program_that_hangs() {
    let (locks, files) = (LockManager::in_memory(), Files::new(3));
    for number in 0..3 {
        let call = with_manager(locks.clone(), convert(files.input(number), files.output(number)));
        let error = call.await.unwrap_err();
        assert!(
            matches!(error.downcast_ref(), Some(LockError::Lost { reason: LostReason::MaxHold, .. })),
            "{error}"
        );
    }
    tokio::time::resume();
    files.wait_for_programs(0).await;
}

#[tokio::test]
async fn a_lost_lock_kills_the_program() {
    let (locks, files) =
        (LockManager::builder().url("memory://").ttl(Duration::from_secs(3)).build().unwrap(), Files::new(1));
    let call = with_manager(locks.clone(), convert(files.input(0), files.output(0)));
    let (result, ()) = tokio::join!(call, async {
        files.wait_for_programs(1).await;
        assert!(locks.break_lock(&locks.inspect_all("convert").await.unwrap()[0]).await.unwrap());
    });
    assert!(matches!(result.unwrap_err().downcast_ref(), Some(LockError::Lost { .. })));
    files.wait_for_programs(0).await;
}

#[tokio::test]
async fn without_detach_a_client_that_hangs_up_cuts_off_the_output() {
    #[distributed_lock(key = "convert", permits = 2, wait = "10s")]
    async fn convert(input: PathBuf, output: PathBuf) -> Result<(), BoxError> {
        Ok(Command::new(CONVERTER).arg(input).arg(output).kill_on_drop(true).status().await.map(drop)?)
    }

    for framework in Framework::BOTH {
        let files = Files::new(1);
        let service = Service::start(framework, &files, convert);
        let (client, _input) = (service.request(0).await, files.begin_input(0));
        files.wait_for_output(0, "first half, ").await;
        service.hang_up(client).await;
        files.wait_for_programs(0).await;
    }
}

#[tokio::test]
async fn the_pipeline_of_a_shell_outlives_the_function() {
    #[distributed_lock(key = "convert")]
    async fn convert(input: PathBuf, output: PathBuf) -> Result<(), BoxError> {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"cp "$0" "$1" | cat"#]).arg(input).arg(output);
        Ok(shell.kill_on_drop(true).status().await.map(drop)?)
    }

    let files = Files::new(1);
    let mut input = files.begin_input(0);
    tokio::select! {
        result = with_manager(LockManager::in_memory(), convert(files.input(0), files.output(0))) => panic!("{result:?}"),
        () = files.wait_for_output(0, "first half, ") => {}
    }
    input.write_all(b"second half").unwrap();
    files.wait_for_output(0, "first half, second half").await;
}

//! Real Redis servers.

use std::{
    ffi::OsString,
    fs::File,
    io::{BufRead, BufReader, Read, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use redis::aio::MultiplexedConnection;

use crate::{
    eventually,
    ports::{cluster_ports, free_port},
    temp_dir::create_directory,
};

/// A short form of the loopback address, which distlock takes for the name of another host. It then sets `TCP_NODELAY`, and
/// batches commands on a multi-thread runtime.
pub const REMOTE_HOST: &str = "127.1";

/// A Redis server on a free port, with an empty data set. It is killed, and its files are removed, when the
/// value is dropped and when this process ends in any way, `kill -9` included.
pub struct RedisServer {
    port: u16,
    directory: PathBuf,
    /// A shell that kills the server, and removes its directory, when its standard input is closed.
    /// Set by `try_start`, cleared by `stop`.
    keeper: Option<Child>,
    /// The server's process id. Set by `try_start`.
    process: String,
    is_paused: AtomicBool,
    settings: Vec<String>,
    /// A file that the server finds in its directory at each start, by name and text.
    file: Option<(&'static str, String)>,
}

/// Prints the server's process id, then the server's output until it is ready; then waits until its input is
/// closed.
///
/// The server's own process prints the id, before it becomes the server. The shell beside it might print the
/// id after the first line of the server's output.
pub(crate) const KEEP: &str = r#"
    directory=$1; shift
    sh -c 'echo $$; exec "$@"' sh "$@" 2>&1 & pid=$!
    exec >/dev/null
    cat
    kill -9 $pid; wait $pid
    rm -rf "$directory"
"#;

/// What a server logs when it has its port and will answer, and what a Sentinel logs then.
const READY: [&str; 2] = ["Ready to accept connections", "Sentinel ID is"];

/// The setting that makes a server a Sentinel, which needs a file for its state.
const SENTINEL: &str = "--sentinel";

/// Names the program that is started in place of `redis-server`: another version, or Valkey.
const PROGRAM: &str = "DISTLOCK_TEST_SERVER";

/// Names a directory in which the log of each server is kept, as `port.log`.
const LOGS: &str = "DISTLOCK_TEST_LOGS";

/// Returns the program of the servers.
fn program() -> OsString {
    std::env::var_os(PROGRAM).unwrap_or_else(|| "redis-server".into())
}

/// Whether the program is Redis 7 or later, or Valkey, and knows the settings that Redis 7 brought.
pub(crate) fn is_redis_7() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| RedisServer::version()[0] >= 7)
}

impl RedisServer {
    /// Starts a server and waits until it is ready.
    ///
    /// # Panics
    ///
    /// If no server starts, for instance because the program `redis-server` is not installed.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`start`](Self::start), with more command-line settings: `["--requirepass", "secret"]`.
    ///
    /// The first one can be the path of a configuration file, which then sets the directory and the persistence.
    ///
    /// # Panics
    ///
    /// If no server starts, for instance because the program `redis-server` is not installed.
    pub fn start_with(settings: &[&str]) -> Self {
        let mut output = String::new();
        // Another process may take a free port first.
        for _ in 0..5 {
            let mut server = Self::at(free_port(), settings, None);
            match server.try_start() {
                Ok(()) => return server,
                Err(error) => output = error,
            }
        }
        panic!(
            "{} did not start; is it installed? ./test.sh installs redis-server, and {PROGRAM} names another program. \
             Its last output:\n{output}",
            program().display()
        );
    }

    /// Starts a server on this port, with a file in its directory.
    pub(crate) fn start_at(port: u16, settings: &[&str], file: Option<(&'static str, String)>) -> Self {
        let mut server = Self::at(port, settings, file);
        match server.try_start() {
            Ok(()) => server,
            Err(output) => panic!("{} did not start. Its last output:\n{output}", program().display()),
        }
    }

    fn at(port: u16, settings: &[&str], file: Option<(&'static str, String)>) -> Self {
        let directory = create_directory();
        // Redis 6.2 allows DEBUG to all, and does not know the setting.
        let settings = match settings {
            ["--enable-debug-command", _, rest @ ..] if !is_redis_7() => rest,
            all => all,
        };
        let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
        Self {
            port,
            directory,
            keeper: None,
            process: String::new(),
            is_paused: AtomicBool::new(false),
            settings,
            file,
        }
    }

    /// Starts a Sentinel that watches no server.
    ///
    /// # Panics
    ///
    /// If no server starts, for instance because the program `redis-server` is not installed.
    pub fn start_sentinel() -> Self {
        Self::start_with(&[SENTINEL])
    }

    /// Starts a node of a cluster that has no slots yet.
    ///
    /// # Panics
    ///
    /// If no server starts, for instance because the program `redis-server` is not installed.
    pub fn start_node_of_a_cluster() -> Self {
        Self::start_node_of_a_cluster_with(&[])
    }

    /// Like [`start_node_of_a_cluster`](Self::start_node_of_a_cluster), with more settings.
    ///
    /// # Panics
    ///
    /// If no server starts.
    pub fn start_node_of_a_cluster_with(settings: &[&str]) -> Self {
        let (port, bus) = cluster_ports();
        let bus = bus.to_string();
        let mut all = vec!["--cluster-enabled", "yes"];
        if is_redis_7() {
            all.extend(["--cluster-port", &bus]);
        }
        all.extend(settings);
        Self::start_at(port, &all, None)
    }

    /// Kills the server and starts it again on the same port, without its data.
    ///
    /// # Panics
    ///
    /// If the server does not start again.
    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Like [`restart`](Self::restart), with more command-line settings.
    ///
    /// # Panics
    ///
    /// If the server does not start.
    pub fn restart_with(&mut self, settings: &[&str]) {
        self.settings.extend(settings.iter().map(ToString::to_string));
        self.restart();
    }

    /// Starts a server that was [stopped](Self::stop).
    ///
    /// # Panics
    ///
    /// If the server does not start.
    pub fn start_again(&mut self) {
        self.try_start().expect("the server starts again");
    }

    /// Starts the server. The error is the server's output, if it ended before it was ready.
    fn try_start(&mut self) -> Result<(), String> {
        std::fs::create_dir_all(&self.directory).expect("a directory for the server");
        if let Some((name, text)) = &self.file {
            std::fs::write(self.directory.join(name), text).expect("a file for the server");
        }
        let state = self.directory.join("sentinel.conf");
        let is_sentinel = self.settings.iter().any(|setting| setting == SENTINEL);
        if is_sentinel {
            std::fs::write(&state, "").expect("a file for the state");
        }
        let directory = self.directory.to_str().expect("a path in UTF-8");
        let (base, settings) = match &self.settings[..] {
            [file, settings @ ..] if !file.starts_with("--") => (vec![&**file], settings),
            settings => (vec!["--save", "", "--appendonly", "no", "--dir", directory], settings),
        };
        let mut keeper = Command::new("sh")
            .args(["-c", KEEP, "sh"])
            .arg(&self.directory)
            .arg(program())
            .args(is_sentinel.then_some(state))
            .args(base)
            .args(["--bind", "127.0.0.1", "--port", &self.port.to_string()])
            .args(settings)
            // Redis exits if the shell names a locale that is not installed.
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            // In a group of its own: a Ctrl-C or a time limit that ends the tests must not end the shell
            // before it has cleaned up.
            .process_group(0)
            .spawn()
            .expect("a shell");
        let mut output = BufReader::new(keeper.stdout.take().expect("the shell's output"));
        self.keeper = Some(keeper);
        self.is_paused.store(false, Ordering::Relaxed);
        let mut process = String::new();
        output.read_line(&mut process).expect("the server's process id");
        process.trim().clone_into(&mut self.process);
        let mut log = String::new();
        // The log and not the port is asked: the server of another test could answer there.
        while !READY.iter().any(|ready| log.contains(ready)) {
            if output.read_line(&mut log).expect("the server's output") == 0 {
                self.stop();
                return Err(log);
            }
        }
        self.keep_log(log, output);
        Ok(())
    }

    /// Writes the server's log to its file, if the logs are to be kept.
    fn keep_log(&self, begin: String, mut rest: impl Read + Send + 'static) {
        let Some(directory) = std::env::var_os(LOGS) else { return };
        let path = PathBuf::from(directory).join(format!("{}.log", self.port));
        let mut file = File::options().create(true).append(true).open(path).expect("a file for the log");
        thread::spawn(move || {
            file.write_all(begin.as_bytes())?;
            std::io::copy(&mut rest, &mut file)
        });
    }

    /// Kills the server, as `kill -9` does, and removes its files. A server of a cluster finds what it knew
    /// of its cluster when it starts again.
    pub fn stop(&mut self) {
        if self.keeper.is_some()
            && let Some((name, text)) = &mut self.file
        {
            // Not while the server writes the file.
            let _ = Command::new("kill").args(["-STOP", &self.process]).status();
            if let Ok(latest) = std::fs::read_to_string(self.directory.join(name))
                && !latest.is_empty()
            {
                *text = latest;
            }
        }
        if let Some(mut keeper) = self.keeper.take() {
            drop(keeper.stdin.take());
            let _ = keeper.wait();
        }
    }

    /// Suspends the server (SIGSTOP): its connections stay open, and nothing is answered.
    pub fn pause(&self) {
        self.is_paused.store(true, Ordering::Relaxed);
        self.signal("STOP");
    }

    /// Ends a [`pause`](Self::pause).
    pub fn resume(&self) {
        self.signal("CONT");
        self.is_paused.store(false, Ordering::Relaxed);
    }

    fn signal(&self, signal: &str) {
        let sent = Command::new("sh").args(["-c", &format!("kill -{signal} {}", self.process)]).status();
        assert!(sent.expect("a shell").success(), "the server got SIG{signal}");
    }

    /// Returns `redis://127.0.0.1:port/`.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    /// Returns the [`url`](Self::url) with [`REMOTE_HOST`].
    pub fn remote_url(&self) -> String {
        format!("redis://{REMOTE_HOST}:{}/", self.port)
    }

    /// Returns the [`url`](Self::url) with distlock's network timeouts raised, for a test that is not about them.
    /// Append more parameters with `&`.
    pub fn url_with_long_timeouts(&self) -> String {
        format!("{0}?connect_timeout={1}s&response_timeout={1}s", self.url(), TIMEOUT.as_secs())
    }

    /// Returns the port that the server listens on. It stays the same over restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory of the server's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Sends one command over a new connection, with the password of `--requirepass`.
    ///
    /// # Panics
    ///
    /// If the server does not answer, or answers with an error or another type.
    pub async fn command<T: redis::FromRedisValue>(&self, words: &[&str]) -> T {
        let password = self.settings.windows(2).find(|pair| pair[0] == "--requirepass");
        let url = match password {
            Some(pair) => self.url().replace("redis://", &format!("redis://:{}@", pair[1])),
            None => self.url(),
        };
        send(&url, words, TIMEOUT).await.expect("an answer")
    }

    /// Sends one command to a server that may be down or paused. Returns `None` on any failure.
    pub(crate) async fn try_command<T: redis::FromRedisValue>(&self, words: &[&str]) -> Option<T> {
        send(&self.url(), words, self.timeout()).await.ok()
    }

    /// Returns how long to wait for a response. A server that is only slow must not be reported as down.
    pub(crate) fn timeout(&self) -> Duration {
        if self.is_paused.load(Ordering::Relaxed) { Duration::from_millis(500) } else { TIMEOUT }
    }

    /// Sends a command that only reads. A replica in a cluster answers it, too.
    ///
    /// # Panics
    ///
    /// If the server does not answer, or answers with an error or another type.
    pub async fn read_only<T: redis::FromRedisValue>(&self, words: &[&str]) -> T {
        let mut all = redis::pipe();
        all.cmd("READONLY").ignore().cmd(words[0]).arg(&words[1..]);
        let mut connection = connect(&self.url(), TIMEOUT).await.expect("a connection");
        let (answer,): (T,) = all.query_async(&mut connection).await.expect("an answer");
        answer
    }

    /// Returns the version of every test server.
    ///
    /// # Panics
    ///
    /// If the program does not report it.
    pub fn version() -> [u32; 3] {
        let output = Command::new(program())
            .arg("--version")
            .output()
            .expect("redis-server, which ./test.sh installs");
        let text = String::from_utf8_lossy(&output.stdout);
        let (_, rest) = text.split_once(" v=").expect("a version");
        let mut numbers = rest.split(['.', ' ']).filter_map(|number| number.parse().ok());
        [(); 3].map(|()| numbers.next().expect("three numbers"))
    }

    /// Returns whether the server accepts writes. One that is down does not.
    pub async fn is_primary(&self) -> bool {
        let role = self.try_command::<Vec<redis::Value>>(&["ROLE"]).await.unwrap_or_default();
        role.first() == Some(&redis::Value::BulkString(b"master".to_vec()))
    }

    /// Makes the server a replica of one that does not answer.
    ///
    /// # Panics
    ///
    /// If the server does not answer.
    pub async fn demote(&self) {
        self.command::<()>(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]).await;
    }

    /// Closes the connections of all clients. A connection over which a call has waited is of type `pubsub`.
    ///
    /// # Panics
    ///
    /// If the server does not respond.
    pub async fn close_connections(&self) {
        for kind in ["normal", "pubsub"] {
            self.command::<()>(&["CLIENT", "KILL", "TYPE", kind]).await;
        }
    }

    /// Returns how many replicas have all that the server had at their last word.
    pub async fn replicas(&self) -> usize {
        let info: String = self.command(&["INFO", "replication"]).await;
        info.lines().filter(|line| line.starts_with("slave") && line.contains("state=online")).count()
    }

    /// Starts another replica of this server, which connects to `port`, and waits until it has acknowledged a write. That port
    /// can be a proxy's.
    pub async fn start_replica_at(&self, port: u16) -> Self {
        let count = self.replicas().await + 1;
        self.command::<()>(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]).await;
        let replica = Self::start_with(&["--replicaof", "127.0.0.1", &port.to_string()]);
        self.wait_for_replicas(count).await;
        replica
    }

    /// Waits until this many replicas have acknowledged a write. Before that, distlock does not count them.
    pub async fn wait_for_replicas(&self, count: usize) {
        eventually(3 * TIMEOUT, async || {
            // This is replicated, and leaves no key.
            self.command::<()>(&["PUBLISH", "replicas", ""]).await;
            let info: String = self.command(&["INFO", "replication"]).await;
            info.lines().filter(|line| line.contains("state=online") && !line.contains(",offset=0,")).count()
                == count
        })
        .await;
    }

    /// Returns whether the server has the key.
    pub async fn has(&self, key: &str) -> bool {
        self.command::<u8>(&["EXISTS", key]).await == 1
    }

    /// Expires an existing key, so that a test does not have to wait for its TTL.
    ///
    /// # Panics
    ///
    /// If the server does not have the key.
    pub async fn expire(&self, key: &str) {
        assert_eq!(self.command::<u8>(&["PEXPIRE", key, "0"]).await, 1, "there is no key {key}");
    }

    /// Returns all keys, sorted.
    pub async fn keys(&self) -> Vec<String> {
        let mut keys: Vec<String> = self.command(&["KEYS", "*"]).await;
        keys.sort();
        keys
    }

    /// Returns the name of the key with the wait queue of a lock such as `lock:order:42`, if there is one.
    pub async fn wait_queue_of(&self, lock: &str) -> Option<String> {
        self.companion_of(lock, 'w').await
    }

    /// Returns how many waiters are in the wait queue of a lock such as `lock:order:42`.
    ///
    /// # Panics
    ///
    /// If the server does not answer.
    pub async fn waiters_of(&self, lock: &str) -> usize {
        match self.companion_of(lock, 'w').await {
            Some(order) => self.command(&["ZCARD", &order]).await,
            None => 0,
        }
    }

    /// Returns the name of the key with the fencing counter of a lock such as `lock:order:42`, if there is
    /// one.
    pub async fn fencing_counter_of(&self, lock: &str) -> Option<String> {
        self.companion_of(lock, 'f').await
    }

    async fn companion_of(&self, lock: &str, kind: char) -> Option<String> {
        let prefix = format!("{lock}\u{1f}{kind}");
        self.keys().await.into_iter().find(|key| key.starts_with(&prefix))
    }

    /// Returns how many scripts the server has run. That includes the compare-and-delete commands, which replace the
    /// release script on Redis 8.4 and Valkey 9.
    pub async fn scripts(&self) -> u64 {
        self.calls(&["eval", "evalsha", "delex", "delifeq"]).await
    }

    /// Returns how often the server has run these commands, all together.
    pub async fn calls(&self, commands: &[&str]) -> u64 {
        let stats: String = self.command(&["INFO", "commandstats"]).await;
        let calls = |line: &str| -> Option<u64> {
            let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            commands.contains(&name).then(|| rest.split(',').next().and_then(|calls| calls.parse().ok()))?
        };
        stats.lines().filter_map(calls).sum()
    }

    /// Returns how often the server has replied with this error code.
    pub async fn errors(&self, code: &str) -> u64 {
        let stats: String = self.command(&["INFO", "errorstats"]).await;
        let prefix = format!("errorstat_{code}:count=");
        stats.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).unwrap_or(0)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// How long a server has to answer a test that needs the answer. A busy machine may take seconds.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn connect(url: &str, timeout: Duration) -> redis::RedisResult<MultiplexedConnection> {
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(timeout))
        .set_response_timeout(Some(timeout));
    redis::Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

async fn send<T: redis::FromRedisValue>(
    url: &str,
    words: &[&str],
    timeout: Duration,
) -> redis::RedisResult<T> {
    let mut connection = connect(url, timeout).await?;
    redis::cmd(words[0]).arg(&words[1..]).query_async(&mut connection).await
}

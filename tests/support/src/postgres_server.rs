//! Real PostgreSQL servers.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use tokio_postgres::{Client, NoTls, types::FromSqlOwned};

use crate::{
    free_port,
    scratch::{Scratch, signal_tree, unprivileged},
};

/// Names a directory with the `postgres` and `initdb` programs of another version.
const PROGRAMS: &str = "DISTLOCK_TEST_POSTGRES";

/// `fsync` is off because the tests only kill processes, which leaves the operating system's cache intact.
const SETTINGS: [&str; 6] = [
    "listen_addresses=127.0.0.1",
    "fsync=off",
    "shared_buffers=16MB",
    "dynamic_shared_memory_type=mmap",
    "password_encryption=scram-sha-256",
    "lc_messages=C",
];

/// The superuser `postgres` needs no password. Other roles do, except on the Unix socket.
const ACCESS: &str = "local all all trust
host all postgres 127.0.0.1/32 trust
host replication postgres 127.0.0.1/32 trust
host all all 127.0.0.1/32 scram-sha-256
";

/// A PostgreSQL server on a free loopback port, with an empty database `postgres`. It is stopped, and its files
/// are removed, when the value is dropped or this process ends in any way.
///
/// The server has no `template1`, so create a database with `CREATE DATABASE name TEMPLATE template0`.
pub struct PostgresServer {
    port: u16,
    settings: Vec<String>,
    /// A program and its arguments that run the server, or nothing.
    wrapper: Vec<String>,
    process: Option<Child>,
    scratch: Scratch,
}

#[expect(
    clippy::missing_panics_doc,
    reason = "every method fails the test if the server does not do its part"
)]
impl PostgresServer {
    /// Starts a server, and waits until it accepts connections.
    pub fn start() -> Self {
        Self::start_with(&[], &[])
    }

    /// Starts a server with more `settings`, such as `max_connections=5`, and with `files` in its data directory,
    /// such as `server.key` or another `pg_hba.conf`.
    pub fn start_with(settings: &[&str], files: &[(&str, &str)]) -> Self {
        Self::new(settings).create(files)
    }

    /// Starts a server under a `wrapper` that runs it in the same process, such as `valgrind` with its arguments.
    pub fn start_under(wrapper: &[&str], settings: &[&str]) -> Self {
        let mut server = Self::new(settings);
        server.wrapper = wrapper.iter().map(ToString::to_string).collect();
        server.create(&[])
    }

    fn create(self, files: &[(&str, &str)]) -> Self {
        let mut server = self;
        copy_template(&server.data());
        for (name, text) in [("pg_hba.conf", ACCESS)].iter().chain(files) {
            server.scratch.write(&format!("data/{name}"), text);
        }
        server.start_on_a_free_port();
        server
    }

    /// Starts a streaming standby of this server.
    #[must_use]
    pub fn start_standby(&self) -> Self {
        Self::start_standby_of(self.port)
    }

    /// Starts a streaming standby of the server on `port`, which can be the port of a proxy.
    pub fn start_standby_of(port: u16) -> Self {
        let mut standby = Self::new(&[]);
        run(unprivileged(programs().join("pg_basebackup"))
            .args([
                "--checkpoint=fast",
                "--no-sync",
                "--write-recovery-conf",
                "--dbname",
                &Self::url_at(port),
                "--pgdata",
            ])
            .arg(standby.data()));
        standby.start_on_a_free_port();
        standby
    }

    fn new(settings: &[&str]) -> Self {
        let settings = SETTINGS.iter().chain(settings).map(ToString::to_string).collect();
        Self {
            port: 0,
            settings,
            wrapper: Vec::new(),
            process: None,
            scratch: Scratch::new("data/postmaster.pid"),
        }
    }

    fn start_on_a_free_port(&mut self) {
        // Another process may take a free port first.
        for _ in 0..5 {
            self.port = free_port();
            if self.try_start() {
                return;
            }
        }
        panic!("PostgreSQL did not start:\n{}", self.log());
    }

    /// Starts a server that was [stopped](Self::stop) or [killed](Self::kill), with its data and its port.
    pub fn start_again(&mut self) {
        assert!(self.try_start(), "PostgreSQL did not start again:\n{}", self.log());
    }

    /// Returns `false` if the server exits before it is ready.
    fn try_start(&mut self) -> bool {
        let mut words = self.wrapper.iter().map(PathBuf::from).chain([programs().join("postgres")]);
        let mut command = unprivileged(words.next().expect("a program"));
        command
            .args(words)
            .arg("-D")
            .arg(self.data())
            .args(["-p", &self.port.to_string(), "-k"])
            .arg(self.socket_directory());
        for setting in &self.settings {
            command.args(["-c", setting]);
        }
        let mut process = self.scratch.spawn(&mut command);
        let (id, end) = (process.id().to_string(), Instant::now() + Duration::from_secs(60));
        while process.try_wait().expect("the server's status").is_none() {
            let state = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
            let lines: Vec<_> = state.lines().map(str::trim).collect();
            if lines.first() == Some(&&*id) && lines.get(7) == Some(&"ready") {
                self.process = Some(process);
                return true;
            }
            assert!(Instant::now() < end, "PostgreSQL did not become ready:\n{}", self.log());
            thread::sleep(Duration::from_millis(5));
        }
        false
    }

    /// Shuts the server down cleanly, which closes all connections with an error message.
    pub fn stop(&mut self) {
        self.end("INT");
    }

    /// Kills all processes of the server with SIGKILL. Commits that have not been written to the WAL are lost.
    pub fn kill(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        signal_tree(process.id(), "STOP");
        self.remove_shared_memory();
        let killed = signal_tree(process.id(), "KILL");
        process.wait().expect("the server exits");
        // A new server refuses to start while a process of the old one is attached to its shared memory.
        let is_running = |id: &String| {
            let state = Command::new("ps").args(["-o", "stat=", "-p", id]).output().expect("ps runs").stdout;
            !matches!(state.trim_ascii().first(), None | Some(b'Z'))
        };
        while killed.iter().any(is_running) {
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Has the kernel remove the server's System V segment once its processes have exited. A killed server's segment
    /// would stay until a reboot, and macOS has 32 for the whole machine.
    ///
    /// The server must be suspended, so that the segment is still its own. Another server can recycle that of a dead one.
    fn remove_shared_memory(&self) {
        let state = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        if let Some(segment) = state.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
            run(Command::new("ipcrm").args(["-m", segment]));
        }
    }

    fn end(&mut self, signal: &str) {
        let Some(mut process) = self.process.take() else { return };
        signal_tree(process.id(), "CONT");
        run(Command::new("kill").arg(format!("-{signal}")).arg(process.id().to_string()));
        process.wait().expect("the server exits");
    }

    /// Suspends all processes of the server with SIGSTOP. Connections stay open, and get no response.
    pub fn pause(&self) {
        signal_tree(self.process.as_ref().expect("the server runs").id(), "STOP");
    }

    /// Ends a [`pause`](Self::pause).
    pub fn resume(&self) {
        signal_tree(self.process.as_ref().expect("the server runs").id(), "CONT");
    }

    /// Returns `postgres://postgres@127.0.0.1:port/postgres`.
    pub fn url(&self) -> String {
        Self::url_at(self.port)
    }

    /// Returns the same URL with the port of a proxy or a pooler.
    pub fn url_at(port: u16) -> String {
        format!("postgres://postgres@127.0.0.1:{port}/postgres")
    }

    /// Returns the port, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory of the server's Unix socket.
    pub fn socket_directory(&self) -> &Path {
        self.scratch.path()
    }

    /// Returns a command for a client program of the server's version, such as `pg_dump`.
    pub fn program(name: &str) -> Command {
        Command::new(programs().join(name))
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        self.scratch.log()
    }

    fn data(&self) -> PathBuf {
        self.scratch.path().join("data")
    }

    /// Opens a superuser connection, which a task of the current runtime drives.
    pub async fn client(&self) -> Client {
        let (client, connection) = tokio_postgres::connect(&self.url(), NoTls).await.expect("a connection");
        tokio::spawn(connection);
        client
    }

    /// Runs statements over a new connection.
    pub async fn execute(&self, statements: &str) {
        self.client().await.batch_execute(statements).await.expect("the statements succeed");
    }

    /// Runs a script with `psql` and these `options`, as the superuser. Any error fails the test.
    pub fn psql(&self, options: &[&str], script: &str) {
        run(unprivileged(programs().join("psql"))
            .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--dbname", &self.url()])
            .args(options)
            .arg("--file")
            .arg(self.scratch.write("script.sql", script)));
    }

    /// Returns the single value of a query, over a new connection.
    pub async fn value<T: FromSqlOwned>(&self, query: &str) -> T {
        self.client().await.query_one(query, &[]).await.expect("one row").get(0)
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.end("QUIT");
    }
}

/// Returns the directory of the server's programs. Debian keeps them out of `PATH`, and Homebrew's `libpq` has an
/// `initdb` without a server.
fn programs() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| {
        let debian =
            (13..100).rev().map(|version| PathBuf::from(format!("/usr/lib/postgresql/{version}/bin")));
        let path = env::var_os("PATH").unwrap_or_default();
        let mut candidates = debian.chain(env::split_paths(&path));
        env::var_os(PROGRAMS)
            .map(PathBuf::from)
            .or_else(|| {
                candidates.find(|directory| {
                    ["postgres", "initdb"].iter().all(|name| directory.join(name).is_file())
                })
            })
            .unwrap_or_else(|| panic!("PostgreSQL is not installed; run ./test.sh, or set {PROGRAMS}"))
    })
}

/// Creates a data directory from the [`template`].
///
/// Copying files is most of what a server costs. Nothing writes to `template0`, so all servers share its files.
fn copy_template(data: &Path) {
    run(unprivileged("cp").arg("-Rp").arg(template().join("data")).arg(data));
    for database in entries(&template().join("shared")) {
        let target = data.join("base").join(database.file_name());
        for file in entries(&database.path()) {
            fs::hard_link(file.path(), target.join(file.file_name())).expect("a link to a file of template0");
        }
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).expect("a directory of the template").map(|entry| entry.expect("an entry"))
}

/// Returns the directory from which all test processes create their servers, because `initdb` takes a second.
/// It has a data directory in `data`, and the files of `template0` in `shared`.
fn template() -> &'static Path {
    static CREATED: OnceLock<PathBuf> = OnceLock::new();
    CREATED.get_or_init(|| {
        let version = run(unprivileged(programs().join("initdb")).arg("--version"));
        let version = version.split_whitespace().nth(2).expect("a version").to_owned();
        let user = run(unprivileged("id").arg("-u"));
        let template = env::temp_dir().join(format!("distlock-postgres-template-{version}-{}", user.trim()));
        let lock = fs::File::create(format!("{}.{}.lock", template.display(), crate::scratch::user_id()));
        let lock = lock.expect("a lock file");
        lock.lock().expect("the lock on the template");
        if !template.join("data/PG_VERSION").exists() {
            // A process that is killed halfway must not leave a broken template behind.
            let partial = PathBuf::from(format!("{}.{}", template.display(), process::id()));
            let _ = fs::remove_dir_all(&partial);
            create_template(&partial);
            let _ = fs::remove_dir_all(&template);
            fs::rename(partial, &template).expect("the template is in place");
        }
        template
    })
}

fn create_template(directory: &Path) {
    let (data, shared) = (directory.join("data"), directory.join("shared"));
    run(unprivileged(programs().join("initdb"))
        .args(["--username=postgres", "--auth=trust", "--encoding=UTF8", "--locale=C"])
        .args(["--no-sync", "--wal-segsize=1"])
        .arg(&data));
    // Autovacuum may write to `template1`, so servers cannot share it, and it is a third of the files.
    let drop_template1 = r#"printf '%s\n' 'ALTER DATABASE template1 IS_TEMPLATE false' 'DROP DATABASE template1' |
        "$0" --single -F -c exit_on_error=on -D "$1" postgres"#;
    run(unprivileged("sh").args(["-c", drop_template1]).arg(programs().join("postgres")).arg(&data));
    // A database's directory is named after its OID, and `template0` was created before `postgres`.
    let oid =
        |database: &fs::DirEntry| database.file_name().to_string_lossy().parse::<u32>().expect("an OID");
    let template0 = entries(&data.join("base")).min_by_key(oid).expect("a database").path();
    run(unprivileged("mkdir").arg(&shared));
    run(unprivileged("mv").arg(&template0).arg(&shared));
    run(unprivileged("mkdir").args(["-m", "700"]).arg(&template0));
}

/// Runs a command, and returns its output.
fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

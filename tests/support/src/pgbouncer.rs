//! A real `PgBouncer`.

use std::{
    path::Path,
    process::Child,
    thread,
    time::{Duration, Instant},
};

use crate::{
    PostgresServer, free_port,
    scratch::{Scratch, unprivileged},
};

/// A `PgBouncer` in transaction mode, in front of one server. It is stopped when the value is dropped or this
/// process ends in any way.
pub struct PgBouncer {
    port: u16,
    process: Child,
    scratch: Scratch,
}

impl PgBouncer {
    /// Starts a pooler that shares `pool_size` server connections among its clients, in turn.
    ///
    /// # Panics
    /// If the pooler does not start.
    pub fn start(server: &PostgresServer, pool_size: usize) -> Self {
        Self::start_before(server.port(), pool_size)
    }

    /// Starts a pooler in front of `server_port`, which can be the port of a proxy.
    ///
    /// # Panics
    /// If the pooler does not start.
    pub fn start_before(server_port: u16, pool_size: usize) -> Self {
        Self::start_on_a_free_port(server_port, pool_size, "")
    }

    /// Starts a pooler with more lines for its `[pgbouncer]` section.
    ///
    /// # Panics
    /// If the pooler does not start.
    pub fn start_with(server: &PostgresServer, pool_size: usize, more: &str) -> Self {
        Self::start_on_a_free_port(server.port(), pool_size, more)
    }

    fn start_on_a_free_port(server_port: u16, pool_size: usize, more: &str) -> Self {
        let mut log = String::new();
        // Another process may take a free port first.
        for _ in 0..5 {
            match Self::try_start(server_port, pool_size, more) {
                Ok(pooler) => return pooler,
                Err(output) => log = output,
            }
        }
        panic!("PgBouncer did not start:\n{log}");
    }

    fn try_start(server_port: u16, pool_size: usize, more: &str) -> Result<Self, String> {
        let (scratch, port) = (Scratch::new("pid"), free_port());
        let settings = format!(
            "[databases]\n\
             postgres = host=127.0.0.1 port={server_port} user=postgres\n\
             separate = host=127.0.0.1 port={server_port} user=postgres dbname=postgres pool_size=1\n\
             [pgbouncer]\n\
             listen_addr = 127.0.0.1\n\
             listen_port = {port}\n\
             unix_socket_dir =\n\
             pidfile = {directory}/pid\n\
             auth_type = any\n\
             pool_mode = transaction\n\
             default_pool_size = {pool_size}\n\
             server_round_robin = 1\n\
             server_login_retry = 1\n\
             ignore_startup_parameters = extra_float_digits\n\
             {more}\n",
            directory = scratch.path().display(),
        );
        // Debian installs it where only root's `PATH` looks.
        let debian = Path::new("/usr/sbin/pgbouncer");
        let program = if debian.exists() { debian } else { Path::new("pgbouncer") };
        let mut process = scratch.spawn(unprivileged(program).arg(scratch.write("pgbouncer.ini", &settings)));
        let end = Instant::now() + Duration::from_secs(60);
        while !scratch.log().contains("process up") {
            if process.try_wait().expect("the pooler's status").is_some() || Instant::now() >= end {
                return Err(scratch.log());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(Self { port, process, scratch })
    }

    /// Returns the port that the pooler listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the pooler's log.
    pub fn log(&self) -> String {
        self.scratch.log()
    }

    /// Returns `postgres://postgres@127.0.0.1:port/postgres`.
    pub fn url(&self) -> String {
        PostgresServer::url_at(self.port)
    }

    /// Returns the URL of a second pool for the same database, which has one server connection.
    pub fn separate_pool_url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/separate", self.port)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

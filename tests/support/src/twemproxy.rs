//! twemproxy, whose program is named `nutcracker`.

use std::{
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    time::Duration,
};

use tokio::net::TcpStream;

use crate::{eventually, free_port, redis_server::KEEP};

const PROGRAM: &str = "nutcracker";

/// A real twemproxy in front of one server. It is killed when the value is dropped, or when this process ends.
pub struct Twemproxy {
    port: u16,
    /// A shell that kills the proxy when its standard input is closed.
    keeper: Child,
}

impl Twemproxy {
    /// Starts a proxy to the server on the given port. Returns `None` if twemproxy is not installed.
    ///
    /// # Panics
    ///
    /// If twemproxy is installed and does not start.
    pub async fn to(server: u16) -> Option<Self> {
        Command::new(PROGRAM).arg("--version").output().ok()?;
        let port = free_port();
        let directory = std::env::temp_dir().join(format!("distlock-test-{}-{port}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("a directory for the proxy");
        let file = directory.join("nutcracker.yml");
        let settings = format!(
            "locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n  servers:\n    - 127.0.0.1:{server}:1\n"
        );
        std::fs::write(&file, settings).expect("a file for the proxy's settings");
        let keeper = Command::new("sh")
            .args(["-c", KEEP, "sh"])
            .arg(&directory)
            .args([PROGRAM, "--stats-addr", "127.0.0.1", "--stats-port", &free_port().to_string()])
            .arg("--conf-file")
            .arg(&file)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .expect("a shell");
        let proxy = Self { port, keeper };
        eventually(Duration::from_secs(20), async || TcpStream::connect(("127.0.0.1", port)).await.is_ok())
            .await;
        Some(proxy)
    }

    /// Returns the proxy's URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}

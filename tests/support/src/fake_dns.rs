//! Slow DNS for a child process, through a preloaded `getaddrinfo`. This needs Linux and a C compiler.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::TempDir;

/// The variable with the directory that controls the preloaded library.
const DIRECTORY: &str = "FAKE_DNS";

/// Resolves every name under `.test` to one address. No other name resolves.
pub struct FakeDns {
    directory: PathBuf,
    _files: Option<TempDir>,
}

impl FakeDns {
    /// How long glibc takes for a lookup if the first name server is down.
    pub const SLOW: Duration = Duration::from_secs(5);

    /// Builds the library. At first, names resolve to 127.0.0.1 without a delay.
    ///
    /// # Panics
    ///
    /// If there is no C compiler.
    pub fn build() -> Self {
        let files = TempDir::new();
        fs::write(files.path().join("dns.c"), include_str!("fake_dns.c")).unwrap();
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o", "dns.so", "dns.c", "-ldl"]).current_dir(files.path());
        assert!(compiler.status().expect("a C compiler").success());
        let dns = Self { directory: files.path().to_owned(), _files: Some(files) };
        dns.respond("127.0.0.1", Duration::ZERO);
        dns
    }

    /// Returns the DNS that this process was started with, if any.
    pub fn inherited() -> Option<Self> {
        Some(Self { directory: env::var_os(DIRECTORY)?.into(), _files: None })
    }

    /// Returns the environment variables that make `program` use this DNS.
    pub fn variables(&self, program: impl AsRef<Path>) -> [(&'static str, PathBuf); 3] {
        [
            ("LD_PRELOAD", self.directory.join("dns.so")),
            (DIRECTORY, self.directory.clone()),
            ("FAKE_DNS_PROGRAM", fs::canonicalize(&program).unwrap_or_else(|_| program.as_ref().to_owned())),
        ]
    }

    /// Sets the result and the duration of the lookups that start from now on. An invalid address makes them fail.
    ///
    /// # Panics
    ///
    /// If the control directory is gone.
    pub fn respond(&self, address: &str, delay: Duration) {
        let next = self.directory.join("next");
        fs::write(&next, format!("{} {address}", delay.as_millis())).unwrap();
        fs::rename(next, self.directory.join("answer")).unwrap();
    }

    /// Returns how many lookups of `name` have started.
    pub fn lookups(&self, name: &str) -> usize {
        let log = fs::read_to_string(self.directory.join("lookups")).unwrap_or_default();
        log.lines().filter(|line| *line == name).count()
    }
}

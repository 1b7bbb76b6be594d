//! A temporary directory for a server that refuses to run as root.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::OnceLock,
};

use crate::temp_dir::create_directory;

/// The user and group id of `nobody`.
pub const NOBODY: u32 = 65_534;

/// Waits until its input is closed. Then stops the server if it is still running, and removes the directory.
///
/// PostgreSQL removes its shared memory unless it is killed. The seventh line of its PID file names that segment.
const CLEAN_UP: &str = r#"
    is_running() { pid=$(head -n 1 "$1/$2") && ps -o args= -p "$pid" | grep -qF "$1"; }
    cat
    if is_running "$@"; then
        pkill -CONT -P "$pid"; kill -CONT "$pid"; kill -QUIT "$pid"; sleep 1
    fi
    if is_running "$@" && kill -STOP "$pid"; then
        segment=$(awk 'NR == 7 { print $2 }' "$1/$2")
        [ -z "$segment" ] || ipcrm -m "$segment"
        kill -KILL "$pid"
    fi
    rm -rf "$1"
"#;

/// A directory that is removed when the value is dropped or this process ends in any way, `kill -9` included.
pub(crate) struct Scratch {
    path: PathBuf,
    cleaner: Child,
}

impl Scratch {
    /// `pid_file` is where the server writes its process id, relative to the directory.
    pub(crate) fn new(pid_file: &str) -> Self {
        let path = create_directory();
        give_to_server(&path);
        let cleaner = Command::new("sh")
            .args(["-c", CLEAN_UP, "sh"])
            .arg(&path)
            .arg(pid_file)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // In a separate group, so that Ctrl-C does not end the shell before it has cleaned up.
            .process_group(0)
            .spawn()
            .expect("a shell");
        Self { path, cleaner }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file that only the server can read, as PostgreSQL requires of a private key.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let file = self.path.join(name);
        fs::write(&file, text).expect("a file for the server");
        fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("the file's mode");
        give_to_server(&file);
        file
    }

    /// Starts a server whose output goes to the [log](Self::log).
    pub(crate) fn spawn(&self, server: &mut Command) -> Child {
        let log = File::options().create(true).append(true).open(self.path.join("log")).expect("a log file");
        server.stdin(Stdio::null()).stdout(log.try_clone().expect("a log file")).stderr(log).process_group(0);
        server
            .spawn()
            .unwrap_or_else(|error| panic!("{server:?} did not start; ./test.sh installs it: {error}"))
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path.join("log")).unwrap_or_default()).into_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(self.cleaner.stdin.take());
        let _ = self.cleaner.wait();
    }
}

/// Returns the id of the user that runs the tests.
///
/// # Panics
/// If the `id` program fails.
pub fn user_id() -> u32 {
    static ID: OnceLock<u32> = OnceLock::new();
    *ID.get_or_init(|| {
        let output = Command::new("id").arg("-u").output().expect("id runs").stdout;
        String::from_utf8_lossy(&output).trim().parse().expect("a user id")
    })
}

/// Prepares a command that runs as `nobody` if the tests run as root.
pub fn unprivileged(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    // Without a locale, Homebrew's PostgreSQL exits with "postmaster became multithreaded during startup".
    command.current_dir("/").env("LC_ALL", "C");
    if user_id() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

fn give_to_server(path: &Path) {
    if user_id() == 0 {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("the server owns its files");
    }
}

/// Sends a signal to a process and its children, and returns the ids of the children.
pub(crate) fn signal_tree(parent: u32, signal: &str) -> Vec<String> {
    let (parent, signal) = (parent.to_string(), format!("-{signal}"));
    // Stop the parent first, so that it neither starts a child nor reacts to the end of one.
    let _ = Command::new("kill").args(["-STOP", &parent]).status();
    let children = Command::new("pgrep").args(["-P", &parent]).output().expect("pgrep runs").stdout;
    let children: Vec<_> = String::from_utf8_lossy(&children).lines().map(str::to_owned).collect();
    // A child may have exited in the meantime.
    let _ = Command::new("kill").arg(signal).args(&children).arg(&parent).stderr(Stdio::null()).status();
    children
}

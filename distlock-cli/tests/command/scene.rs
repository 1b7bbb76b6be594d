//! A directory of scripts and a lock store, in which a test uses `distlock run` as a user does.
//!
//! Every process starts with default signal actions, however the tests themselves were started. Each has `SCENE` in
//! its environment, so a test can find its own processes and nobody else's.

use std::{
    fs::{self, OpenOptions, Permissions},
    io::Write,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Stdio,
};

use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use test_support::{RedisServer, TempDir, eventually};
use tokio::process::Command;

use crate::{
    SOON,
    process::{DISTLOCK, Outcome, outcome},
    terminal::Screen,
};

/// The TTL of a run that must outlast it. See [`Scene::assert_held_past_the_ttl`].
pub(crate) const SHORT_TTL: &str = "--ttl 4s";

/// `step NAME` works until the test sends its exit status.
///
/// Its kernel lock on `work` shows the next holder that a step is alive, without comparing any times. It blocks in a
/// builtin, because a shell can miss a signal while it starts a program.
const STEP: &str = r#"
mkfifo "$1.fifo" && exec 3<>"$1.fifo" 4>work && flock --shared 4 || exit 99
echo $$ >"$1.pid"
read -r status <&3
exit "$status"
"#;

/// `after NAME` waits until that step has started.
const AFTER: &str = r#"until [ -s "$1.pid" ]; do sleep 0.02; done"#;

/// `ask NAME` uses the terminal as a passphrase prompt does, and then prints `NAME=ANSWER`.
const ASK: &str = r#"
exec </dev/tty >/dev/tty
stty -echo && echo "$1?" && read -r answer && stty echo && echo "$1=$answer"
"#;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Store {
    Redis,
    File,
}

pub(crate) struct Scene {
    directory: TempDir,
    server: Option<RedisServer>,
}

impl Scene {
    pub(crate) fn new(store: Store) -> Self {
        let server = matches!(store, Store::Redis).then(RedisServer::start);
        let scene = Self { directory: TempDir::new(), server };
        symlink(DISTLOCK, scene.path("distlock")).expect("a link");
        for (name, script) in [("step", STEP), ("after", AFTER), ("ask", ASK)] {
            scene.write(name, script);
        }
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn url(&self) -> String {
        // No scene is about a slow server, and a busy host can exceed the default timeouts.
        let patient =
            |server: &RedisServer| format!("{}?response_timeout=20s&connect_timeout=20s", server.url());
        self.server.as_ref().map_or_else(|| crate::file::url(&self.directory), patient)
    }

    fn marker(&self) -> String {
        format!("SCENE={}", self.directory.path().display())
    }

    /// Writes a bash script, which other scripts can run by name.
    pub(crate) fn write(&self, name: &str, script: &str) {
        // A file that another thread's child has inherited for writing cannot be executed, so `cp` creates the script.
        let (source, path) = (self.path("source"), self.path(name));
        fs::write(&source, format!("#!/usr/bin/env bash\n{script}\n")).expect("a script");
        assert!(std::process::Command::new("cp").arg(source).arg(&path).status().expect("cp").success());
        fs::set_permissions(path, Permissions::from_mode(0o755)).expect("its mode");
    }

    /// Compiles a C program, which scripts can run by name.
    pub(crate) async fn compile(&self, name: &str, source: &str) {
        fs::write(self.path("source.c"), source).expect("a source file");
        let compiled = self.call(&format!("cc -o {name} source.c")).await;
        assert_eq!(compiled.status, 0, "{}", compiled.stderr);
    }

    /// Removes a file, if it exists.
    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.path(name));
    }

    /// Returns a file's contents, or an empty string if the file does not exist yet.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Waits until a file has a complete line, and returns the line.
    pub(crate) async fn line_of(&self, name: &str) -> String {
        eventually(SOON, async || self.read(name).ends_with('\n')).await;
        self.read(name).trim().to_owned()
    }

    /// Returns the arguments with which `env` starts a program in this scene.
    fn in_scene(&self, program: &[&str]) -> Vec<String> {
        let directory = self.directory.path().display();
        let path = std::env::var("PATH").expect("PATH");
        let mut arguments = vec![
            "--default-signal".to_owned(),
            "--unset=DISTLOCK_USERNAME".to_owned(),
            "--unset=DISTLOCK_PASSWORD".to_owned(),
            format!("--chdir={directory}"),
            format!("PATH={directory}:{path}"),
            format!("DISTLOCK_URL={}", self.url()),
            self.marker(),
        ];
        arguments.extend(["LC_ALL=C", "HISTFILE=", "PS1=$ "].iter().chain(program).map(ToString::to_string));
        arguments
    }

    /// Builds a bash script that runs as under cron: in its own session, without a terminal.
    pub(crate) fn script(&self, script: &str) -> Command {
        let mut command = Command::new("env");
        command.args(self.in_scene(&["setsid", "bash", "-c", script]));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }

    /// Runs a script to completion, without a terminal.
    pub(crate) async fn call(&self, script: &str) -> Outcome {
        outcome(&mut self.script(script)).await
    }

    /// Starts a program as the session leader of a new terminal.
    pub(crate) fn start_in_terminal(&self, program: &[&str]) -> Terminal {
        let arguments = self.in_scene(program);
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        Terminal(Screen::start("env", &arguments, &self.url(), 60, 200))
    }

    /// Types a line into a new interactive bash, which reports a stopped job immediately.
    pub(crate) async fn type_in_bash(&self, line: &str) -> Terminal {
        self.type_in(&["bash", "--norc", "-b", "-i"], line).await
    }

    /// Types a line into a new interactive shell.
    pub(crate) async fn type_in(&self, shell: &[&str], line: &str) -> Terminal {
        let mut terminal = self.start_in_terminal(shell);
        terminal.enter("echo be''gun", "begun").await;
        terminal.press(&format!("{line}\n")).await;
        terminal
    }

    /// Starts a command line as a job that leads its process group, with or without a terminal.
    pub(crate) async fn start_job(&self, has_terminal: bool, line: &str) -> Job {
        self.write("job-leader", &format!("echo $$ >job.pid; exec {line}"));
        let (terminal, script) = if has_terminal {
            (Some(self.type_in_bash("job-leader; echo $? >job.status").await), None)
        } else {
            (None, Some(self.script("setsid job-leader; echo $? >job.status").spawn().expect("bash")))
        };
        Job { leader: self.started("job").await, terminal, _script: script }
    }

    /// Waits for the exit status of the job from [`Self::start_job`].
    pub(crate) async fn job_status(&self) -> i32 {
        self.line_of("job.status").await.parse().expect("a status")
    }

    /// Waits until a script has written its process ID to `NAME.pid`, as a step does when it starts.
    pub(crate) async fn started(&self, name: &str) -> Process {
        Process(self.line_of(&format!("{name}.pid")).await.parse().expect("a process ID"))
    }

    /// Makes a step exit with this status.
    pub(crate) fn finish(&self, name: &str, status: u8) {
        // Opening for reading too does not block if the step is gone.
        let fifo = OpenOptions::new().read(true).write(true).open(self.path(&format!("{name}.fifo")));
        fifo.expect("the step's FIFO").write_all(format!("{status}\n").as_bytes()).expect("a status");
    }

    /// Returns the processes of `distlock` itself, oldest first.
    pub(crate) fn distlock_processes(&self) -> Vec<Process> {
        Process::all_with(&self.marker()).into_iter().filter(|process| process.is_distlock()).collect()
    }

    /// Returns the process that has the lease.
    pub(crate) fn supervisor(&self) -> Process {
        let mut all = self.distlock_processes().into_iter();
        all.find(|process| process.command_line().contains("__holder")).expect("a supervisor")
    }

    /// Deletes `k` on Redis.
    pub(crate) async fn delete_key(&self) {
        assert_eq!(self.server.as_ref().expect("Redis").command::<u8>(&["DEL", "lock:k"]).await, 1);
    }

    /// Makes every key on Redis expire earlier, as if this many hours had passed.
    pub(crate) async fn let_hours_pass(&self, hours: u64) {
        let script = "
            for _, key in ipairs(redis.call('KEYS', '*')) do
                redis.call('PEXPIRE', key, redis.call('PTTL', key) - ARGV[1] * 3600000)
            end";
        self.server.as_ref().expect("Redis").command::<()>(&["EVAL", script, "0", &hours.to_string()]).await;
    }

    /// Waits for `k`, and returns whether it was acquired. Panics if a step is alive under the new lock.
    pub(crate) async fn next_run(&self, wait: &str, case: &str) -> bool {
        let next = self.call(&format!("distlock run k --wait {wait} -- flock -n -E 9 work true")).await;
        assert_ne!(next.status, 9, "{case}: a step is alive without its lock");
        assert!(matches!(next.status, 0 | 75), "{case}: {}", next.stderr);
        next.status == 0
    }

    pub(crate) async fn assert_held(&self, case: &str) {
        assert!(!self.next_run("0", case).await, "{case}: the key is free");
    }

    /// Asserts that `k` stays held for longer than [`SHORT_TTL`].
    pub(crate) async fn assert_held_past_the_ttl(&self, case: &str) {
        assert!(!self.next_run("6s", case).await, "{case}: the key is free");
    }

    /// Asserts that `k` becomes free, and that no step is left by then.
    pub(crate) async fn assert_freed(&self, case: &str) {
        assert!(self.next_run("15s", case).await, "{case}: the key stays held");
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        Process::kill_all_with(&self.marker());
    }
}

pub(crate) struct Job {
    /// The process that the caller started.
    pub(crate) leader: Process,
    pub(crate) terminal: Option<Terminal>,
    _script: Option<tokio::process::Child>,
}

/// An interactive shell.
pub(crate) struct Terminal(pub(crate) Screen);

impl Terminal {
    pub(crate) async fn press(&mut self, keys: &str) {
        self.0.press(keys).await;
    }

    pub(crate) async fn shows(&mut self, wanted: &str) {
        self.0.wait_for(|text| text.contains(wanted)).await;
    }

    /// Types a line, and waits for the response.
    pub(crate) async fn enter(&mut self, line: &str, response: &str) {
        self.press(&format!("{line}\n")).await;
        self.shows(response).await;
    }

    /// Answers the prompt of `ask NAME`.
    pub(crate) async fn answer(&mut self, name: &str) {
        self.shows(&format!("{name}?")).await;
        self.enter("secret", &format!("{name}=secret")).await;
    }

    /// Presses Ctrl-Z, and waits until the shell reports the stopped job.
    pub(crate) async fn suspend(&mut self) {
        self.press("\x1a").await;
        self.shows("Stopped").await;
    }

    pub(crate) fn shell(&self) -> Process {
        Process(self.0.child.id().expect("the shell runs").try_into().expect("a process ID"))
    }
}

/// A process that a test has started, directly or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(pub(crate) i32);

impl Process {
    /// Returns the live processes with this `NAME=VALUE` in their environment, oldest first.
    pub(crate) fn all_with(variable: &str) -> Vec<Self> {
        let entries = fs::read_dir("/proc").expect("/proc").flatten();
        let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Self));
        let mut found: Vec<_> = all
            .filter(|process| {
                let environment = fs::read(process.path("environ")).unwrap_or_default();
                environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
            })
            .collect();
        found.sort_by_cached_key(|process| process.stat::<u64>(22));
        found
    }

    /// Kills what a failed test has left behind.
    pub(crate) fn kill_all_with(variable: &str) {
        for process in Self::all_with(variable) {
            process.signal(Signal::SIGKILL);
        }
    }

    fn path(self, name: &str) -> PathBuf {
        Path::new("/proc").join(self.0.to_string()).join(name)
    }

    /// Returns a field of `stat`, numbered as in `man proc_pid_stat`.
    fn stat<T: std::str::FromStr>(self, field: usize) -> Option<T> {
        let stat = fs::read_to_string(self.path("stat")).ok()?;
        stat.rsplit_once(") ")?.1.split(' ').nth(field - 3)?.parse().ok()
    }

    /// Returns the directory of each thread.
    fn threads(self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(self.path("task")).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Returns this process and its descendants.
    pub(crate) fn tree(self) -> Vec<Self> {
        let mut tree = vec![self];
        for thread in self.threads() {
            let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
            tree.extend(children.split_whitespace().flat_map(|id| Self(id.parse().expect("an ID")).tree()));
        }
        tree
    }

    /// Returns how often the process's threads have blocked so far, or `None` unless all of them are blocked now. A process
    /// that has been reaped has no threads.
    pub(crate) fn sleeps(self) -> Option<u64> {
        let of_thread = |thread: PathBuf| {
            let status = fs::read_to_string(thread.join("status")).ok()?;
            let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
            field("State:").filter(|state| state.starts_with('S'))?;
            field("voluntary_ctxt_switches:")?.parse::<u64>().ok()
        };
        self.threads().map(of_thread).sum()
    }

    pub(crate) fn is_alive(self) -> bool {
        self.stat::<char>(3).is_some_and(|state| !matches!(state, 'Z' | 'X'))
    }

    pub(crate) fn leads_its_group(self) -> bool {
        self.stat(5) == Some(self.0)
    }

    pub(crate) fn is_distlock(self) -> bool {
        // The link gets a suffix if the binary has been rebuilt meanwhile.
        let binary = fs::canonicalize(DISTLOCK).unwrap_or_else(|_| DISTLOCK.into());
        fs::read_link(self.path("exe"))
            .is_ok_and(|exe| exe.to_string_lossy().starts_with(&*binary.to_string_lossy()))
    }

    /// Returns the `strace` that is attached to this process.
    pub(crate) fn tracer(self) -> Self {
        let status = fs::read_to_string(self.path("status")).expect("a live process");
        let id = status.lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok());
        Self(id.filter(|id| *id > 0).expect("a tracer"))
    }

    pub(crate) fn command_line(self) -> String {
        fs::read_to_string(self.path("cmdline")).unwrap_or_default().replace('\0', " ")
    }

    /// Sends a signal, unless the process has exited.
    pub(crate) fn signal(self, signal: Signal) {
        let _ = kill(Pid::from_raw(self.0), signal);
    }

    /// Sends a signal to the group that this process leads.
    pub(crate) fn signal_group(self, signal: Signal) {
        let _ = killpg(Pid::from_raw(self.0), signal);
    }

    pub(crate) async fn stopped(self) {
        eventually(SOON, async || self.stat(3) == Some('T')).await;
    }

    pub(crate) async fn resumed(self) {
        eventually(SOON, async || self.stat(3) != Some('T')).await;
    }

    /// Waits until the process blocks, which it only does after it has handled the signals that were sent to it.
    pub(crate) async fn asleep(self) {
        eventually(SOON, async || self.stat(3) == Some('S')).await;
    }

    pub(crate) async fn exited(self) {
        eventually(SOON, async || !self.is_alive()).await;
    }
}

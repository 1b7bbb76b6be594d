//! The thread that reads and writes the shards of one store.
//!
//! A shard's operations run in order, and all that are waiting share one read and one write. The thread never blocks
//! on a file lock, so a shard that a stopped process has locked does not delay the others.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io, mem,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::oneshot;

use super::{
    directory::Directory,
    errors, platform,
    presence::Presence,
    recovery, reservations,
    shard::{Access, Contents, Shard},
    state::{Queued, State},
    takeover::Takeover,
    watch::Watch,
};
use crate::types::error::StoreError;

/// The delays between attempts to lock a shard. Another process normally needs it for some microseconds.
const FIRST_LOCK_DELAY: Duration = Duration::from_micros(50);
const MAX_LOCK_DELAY: Duration = Duration::from_millis(2);

/// After a batch that took longer than this, the thread leaves the shard alone for as long. Other processes could
/// otherwise find it locked at every attempt.
const YIELD_FOR: Duration = MAX_LOCK_DELAY.saturating_mul(2);

pub(super) enum Message {
    Job(Job),
    Watch(Watch),
}

/// Sends an operation's result, or the error with which its changes failed to be written.
type Reply = Box<dyn FnOnce(Result<(), StoreError>)>;

/// An operation that gets its shard, or the reason why the shard is not available.
type Operation = Box<dyn FnOnce(Result<&mut State, StoreError>) -> Reply + Send>;

pub(super) struct Job {
    shard: u8,
    access: Access,
    sent: Instant,
    operation: Operation,
}

impl Job {
    pub(super) fn new<T: Send + 'static>(
        shard: u8,
        access: Access,
        operation: impl FnOnce(&mut State) -> Result<T, StoreError> + Send + 'static,
    ) -> (Self, oneshot::Receiver<Result<T, StoreError>>) {
        let (reply, response) = oneshot::channel();
        let operation: Operation = Box::new(move |state| {
            let result = state.and_then(operation);
            Box::new(move |written| drop(reply.send(written.and(result))))
        });
        (Self { shard, access, sent: Instant::now(), operation }, response)
    }

    fn fail(self, error: StoreError) {
        (self.operation)(Err(error))(Ok(()));
    }
}

/// The jobs that wait for one shard.
struct Backlog {
    jobs: VecDeque<Job>,
    due_at: Instant,
    lock_delay: Duration,
}

pub(super) struct Worker {
    directory: Arc<Directory>,
    queued: Arc<Queued>,
    presence: Arc<Presence>,
    /// How long a job waits for its shard's lock.
    timeout: Duration,
    /// The lowest fencing token of this boot. Read on first use.
    floor: Option<u64>,
    /// Closed to open a shard when the program has used up its descriptors, so that its leases are still renewed.
    spare: Option<File>,
    backlogs: BTreeMap<u8, Backlog>,
    watches: Vec<Watch>,
}

impl Worker {
    /// Starts the thread, which exits once the sender is dropped and the remaining jobs have finished.
    pub(super) fn start(
        directory: Arc<Directory>,
        queued: Arc<Queued>,
        presence: Arc<Presence>,
        timeout: Duration,
    ) -> io::Result<Sender<Message>> {
        let (sender, messages) = mpsc::channel();
        let worker = Self {
            directory,
            queued,
            presence,
            timeout,
            floor: None,
            spare: platform::spare_descriptor(),
            backlogs: BTreeMap::new(),
            watches: Vec::new(),
        };
        thread::Builder::new().name("distlock-file".to_owned()).spawn(move || worker.run(&messages))?;
        Ok(sender)
    }

    fn run(mut self, messages: &Receiver<Message>) {
        loop {
            let backlogs = self.backlogs.values().map(|backlog| backlog.due_at);
            let received = match backlogs.chain(self.watches.iter().map(|watch| watch.due_at)).min() {
                Some(due_at) => messages.recv_timeout(due_at.saturating_duration_since(Instant::now())),
                None => messages.recv().map_err(RecvTimeoutError::from),
            };
            if matches!(received, Err(RecvTimeoutError::Disconnected)) {
                if self.backlogs.is_empty() {
                    return;
                }
                thread::sleep(MAX_LOCK_DELAY);
            }
            for message in received.into_iter().chain(messages.try_iter()) {
                self.accept(message);
            }
            self.run_backlogs();
            self.poll_watches();
        }
    }

    fn accept(&mut self, message: Message) {
        match message {
            Message::Job(job) => {
                let new = Backlog { jobs: VecDeque::new(), due_at: job.sent, lock_delay: FIRST_LOCK_DELAY };
                self.backlogs.entry(job.shard).or_insert(new).jobs.push_back(job);
            }
            Message::Watch(watch) => self.watches.push(watch),
        }
    }

    fn run_backlogs(&mut self) {
        for (number, mut backlog) in mem::take(&mut self.backlogs) {
            let began = Instant::now();
            if backlog.due_at <= began && !backlog.jobs.is_empty() {
                match self.run_with_repairs(number, &mut backlog.jobs) {
                    Ok(()) if !backlog.jobs.is_empty() => self.schedule_retry(number, &mut backlog),
                    Ok(()) if began.elapsed() > YIELD_FOR => backlog.due_at = Instant::now() + YIELD_FOR,
                    Ok(()) => {}
                    Err(error) => backlog.jobs.drain(..).for_each(|job| job.fail(error.clone())),
                }
            }
            if !backlog.jobs.is_empty() || backlog.due_at > began {
                self.backlogs.insert(number, backlog);
            }
        }
    }

    /// Fails the jobs that have waited too long for their shard, and schedules the next attempt for the others.
    fn schedule_retry(&self, number: u8, backlog: &mut Backlog) {
        let now = Instant::now();
        let late = backlog.jobs.iter().take_while(|job| now >= job.sent + self.timeout).count();
        for job in backlog.jobs.drain(..late) {
            job.fail(errors::locked(&self.directory.shard(number), self.timeout));
        }
        backlog.due_at = now + backlog.lock_delay;
        backlog.lock_delay = (backlog.lock_delay * 2).min(MAX_LOCK_DELAY);
    }

    /// Runs a batch, and repeats it if the reason for its failure can be removed.
    fn run_with_repairs(&mut self, number: u8, jobs: &mut VecDeque<Job>) -> Result<(), StoreError> {
        let directory = Arc::clone(&self.directory);
        let mut result = recovery::with_repair(&directory, || self.run_batch(number, jobs));
        if result.as_ref().is_err_and(errors::is_out_of_descriptors) && self.spare.take().is_some() {
            result = self.run_batch(number, jobs);
        }
        self.spare = self.spare.take().or_else(platform::spare_descriptor);
        result
    }

    /// Runs and removes all `jobs`. Leaves them if another process has locked the shard, and after an error.
    fn run_batch(&mut self, number: u8, jobs: &mut VecDeque<Job>) -> Result<(), StoreError> {
        let directory = &*self.directory;
        directory.prepare()?;
        let floor = match self.floor {
            Some(floor) => floor,
            None => *self.floor.insert(reservations::floor(directory)?),
        };
        let access = jobs.iter().map(|job| job.access).max().unwrap_or(Access::Read);
        let takes_locks = access == Access::Write && !directory.is_observer;
        let own_mark = if takes_locks { self.presence.prepare(directory) } else { self.presence.mark() };
        let mut takeover = Takeover::new(Arc::clone(&self.directory), own_mark);
        let Some((shard, old)) = Shard::try_lock(directory, number, access)? else { return Ok(()) };
        let mut state = State::new(directory, number, &old, floor, &self.queued, &mut takeover)?;
        let replies: Vec<_> = jobs.drain(..).map(|job| (job.operation)(Ok(&mut state))).collect();
        if let Some(expiry) = state.marked_until {
            self.presence.keep_until(expiry);
        }

        let new = (access == Access::Write).then(|| state.encode());
        let has_token = |new: &Contents| new.fence > old.fence.max(floor);
        let written = match new.map(|new| (has_token(&new), new)) {
            // The acquire has normally reserved its token already, unless the counter is ahead of the clock.
            Some((true, new)) => {
                reservations::cover(directory, new.fence).and_then(move |()| shard.write(&new))
            }
            Some((false, new)) if new.body != old.body || old.is_shifted => shard.write(&new),
            _ => {
                drop(shard);
                Ok(())
            }
        };
        // A caller that gets its reply could take the shard's descriptor.
        self.spare = self.spare.take().or_else(platform::spare_descriptor);
        if let Err(error) = &written {
            recovery::repair(directory, error);
        }
        for reply in replies {
            // A completion record may have been stored although the shard was not.
            reply(written.clone().map_err(StoreError::after_unknown_outcome));
        }
        if access == Access::Write {
            // This store's own waiters need not wait for their next poll.
            for watch in self.watches.iter_mut().filter(|watch| watch.shard == number) {
                watch.earliest = Instant::now();
            }
        }
        Ok(())
    }

    fn poll_watches(&mut self) {
        self.watches.retain(|watch| !watch.is_cancelled());
        let (now, mut due) = (Instant::now(), BTreeMap::<u8, Vec<Watch>>::new());
        for watch in self.watches.extract_if(.., |watch| watch.earliest <= now) {
            due.entry(watch.shard).or_default().push(watch);
        }
        if due.is_empty() {
            return;
        }
        let mut takeover = Takeover::new(Arc::clone(&self.directory), self.presence.mark());
        for (number, watches) in due {
            let contents = Shard::peek(&self.directory, number);
            let size = contents.as_ref().map_or(0, |contents| contents.body.len());
            let mut state = contents.as_ref().and_then(|contents| {
                State::new(&self.directory, number, contents, 0, &self.queued, &mut takeover).ok()
            });
            for watch in watches {
                self.watches.extend(watch.poll(state.as_mut().map(|state| (state, size))));
            }
        }
    }
}

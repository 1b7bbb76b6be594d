//! The network between the processes and the server, with the server's clock, in virtual time.
//!
//! All that is under way is an event with its time, in microseconds since the world began. Events of one time
//! happen in the order in which they were made. tokio's timers have a resolution of 1 ms: events within one
//! millisecond happen one after the other at its end.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Waker,
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{
    history::{BLOCKER, History, lock_name},
    plan::{KEYS, Plan},
    server::{Server, commands::Session},
};
use crate::chance::Chance;

mod clock;
mod ends;
mod events;
mod faults;

use clock::{EPOCH, ServerClock};
use events::Event;

/// The network, shared by all connections.
#[derive(Clone)]
pub struct Network(Arc<Mutex<Net>>);

/// What [`Network::work`] leaves to the hosts.
#[derive(Clone, Debug, PartialEq)]
pub enum HostEvent {
    /// The plan's fault with this number concerns a host.
    Fault(usize),
    /// The process may go on.
    Resume(u32),
    /// The runtime may go on.
    ResumeLane(u64),
}

/// How a connection has ended for its client.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ended {
    Closed,
    Reset,
}

/// A connection.
struct Link {
    process: u32,
    /// What the client can read.
    readable: VecDeque<u8>,
    reader: Option<Waker>,
    ended: Option<Ended>,
    /// Bytes that were sent later arrive later.
    last_up: u64,
    last_down: u64,
    /// When the server has handled its latest command.
    heard_at: u64,
    /// Nothing arrives before these times.
    stalled_up: u64,
    stalled_down: u64,
}

/// The inside of a [`Network`].
pub struct Net {
    began: Instant,
    chance: Chance,
    pub server: Server,
    links: BTreeMap<Session, Link>,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    next_link: Session,
    /// The longest that bytes usually are under way, in us.
    latency: u64,
    clock: ServerClock,
    /// When the server has handled its latest command, in us since the world began.
    last_command: u64,
    /// The server handles nothing before this time.
    stopped_until: u64,
    /// The server accepts no connections before this time.
    down_until: u64,
    /// Nothing passes between the server and these processes before these times.
    partitioned: BTreeMap<u32, u64>,
    /// Bytes of these processes take so many us longer until a time.
    slow: BTreeMap<u32, (u64, u64)>,
    /// For how long the hosts have been suspended, in us.
    suspended: u64,
    /// Notified when an event was added.
    changed: Arc<Notify>,
    pub history: History,
}

impl Network {
    /// The network of a world that begins now.
    #[must_use]
    pub fn new(plan: &Plan, in_words: bool) -> Self {
        let mut net = Net {
            began: Instant::now(),
            chance: Chance::new(plan.seed, 1),
            server: Server::default(),
            links: BTreeMap::new(),
            events: BTreeMap::new(),
            next_event: 0,
            next_link: 1,
            latency: plan.latency,
            clock: ServerClock::default(),
            last_command: 0,
            stopped_until: 0,
            down_until: 0,
            partitioned: BTreeMap::new(),
            slow: BTreeMap::new(),
            suspended: 0,
            changed: Arc::default(),
            history: History::new(plan, in_words),
        };
        net.server.core.run_id = plan.seed << 8;
        net.server.core.started = EPOCH - 1_000_000_000;
        let in_a_week_ms = EPOCH / 1000 + 7 * 86_400_000;
        for lock in plan.blocked_locks() {
            net.server.core.data.set(lock_name(lock).as_bytes(), BLOCKER.to_vec(), Some(in_a_week_ms));
        }
        for (number, (at, _)) in plan.faults.iter().enumerate() {
            net.add(*at, Event::Begin(number));
        }
        Self(Arc::new(Mutex::new(net)))
    }

    /// The inside, locked.
    pub fn lock(&self) -> MutexGuard<'_, Net> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles all events, as their times come, until the future is dropped.
    pub async fn work(&self, mut for_hosts: impl FnMut(HostEvent)) {
        let (changed, began) = {
            let net = self.lock();
            (Arc::clone(&net.changed), net.began)
        };
        // Set anew only if the next event has another time.
        let mut sleep = pin!(sleep_until(began));
        let mut events = Vec::new();
        loop {
            let next = {
                let mut net = self.lock();
                net.handle_due(&mut events);
                net.next_time()
            };
            events.drain(..).for_each(&mut for_hosts);
            let next = next.map(|next| began + Duration::from_micros(next));
            if let Some(next) = next
                && sleep.deadline() != next
            {
                sleep.as_mut().reset(next);
            }
            tokio::select! {
                biased;
                () = changed.notified() => {}
                () = &mut sleep, if next.is_some() => {}
            }
        }
    }
}

impl Net {
    /// The time since the world began, in us.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.history.now()
    }

    /// Steps the server's clock.
    pub fn step_clock(&mut self, by: i64) {
        self.clock.ahead += by;
        self.set_clock(self.now());
    }

    /// For how long the hosts have been suspended.
    #[must_use]
    pub fn suspended(&self) -> Duration {
        Duration::from_micros(self.suspended)
    }

    /// Notes that the manager of a process is shut down.
    pub fn shut_down(&mut self, process: u32) {
        self.history.shut_down(process, &self.server.core.data);
    }

    /// Suspends the hosts: the server's clock goes on, and theirs do not.
    pub fn suspend(&mut self, lasts: u64) {
        self.suspended += lasts;
        self.step_clock(i64::try_from(lasts).unwrap_or(i64::MAX));
        self.history.suspended(lasts);
    }

    /// Lets the server's clock run by so many parts of a million faster than those of the hosts.
    fn change_rate(&mut self, now: u64, ppm: i64) {
        self.clock = ServerClock { ahead: self.clock.ahead_at(now), since: now, ppm };
    }

    /// Adds what concerns the hosts, so that it comes back from [`Network::work`].
    pub fn add_for_hosts(&mut self, at: u64, event: HostEvent) {
        self.add(at, Event::Host(event));
    }

    /// Puts an event off. It keeps its number, so that those of one connection keep their order.
    fn put_off(&mut self, until: u64, number: u64, event: Event) {
        self.events.insert((until, number), event);
        self.changed.notify_one();
    }

    fn add(&mut self, at: u64, event: Event) {
        self.events.insert((at, self.next_event), event);
        self.next_event += 1;
        self.changed.notify_one();
    }

    /// When the next event happens, or a key lapses.
    fn next_time(&self) -> Option<u64> {
        let event = self.events.first_key_value().map(|((at, _), _)| *at);
        let lapse = self.server.core.data.next_end();
        let lapse = lapse.map(|ends| self.clock.when((ends + 1) * 1000).max(self.stopped_until));
        event.into_iter().chain(lapse).min()
    }

    fn set_clock(&mut self, now: u64) {
        self.server.core.data.now = self.clock.at(now);
    }

    /// The owner of a lock on the server, and when its lease ends, in us since the world began; `None` if it is free.
    #[must_use]
    pub fn lock_on_server(&self, lock: usize) -> Option<(Vec<u8>, u64)> {
        let (owner, ends) = self.server.core.data.lease_of(lock_name(lock).as_bytes(), lock / KEYS)?;
        (ends >= self.clock.at(self.now())).then(|| (owner, self.clock.when(ends)))
    }

    fn handle_due(&mut self, for_hosts: &mut Vec<HostEvent>) {
        let now = self.now();
        self.lapse(now);
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= now
        {
            let ((at, number), event) = entry.remove_entry();
            self.handle(now, at, number, event, for_hosts);
        }
        self.lapse(now);
    }

    fn lapse(&mut self, now: u64) {
        if now >= self.stopped_until {
            self.set_clock(now.max(self.last_command));
            let sent = self.server.lapse();
            self.send_down(sent);
            self.history.server_changed(&self.server.core.data);
        }
    }

    fn partition_of(&self, link: Session) -> u64 {
        let process = self.links.get(&link).map(|link| link.process);
        process.and_then(|process| self.partitioned.get(&process)).copied().unwrap_or(0)
    }

    /// How long bytes of this process are under way now.
    fn delay(&mut self, process: u32) -> u64 {
        let now = self.now();
        let more = self.slow.get(&process).filter(|(until, _)| *until > now).map_or(0, |(_, more)| *more);
        self.chance.below(self.latency + 1) + self.chance.below(more + 1)
    }

    fn send_down(&mut self, sent: Vec<(Session, Vec<u8>)>) {
        for (session, bytes) in sent {
            let Some(process) = self.links.get(&session).map(|link| link.process) else { continue };
            let at = self.now() + self.delay(process);
            let Some(link) = self.links.get_mut(&session) else { continue };
            link.last_down = at.max(link.last_down);
            let at = link.last_down;
            self.add(at, Event::Down { link: session, bytes });
        }
    }
}

impl Link {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

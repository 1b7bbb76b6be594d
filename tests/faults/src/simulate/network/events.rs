//! What happens on the network and at the server, event by event.

use super::{Ended, HostEvent, Net};
use crate::simulate::server::commands::{HandOver, Session};

/// The time that the server takes for a command at the least, so that no two commands have one time.
const COMMAND_TAKES: u64 = 5;

/// How long a waiter has been silent at the least that is not handed a key any more, in us: 3.6 s by a clock
/// that may run more slowly.
const SILENT: u64 = 3_700_000;

pub(super) enum Event {
    /// Bytes for the server.
    Up {
        link: Session,
        bytes: Vec<u8>,
    },
    /// Bytes for the client.
    Down {
        link: Session,
        bytes: Vec<u8>,
    },
    /// The client has closed the connection.
    Closed {
        link: Session,
    },
    /// The server hears that a connection is gone.
    Forgotten {
        link: Session,
    },
    /// The client reads the end.
    Ended {
        link: Session,
        how: Ended,
    },
    /// The fault with this number begins.
    Begin(usize),
    /// A state of the server ends.
    MemoryIsFree,
    IsPrimaryAgain,
    Host(HostEvent),
}

impl Net {
    /// Handles the event with this number, whose time was `at`.
    ///
    /// It is `at` that tells whether bytes are held up. By `now`, which is up to 1 ms later, they could pass
    /// those that were held up before them.
    pub(super) fn handle(
        &mut self,
        now: u64,
        at: u64,
        number: u64,
        event: Event,
        for_hosts: &mut Vec<HostEvent>,
    ) {
        match event {
            Event::Up { link, bytes } => {
                let stalled = self.links.get(&link).map_or(0, |link| link.stalled_up);
                let until = stalled.max(self.stopped_until).max(self.partition_of(link));
                if until > at {
                    return self.put_off(until, number, Event::Up { link, bytes });
                }
                self.server.arrive(link, &bytes);
                self.serve(now, link);
            }
            Event::Down { link, bytes } => {
                let stalled = self.links.get(&link).map_or(0, |link| link.stalled_down);
                let until = stalled.max(self.partition_of(link));
                if until > at {
                    return self.put_off(until, number, Event::Down { link, bytes });
                }
                let Some(link) = self.links.get_mut(&link) else { return };
                if link.ended.is_none() {
                    link.readable.extend(bytes);
                    link.wake();
                }
            }
            Event::Ended { link, how } => {
                let until =
                    self.partition_of(link).max(self.links.get(&link).map_or(0, |link| link.stalled_down));
                if until > at {
                    return self.put_off(until, number, Event::Ended { link, how });
                }
                if let Some(link) = self.links.get_mut(&link) {
                    link.ended.get_or_insert(how);
                    link.wake();
                }
            }
            Event::Closed { link } => {
                // What was sent before is delivered first, as TCP does.
                let stalled = self.links.get(&link).map_or(0, |link| link.stalled_up);
                let until = stalled.max(self.partition_of(link)).max(self.stopped_until);
                if until > at {
                    return self.put_off(until, number, Event::Closed { link });
                }
                self.server.disconnected(link);
                self.links.remove(&link);
            }
            Event::Forgotten { link } => self.server.disconnected(link),
            Event::Begin(number) => {
                let fault = self.history.plan.faults[number].1.clone();
                self.history.note(format_args!("fault {fault:?}"));
                self.begin(now, number, &fault, for_hosts);
            }
            Event::MemoryIsFree => self.server.core.out_of_memory = false,
            Event::IsPrimaryAgain => self.server.core.read_only = false,
            Event::Host(event) => for_hosts.push(event),
        }
    }

    /// Handles the commands of a connection that have arrived.
    fn serve(&mut self, now: u64, link: Session) {
        loop {
            self.last_command = now.max(self.last_command + COMMAND_TAKES);
            self.set_clock(self.last_command);
            let before = self.history.queues(&self.server.core.data);
            let Some(handled) = self.server.handle_next(link) else { return };
            self.history.handled(link, &handled);
            self.history.first_is_served(&before, &self.server.core.data);
            self.history.check_renewal(&handled.words);
            self.history.check_new_readers(&handled.words, &self.server.core.data);
            if let Some(link) = self.links.get_mut(&link) {
                link.heard_at = now;
            }
            self.judge_hand_overs(now);
            self.history.server_changed(&self.server.core.data);
            self.send_down(handled.sent);
        }
    }

    /// No key is handed to a waiter that does not hear of it, or has been silent for long.
    fn judge_hand_overs(&mut self, now: u64) {
        for HandOver { channel, message, told } in std::mem::take(&mut self.server.core.handed_over) {
            // A wake-up grants nothing, so it is harmless if the waiter is gone.
            if message.starts_with(b"wake ") {
                continue;
            }
            if told.is_empty() {
                let channel = String::from_utf8_lossy(&channel).replace('\u{1f}', "|");
                self.history.violated(format!("a hand-over was told to {channel}, where nobody hears"));
            }
            let heard_at = told.iter().filter_map(|link| Some(self.links.get(link)?.heard_at)).max();
            let silent = heard_at.map_or(0, |heard_at| now - heard_at);
            if silent > SILENT && !self.history.has_stepped_back() {
                let (silent, message) = (silent / 1000, String::from_utf8_lossy(&message));
                self.history.violated(format!(
                    "a key was handed to a waiter that was silent for {silent} ms: {message}"
                ));
            }
        }
    }
}

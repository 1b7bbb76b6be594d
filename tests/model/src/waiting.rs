//! Waiting for a lock on one server: a hand-over is the late answer to a question.
//!
//! A waiter asks for the lock. If the lock is held, the server keeps the question in its queue. A release gives
//! the lock to the first waiter there, with a message that has no date. The lease counts from the sending of
//! the waiter's latest answered question, or of the answered release that named it. A message over another
//! connection than that of the latest question only makes the waiter ask.
//!
//! Each wait has an owner token of its own, which it keeps over a new connection and while it polls. A grant is
//! renewed before its use if a waiter that was in the queue has polled for it, or if a question was lost. A grant
//! with a fencing token is not used if that renewal is confirmed a ttl or more after the grant's date.
//!
//! # What is claimed
//! The sound variants have every rule of the protocol, as the library does. Each unsound variant drops a rule.
//!
//! In every state:
//! - **exclusive**: while a caller believes in its lease, the server has the lock for it. So no two do.
//! - **fenced**: no other owner has got a later fencing token than a caller which believes in its lease.
//! - **kept**: a release with `at_least` keeps the lock from others for that time.
//!
//! From every state on, if nothing goes wrong any more:
//! - **free**: a lock whose owner has gone is free at once, unless the owner's process hangs.
//! - **served**: every waiter gets the lock within a few leases. Another library may starve, because it is not in the queue.
//! - **bounded**: the queue does not fill with what owners leave behind.
//!
//! # The steps, and why they cover everything that can happen
//! - A tick is half of the ttl. Commands, answers and messages take any time, except as is said below.
//! - Each process has two connections. The first carries `SET NX` and questions in their order, and answers and
//!   messages in the server's. A message is read at once and an answer when its task runs, so an answer may be
//!   overtaken, and a message may not.
//! - When the first connection breaks, its questions fail, and the server reads what was under way at any time,
//!   or only the beginning. Its messages and the answers to its releases are read at any time, or never.
//! - A waiter has one question under way at a time, beside a release that names it. It may use a hand-over
//!   before that question is answered, which is earlier than the library does.
//! - Releases go over the second, in no order with the first. So a release may be read long before a question
//!   that was sent earlier. Those that the library sends over the first connection come at some of the same
//!   moments. Only a release that names the next waiter has its place among the questions.
//! - A release in doubt is repeated for as long as a question of its owner may come, or has left an entry.
//!   The library repeats it for a minute.
//! - The server may not have noticed that a waiter does not hear any more. Whoever has not asked for two ticks
//!   may be passed over, or not.
//! - A process that stops for a while is one whose messages take long.
//!
//! # What the model leaves out
//! - More than three callers, two calls of each, two polls, and one fault of each other kind.
//! - Faults of other processes than the first. Their questions are answered at once and their messages are read
//!   at once, except in the variants that are named "both slow".
//! - Callers that ask while two commands of their process are under way.
//! - Lost data, a broken lock, and clocks that run at different rates.
//! - Threads: a message is checked and dated in one step. A release goes out in its waiter's runtime.
//! - The releases of a process that polls, which do not read the queue, and leave their owners' entries in it.
//! - Memory that is full, permits, `fair = false`, replicas, clusters, and another library's own queue.
//! - The order of arrival, apart from an owner's own questions. Only waiting times depend on it.
//! - Chance: where callers poll, the next to get the lock is one that has waited.

mod callers;
mod calm;
mod few;
mod server;
mod state;
mod variants;

use std::{cell::RefCell, fmt};

use crate::Model;
use few::Few;
use variants::{Faults, NONE, Rule, Scene};
pub(crate) use variants::{LARGE, SMALL, UNSOUND, Variant};

const CALLERS: usize = 3;
const TTL: u8 = 2;
/// For how many ticks callers poll after the latest reason.
const POLLED_FOR: u8 = 2;
/// For how many ticks a release with `at_least` keeps the lock.
const KEPT_FOR: u8 = 1;
/// The numbers of a caller's owner tokens: 0 for the present one, and the others for those that have gone.
const TOKENS: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Owner {
    caller: u8,
    token: u8,
}

impl Owner {
    fn present(caller: u8) -> Self {
        Self { caller, token: 0 }
    }

    /// The owner that nobody has, to which a release sets the lock that it keeps.
    fn keeper(caller: u8) -> Self {
        Self { caller, token: TOKENS }
    }

    fn is_gone(self) -> bool {
        self.token != 0
    }

    fn at(self) -> usize {
        self.caller.into()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
struct Question {
    owner: Owner,
    /// How many ticks ago it was sent.
    age: u8,
    /// How many questions its owner has sent since.
    back: u8,
}

/// A question in the server's queue. One owner may have several.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
struct Entry {
    owner: Owner,
    age: u8,
    back: u8,
    /// Whether its connection is whole.
    hears: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum Command {
    /// `SET NX`, and `GET` if the lock is held.
    Take {
        owner: Owner,
        age: u8,
        by: By,
    },
    /// Renews a grant before its use. The lease is to count from `age`.
    Confirm {
        owner: Owner,
        age: u8,
    },
    Ask(Question),
    /// Ends a lease or a wait. It may keep the lock for a while, or name the next waiter of its process.
    End {
        owner: Owner,
        keeps: bool,
        next: Option<Question>,
    },
}

/// An answer or a message.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
struct Told {
    owner: Owner,
    by: By,
    says: Says,
    /// The date of the command that it answers. A message has none.
    age: u8,
}

/// What an owner is told by: a message, or the answer to a command.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum By {
    Message,
    Question,
    /// The `SET NX` of a waiter that was in the queue.
    Fallback,
    Confirmation,
    /// A release that has named it.
    Release,
    Renewal,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum Says {
    /// `is_outdated` says that another owner has got a fencing token since.
    Granted {
        is_outdated: bool,
    },
    Queued,
    Refused,
}
const GRANTED: Says = Says::Granted { is_outdated: false };

impl Told {
    /// Whether its owner waits for it before it asks again.
    fn is_awaited(self) -> bool {
        matches!(self.by, By::Question | By::Fallback | By::Confirmation)
    }

    /// Whether it may still be read, and matter, when its connection has broken.
    fn outlasts_break(self) -> bool {
        !self.is_awaited() && !self.owner.is_gone()
    }

    /// Clears what does not matter.
    fn normalised(self) -> Self {
        let Self { owner, by, says, .. } = self;
        if owner.is_gone() && by != By::Renewal {
            let says = if matches!(says, Says::Granted { .. }) { GRANTED } else { Says::Refused };
            Self { owner, by: By::Question, says, age: 0 }
        } else if by == By::Message || says == Says::Refused {
            Self { age: 0, ..self }
        } else {
            self
        }
    }
}

/// The channel of a process's first connection, or of the one that broke.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Channel {
    Present,
    Replaced,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Lock {
    owner: Owner,
    /// Its ttl, in ticks.
    left: u8,
    /// Whether its value says that somebody waits.
    is_marked: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Phase {
    Idle,
    /// Waits until a release of its process names it.
    Stands,
    Waits,
    /// Believes in its lease for so many ticks.
    Holds(u8),
}
use Phase::{Holds, Idle, Stands, Waits};

/// Whether the release of an owner that has gone is still to be sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
enum Owed {
    Nothing,
    UntilAnswered,
    /// Also after an answer, as a question of the owner may come later.
    InDoubt,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Caller {
    phase: Phase,
    /// How many more times it comes.
    calls: u8,
    /// Whether it waits for an answer.
    has_question: bool,
    /// Whether a question of the present owner was lost, or granted too late.
    is_in_doubt: bool,
    /// The channel of its latest question, if its process knows it as a waiter.
    channel: Option<Channel>,
    /// How many ticks ago its latest answered question was sent: `TTL` if there is none that could date a lease.
    asked: u8,
    /// How many ticks ago the fenced grant that it renews was asked for.
    granted: u8,
    /// Whether another owner has got a fencing token after its own, if it has one.
    is_outdated: Option<bool>,
    /// The releases of its owners that have gone.
    owed: [Owed; TOKENS as usize],
}

impl Caller {
    const NEW: Self = Self {
        phase: Idle,
        calls: 0,
        has_question: false,
        is_in_doubt: false,
        channel: None,
        asked: TTL,
        granted: TTL,
        is_outdated: None,
        owed: [Owed::Nothing; TOKENS as usize],
    };
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Process {
    /// Commands under way over its first connection.
    sent: Few<Command, 6>,
    /// Commands under way over the connection that broke.
    late: Few<Command, 6>,
    /// What is on its way back over each of the two.
    told: Few<Told, 6>,
    told_late: Few<Told, 6>,
    hangs: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct State {
    lock: Option<Lock>,
    /// For how many ticks the poll marker lasts.
    polled_for: u8,
    queue: Few<Entry, 6>,
    callers: [Caller; CALLERS],
    processes: [Process; CALLERS],
    /// A renewal under way, and how many ticks ago it was sent.
    renewal: Option<(Owner, u8)>,
    /// For how many more ticks the lock is to be kept from others.
    kept: u8,
    faults: Faults,
    /// Whether the queue or the numbers of owners that have gone are used up.
    is_overfull: bool,
}

impl fmt::Debug for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{}{}", ["a", "b", "c"][self.at()], self.token)
    }
}

impl fmt::Debug for State {
    /// One line for the server, and one for each caller.
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{:?} {:?} {:?} {:?}", self.lock, self.polled_for, self.queue, self.renewal)?;
        for (caller, Process { sent, late, told, told_late, .. }) in self.callers.iter().zip(&self.processes)
        {
            let Caller { phase, channel, asked, owed, .. } = caller;
            write!(formatter, "\n    {phase:?} {channel:?} asked {asked} sent {sent:?} late {late:?} ")?;
            write!(formatter, "told {told:?} late {told_late:?} {owed:?}")?;
        }
        Ok(())
    }
}

pub(crate) struct Waiting {
    variant: Variant,
    known: RefCell<calm::Known>,
}

impl Waiting {
    pub(crate) fn new(variant: Variant) -> Self {
        Self { variant, known: RefCell::default() }
    }
}

impl Model for Waiting {
    type State = State;

    fn start(&self) -> State {
        let Variant { callers, calls, faults, .. } = self.variant;
        let caller = Caller { calls, ..Caller::NEW };
        let process = Process {
            sent: Few::EMPTY,
            late: Few::EMPTY,
            told: Few::EMPTY,
            told_late: Few::EMPTY,
            hangs: false,
        };
        let mut state = State {
            lock: None,
            polled_for: 0,
            queue: Few::EMPTY,
            callers: [caller; CALLERS],
            processes: [process; CALLERS],
            renewal: None,
            kept: 0,
            faults,
            is_overfull: false,
        };
        state.callers[callers.into()..].iter_mut().for_each(|caller| caller.calls = 0);
        state
    }

    fn follow(&self, from: &State, next: &mut Vec<State>) {
        let variant = &self.variant;
        for process in variant.slow..CALLERS {
            variant.first_connection_steps(from, process, next);
            if !next.is_empty() {
                return next.iter_mut().for_each(State::normalise);
            }
        }
        let mut state = *from;
        variant.tick(&mut state);
        next.push(state);
        for process in 0..variant.slow {
            variant.first_connection_steps(from, process, next);
        }
        variant.fault_steps(from, next);
        variant.renewal_steps(from, next);
        for caller in 0..variant.callers {
            if !from.processes[variant.process(caller)].hangs {
                variant.release_steps(from, caller, next);
                variant.caller_steps(from, caller, next);
            }
        }
        next.iter_mut().for_each(State::normalise);
    }

    fn refuted(&self, state: &State) -> Option<&'static str> {
        for (at, caller) in (0..).zip(&state.callers) {
            let Holds(left) = caller.phase else { continue };
            if state.lock.is_none_or(|lock| lock.owner != Owner::present(at) || lock.left < left) {
                return Some("exclusive");
            }
            if caller.is_outdated == Some(true) {
                return Some("fenced");
            }
        }
        if state.kept > 0 && state.lock.is_none_or(|lock| lock.owner.caller != 0 || !lock.owner.is_gone()) {
            return Some("kept");
        }
        if state.is_overfull {
            return Some("bounded");
        }
        self.variant.refuted_later(state, &mut self.known.borrow_mut())
    }

    fn is_full(&self, state: &State) -> bool {
        state.faults == NONE && state.callers.iter().any(|caller| matches!(caller.phase, Holds(_)))
    }
}

//! What becomes of a state if nothing goes wrong any more.

use std::{collections::HashMap, hash::BuildHasher};

use foldhash::quality::FixedState;

use super::few::Few;
use super::server::Link;
use super::{
    Channel, Command, Holds, Idle, KEPT_FOR, NONE, Owed, Owner, Rule, Scene, Stands, State, TOKENS, Variant,
    Waits,
};

/// For how many ticks the callers of a state wait.
pub(super) type Known = HashMap<u64, usize, FixedState>;

const LINK: Link = Link { hears: true, knows: true };

impl Variant {
    /// For how many ticks a caller may wait. A lease lasts for one, and that of a process that hangs for two.
    /// Beside another library, waiters change between polling and the queue.
    fn patience(&self) -> usize {
        if self.scene == Scene::OtherLibrary { 5 } else { 3 }
    }

    /// Returns a claim that does not hold from this state on. All callers come again at once.
    pub(super) fn refuted_later(&self, from: &State, known: &mut Known) -> Option<&'static str> {
        let (mut state, mut way) = (*from, vec![]);
        // Many states differ in nothing else.
        state.faults = NONE;
        state.callers.iter_mut().for_each(|caller| caller.calls = 0);
        let mut waiting = [false; super::CALLERS];
        for ((at, is_waiting), caller) in (0..).zip(&mut waiting).zip(&from.callers) {
            *is_waiting = matches!(caller.phase, Waits | Stands) && !self.is_foreign(at);
        }
        let mut ticks = loop {
            self.settle(&mut state);
            if state.is_overfull {
                return Some("bounded");
            }
            if self.is_abandoned(&state) {
                return Some("free");
            }
            for (is_waiting, caller) in waiting.iter_mut().zip(&state.callers) {
                *is_waiting &= matches!(caller.phase, Waits | Stands);
            }
            if waiting == [false; super::CALLERS] {
                break 0;
            }
            let hash = FixedState::default().hash_one((state, waiting));
            if let Some(ticks) = known.get(&hash) {
                break *ticks;
            }
            if way.len() == self.patience() {
                return Some("served");
            }
            way.push(hash);
            self.pass(&mut state, waiting);
        };
        for hash in way.into_iter().rev() {
            ticks += 1;
            known.insert(hash, ticks);
        }
        (ticks > self.patience()).then_some("served")
    }

    /// Whether the lock belongs to an owner that has gone, and only its ttl will end that.
    fn is_abandoned(&self, state: &State) -> bool {
        state.lock.is_some_and(|lock| {
            let Owner { caller, token } = lock.owner;
            let is_kept = token == TOKENS || self.scene == Scene::Keeps && lock.left <= KEPT_FOR;
            let has_gone = token != 0 || state.callers[lock.owner.at()].phase == Idle;
            has_gone && !is_kept && !state.processes[self.process(caller)].hangs
        })
    }

    /// A tick passes: leases end, and all callers ask.
    fn pass(&self, state: &mut State, waiting: [bool; super::CALLERS]) {
        for caller in 0..self.callers {
            if matches!(state.callers[usize::from(caller)].phase, Holds(_)) {
                self.leave(state, caller, false, None);
            }
        }
        self.tick(state);
        self.settle(state);
        // Those that poll ask at random times: let the first be one that has waited. The queue needs no luck.
        let is_polled = state.polled_for > 0;
        for goes_first in [true, false] {
            for caller in 0..self.callers {
                if waiting[usize::from(caller)] == (goes_first == is_polled) {
                    self.come(state, caller);
                    self.settle(state);
                }
            }
        }
    }

    fn come(&self, state: &mut State, caller: u8) {
        let may_ask = match state.callers[usize::from(caller)].phase {
            Idle | Stands => true,
            Waits => self.has(Rule::AsksAgain),
            Holds(_) => false,
        };
        if may_ask && !state.processes[self.process(caller)].hangs {
            if self.is_foreign(caller) {
                self.take_first(state, caller);
            } else {
                self.question(state, caller);
            }
        }
    }

    /// Everything that is under way arrives, except what a broken connection tells.
    fn settle(&self, state: &mut State) {
        let mut out = vec![];
        while self.settle_one(state, &mut out) && !state.is_overfull {
            // The server knows all now, so there is one way to go on, or the first uses a late grant.
            *state = out[0];
            out.clear();
        }
    }

    fn settle_one(&self, state: &mut State, out: &mut Vec<State>) -> bool {
        for process in 0..state.processes.len() {
            let on = &mut state.processes[process];
            on.told_late = Few::EMPTY;
            if let Some(command) = on.late.first() {
                on.late.remove(0);
                self.serve(*state, command, Link { hears: false, ..LINK }, out);
                return true;
            }
            if let Some(command) = on.sent.first() {
                on.sent.remove(0);
                self.serve(*state, command, LINK, out);
                return true;
            }
            if let Some(told) = on.told.first() {
                on.told.remove(0);
                self.hear(*state, told, Channel::Present, out);
                return true;
            }
        }
        if let Some((owner, age)) = state.renewal {
            self.renew(state, owner, age);
            out.push(*state);
            return true;
        }
        for caller in (0..self.callers).filter(|caller| !state.processes[self.process(*caller)].hangs) {
            for token in 1..TOKENS {
                let owner = Owner { caller, token };
                if state.owed(owner) != Owed::Nothing {
                    let keeps = self.keeps(state, owner);
                    self.serve(*state, Command::End { owner, keeps, next: None }, LINK, out);
                    return true;
                }
            }
        }
        false
    }
}

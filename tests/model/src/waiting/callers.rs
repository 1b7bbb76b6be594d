//! What processes and their callers do.

use std::mem::replace;

use super::few::Few;
use super::server::Link;
use super::{
    By, Caller, Channel, Command, Holds, Idle, KEPT_FOR, Lock, Owed, Owner, Process, Question, Rule, Says,
    Scene, Stands, State, TOKENS, TTL, Told, Variant, Waits,
};

impl Variant {
    // ---- What is under way arrives.

    pub(super) fn first_connection_steps(&self, from: &State, process: usize, out: &mut Vec<State>) {
        let Process { sent, late, told, told_late, .. } = from.processes[process];
        if let Some(command) = sent.first() {
            let mut state = *from;
            state.processes[process].sent.remove(0);
            self.serve(state, command, Link { hears: true, knows: false }, out);
            if from.faults.resends > 0 && sent.len() > 1 {
                state.faults.resends -= 1;
                state.processes[process].sent.push(command);
                out.push(state);
            }
        }
        if let Some(command) = late.first() {
            let mut state = *from;
            state.processes[process].late.remove(0);
            self.serve(state, command, Link { hears: false, knows: false }, out);
            state.processes[process].late = Few::EMPTY;
            out.push(state);
        }
        for (channel, told) in [(Channel::Present, told), (Channel::Replaced, told_late)] {
            for (at, told) in told.iter().enumerate() {
                let mut state = *from;
                let on = &mut state.processes[process];
                if channel == Channel::Present { &mut on.told } else { &mut on.told_late }.remove(at);
                self.hear(state, told, channel, out);
                if told.by == By::Message && self.has(Rule::NothingOvertakesMessage) {
                    break;
                }
            }
        }
    }

    /// The library's thread sends releases that were not answered. One may be read at any time.
    pub(super) fn release_steps(&self, from: &State, caller: u8, out: &mut Vec<State>) {
        for token in 1..TOKENS {
            let owner = Owner { caller, token };
            if from.owed(owner) == Owed::Nothing {
                continue;
            }
            let link = Link { hears: true, knows: false };
            let keeps = self.keeps(from, owner);
            self.serve(*from, Command::End { owner, keeps, next: None }, link, out);
            if self.scene == Scene::Keeps && caller == 0 && !keeps {
                // It was sent when the lock was still to be kept.
                self.serve(*from, Command::End { owner, keeps: true, next: None }, link, out);
            }
            let may_have_failed = self.process(caller) == 0 && from.faults.breaks < self.faults.breaks;
            let is_last = from.owed(owner) == Owed::UntilAnswered && !from.is_locked_by(owner);
            if may_have_failed && is_last && !self.has(Rule::RepeatNamesEntries) {
                let mut state = *from;
                state.note_answer(owner);
                out.push(state);
            }
        }
    }

    /// Whether a release that is sent now keeps the lock.
    pub(super) fn keeps(&self, state: &State, owner: Owner) -> bool {
        self.scene == Scene::Keeps && owner.caller == 0 && state.kept > 0 && self.has(Rule::RepeatKeeps)
    }

    pub(super) fn renewal_steps(&self, from: &State, out: &mut Vec<State>) {
        let mut state = *from;
        if let Some((owner, age)) = from.renewal {
            self.renew(&mut state, owner, age);
            out.push(state);
        } else if from.faults.renewals > 0 && matches!(from.callers[0].phase, Holds(_)) {
            state.faults.renewals -= 1;
            state.renewal = Some((Owner::present(0), 0));
            out.push(state);
        }
    }

    pub(super) fn hear(&self, mut state: State, told: Told, over: Channel, out: &mut Vec<State>) {
        let Told { owner, by, says, age } = told;
        let caller = &mut state.callers[owner.at()];
        caller.has_question &= owner.is_gone() || !told.is_awaited();
        match (by, says, caller.phase) {
            (By::Renewal, _, Holds(left)) if !owner.is_gone() => caller.phase = Holds(left.max(TTL - age)),
            (By::Renewal, ..) => {}
            _ if owner.is_gone() => self.release_nobody(&mut state, told),
            (By::Message, ..) if caller.channel.is_none() => self.release_nobody(&mut state, told),
            (_, Says::Queued, Waits) => caller.asked = age,
            (_, Says::Granted { is_outdated }, Waits) => {
                let is_believed = told.is_awaited() || caller.channel == Some(over);
                if is_believed || !self.has(Rule::ChecksChannel) {
                    return self.take_grant(state, told, is_outdated, out);
                }
            }
            _ => {}
        }
        out.push(state);
    }

    /// A waiter uses a grant, renews it first, or finds it too old and is going to ask.
    fn take_grant(&self, mut state: State, told: Told, mut is_outdated: bool, out: &mut Vec<State>) {
        let Told { owner, by, .. } = told;
        let caller = &mut state.callers[owner.at()];
        let is_fenced = self.scene == Scene::Tokens;
        let is_stale = is_fenced && caller.granted == TTL && self.has(Rule::FencedRenewalIsTimely);
        let age = match by {
            _ if !self.has(Rule::DatedFromQuestion) => 0,
            By::Message => caller.asked,
            By::Confirmation if is_stale => TTL,
            _ => told.age,
        };
        // A renewal's answer has no fencing token.
        if is_fenced && (by == By::Confirmation || !self.has(Rule::LatestFencingToken)) {
            is_outdated = *caller.is_outdated.get_or_insert(is_outdated);
        }
        let fence = is_fenced.then_some(is_outdated);
        let renews_from = match by {
            By::Question | By::Fallback if caller.is_in_doubt && self.has(Rule::RenewsInDoubt) => Some(0),
            By::Fallback if self.has(Rule::RenewsAfterFallback) => Some(age),
            _ => None,
        };
        if let Some(age) = renews_from {
            (caller.is_outdated, caller.granted) = (fence, if is_fenced { told.age } else { TTL });
            self.send(&mut state, owner.caller, Command::Confirm { owner, age });
            return out.push(state);
        }
        let (mut holds, may_ask) = (*caller, age > 0 || caller.has_question);
        caller.is_in_doubt |= told.is_awaited();
        if age < TTL {
            (holds.phase, holds.asked, holds.is_outdated) = (Holds(TTL - age), TTL, fence);
            let mut state = state;
            state.callers[owner.at()] = holds;
            out.push(state);
        }
        if may_ask {
            out.push(state);
        }
    }

    /// An answer or a message has come to an owner that nobody waits or holds with.
    pub(super) fn release_nobody(&self, state: &mut State, told: Told) {
        let rule = match told.says {
            Says::Granted { .. } => Rule::ReleasesGrantToNobody,
            Says::Queued | Says::Refused => Rule::ReleasesWaitOfNobody,
        };
        if self.has(rule) {
            self.release(state, told.owner, false, None);
        }
    }

    // ---- Faults.

    pub(super) fn fault_steps(&self, from: &State, out: &mut Vec<State>) {
        if from.processes[0].hangs {
            return;
        }
        if from.faults.breaks > 0 {
            let mut state = *from;
            state.faults.breaks -= 1;
            self.disconnect(&mut state);
            out.push(state);
        }
        if from.faults.hangs > 0 {
            let mut state = *from;
            state.faults.hangs -= 1;
            state.processes[0].hangs = true;
            (state.processes[0].told, state.processes[0].told_late) = (Few::EMPTY, Few::EMPTY);
            for caller in (0..self.callers).filter(|caller| self.process(*caller) == 0) {
                state.callers[usize::from(caller)].phase = Idle;
            }
            out.push(state);
        }
    }

    /// The first connection of the first process breaks, and is replaced.
    fn disconnect(&self, state: &mut State) {
        for entry in state.queue.iter_mut().filter(|entry| self.process(entry.owner.caller) == 0) {
            entry.hears = false;
        }
        for caller in (0..self.callers).filter(|caller| self.process(*caller) == 0) {
            let caller = &mut state.callers[usize::from(caller)];
            caller.is_in_doubt |= replace(&mut caller.has_question, false);
            caller.channel = caller.channel.and(Some(Channel::Replaced));
        }
        let Process { sent, late, told, told_late, .. } = &mut state.processes[0];
        for command in replace(sent, Few::EMPTY).iter() {
            // A release that names nobody is sent again, which covers a late one.
            if !matches!(command, Command::End { next: None, .. }) {
                late.push(command);
            }
        }
        *told_late = replace(told, Few::EMPTY);
        told_late.retain(Told::outlasts_break);
    }

    // ---- What callers do.

    pub(super) fn caller_steps(&self, from: &State, caller: u8, out: &mut Vec<State>) {
        // There is no end of states without a bound.
        if from.processes[self.process(caller)].sent.len() >= 2 {
            return;
        }
        let (at, is_foreign) = (usize::from(caller), self.is_foreign(caller));
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut state = *from;
            change(&mut state);
            out.push(state);
        };
        let may_poll = from.faults.polls > 0 && self.process(caller) == 0;
        match from.callers[at].phase {
            Idle if from.callers[at].calls > 0 => {
                let mut come = |change: &dyn Fn(&mut State)| {
                    step(&|state| {
                        state.callers[at].calls -= 1;
                        change(state);
                    });
                };
                if is_foreign || self.scene == Scene::Take {
                    come(&|state| self.take_first(state, caller));
                }
                if !is_foreign {
                    come(&|state| self.question(state, caller));
                }
                if may_poll {
                    come(&|state| self.poll(state, caller));
                }
                if self.scene == Scene::OneProcess && caller < 2 {
                    come(&|state| state.callers[at].phase = Stands);
                }
            }
            Idle => {}
            Stands => {
                step(&|state| self.question(state, caller));
                step(&|state| state.callers[at].phase = Idle);
            }
            Waits => {
                let may_ask = !from.callers[at].has_question && self.has(Rule::AsksAgain);
                if may_ask && may_poll {
                    step(&|state| self.poll(state, caller));
                }
                if may_ask {
                    step(&|state| {
                        if is_foreign { self.take_first(state, caller) } else { self.question(state, caller) }
                    });
                }
                step(&|state| self.leave(state, caller, false, None));
            }
            Holds(_) => {
                let keeps = self.scene == Scene::Keeps && caller == 0;
                step(&|state| {
                    self.leave(state, caller, keeps, None);
                    state.kept = if keeps { KEPT_FOR } else { state.kept };
                });
                if self.scene == Scene::OneProcess && caller < 2 {
                    let next = Owner::present(1 - caller);
                    let phase = from.callers[next.at()].phase;
                    if phase == Stands || phase == Waits && !self.has(Rule::NamesOnlyWhoHasNotAsked) {
                        step(&|state| {
                            let question = self.new_question(state, next);
                            self.leave(state, caller, false, Some(question));
                        });
                    }
                }
            }
        }
    }

    /// A waiter sends a command, and waits for the answer.
    fn send(&self, state: &mut State, caller: u8, command: Command) {
        let waiter = &mut state.callers[usize::from(caller)];
        (waiter.phase, waiter.has_question) = (Waits, true);
        state.processes[self.process(caller)].sent.push(command);
    }

    pub(super) fn take_first(&self, state: &mut State, caller: u8) {
        self.send(state, caller, Command::Take { owner: Owner::present(caller), age: 0, by: By::Question });
    }

    /// A waiter goes on without the queue, where its entries stay.
    fn poll(&self, state: &mut State, caller: u8) {
        state.faults.polls -= 1;
        let channel = &mut state.callers[usize::from(caller)].channel;
        let by = if channel.is_some() { By::Fallback } else { By::Question };
        *channel = channel.filter(|_| self.has(Rule::KnownAfterFallback));
        self.send(state, caller, Command::Take { owner: Owner::present(caller), age: 0, by });
    }

    pub(super) fn question(&self, state: &mut State, caller: u8) {
        let waiter = &mut state.callers[usize::from(caller)];
        if waiter.channel != Some(Channel::Present) {
            waiter.asked = TTL;
        }
        let question = self.new_question(state, Owner::present(caller));
        self.send(state, caller, Command::Ask(question));
    }

    /// A question that a waiter sends, or a release for it.
    fn new_question(&self, state: &mut State, owner: Owner) -> Question {
        state.each_question(|question| {
            if question.owner == owner {
                question.back = 3.min(question.back + 1);
            }
        });
        let waiter = &mut state.callers[owner.at()];
        (waiter.phase, waiter.channel) = (Waits, Some(Channel::Present));
        if !self.has(Rule::DatedFromAnswered) {
            waiter.asked = 0;
        }
        Question { owner, age: 0, back: 0 }
    }

    /// A caller ends its wait or its lease.
    pub(super) fn leave(&self, state: &mut State, caller: u8, keeps: bool, next: Option<Question>) {
        let Caller { phase, is_in_doubt, .. } = state.callers[usize::from(caller)];
        state.callers[usize::from(caller)].phase = Idle;
        let mut owner = Owner::present(caller);
        if self.has(Rule::FreshTokenForEachWait) {
            let Some(gone) = state.retire(owner) else { return state.is_overfull = true };
            owner = gone;
        }
        if matches!(phase, Holds(_)) || self.has(Rule::ReleasesWhoGivesUp) {
            self.release(state, owner, keeps, next);
            if is_in_doubt && owner.is_gone() && self.has(Rule::ReleasesInDoubt) {
                *state.owed_mut(owner) = Owed::InDoubt;
            }
        }
    }

    fn release(&self, state: &mut State, owner: Owner, keeps: bool, next: Option<Question>) {
        if owner.is_gone() {
            let is_noticed = self.has(Rule::NamedIsInDoubt) || !state.is_named(owner);
            let is_in_doubt = state.is_asking(owner) && is_noticed && self.has(Rule::ReleasesInDoubt);
            let owed = state.owed_mut(owner);
            if is_in_doubt {
                *owed = Owed::InDoubt;
            } else if self.has(Rule::ReleasesUntilAnswered) {
                *owed = Owed::UntilAnswered.max(*owed);
            }
        }
        // The others are sent by the library's thread.
        if next.is_some() || !owner.is_gone() || !self.has(Rule::ReleasesUntilAnswered) {
            state.processes[self.process(owner.caller)].sent.push(Command::End { owner, keeps, next });
        }
    }

    pub(super) fn tick(&self, state: &mut State) {
        state.each_date(|owner, age| {
            if !owner.is_gone() {
                *age = TTL.min(*age + 1);
            }
        });
        state.lock = state.lock.map(|lock| Lock { left: lock.left - 1, ..lock }).filter(|lock| lock.left > 0);
        state.polled_for = state.polled_for.saturating_sub(1);
        state.kept = state.kept.saturating_sub(1);
        for caller in 0..self.callers {
            let Caller { phase, asked, granted, .. } = &mut state.callers[usize::from(caller)];
            (*asked, *granted) = (TTL.min(*asked + 1), TTL.min(*granted + 1));
            if let Holds(left) = phase {
                *left -= 1;
                if *left == 0 {
                    self.leave(state, caller, false, None);
                }
            }
        }
    }
}

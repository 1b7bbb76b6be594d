//! What the server does with a command.

use super::{
    By, Command, Entry, GRANTED, KEPT_FOR, Lock, Owner, POLLED_FOR, Question, Rule, Says, Scene, State, TTL,
    Told, Variant,
};

/// What the server knows of connections, and they of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    /// Whether the connection of this command is whole, and with it the channel that it names.
    pub(super) hears: bool,
    /// Whether the server has noticed which connections are broken, and who is silent.
    pub(super) knows: bool,
}

impl Variant {
    pub(super) fn serve(&self, mut state: State, command: Command, link: Link, out: &mut Vec<State>) {
        match command {
            Command::Take { owner, age, by } => {
                let says = self.take(&mut state, owner);
                self.tell(&mut state, link.hears, Told { owner, by, says, age });
                out.push(state);
            }
            Command::Confirm { owner, age } => {
                let says = if state.extend(owner) { GRANTED } else { Says::Refused };
                self.tell(&mut state, link.hears, Told { owner, by: By::Confirmation, says, age });
                out.push(state);
            }
            Command::Ask(question) => self.ask(state, question, link, out),
            Command::End { owner, keeps, next } => {
                state.note_answer(owner);
                self.end(state, owner, keeps, next, link, out);
            }
        }
    }

    /// `SET NX` and `GET`, which is also how another library acquires. An owner that finds its own
    /// value extends its lease only if it wants a fencing token.
    fn take(&self, state: &mut State, owner: Owner) -> Says {
        if state.lock.is_none() {
            self.give(state, owner, false);
        }
        if self.scene == Scene::Tokens && self.has(Rule::FencedPollExtends) {
            state.extend(owner);
        }
        if state.is_locked_by(owner) {
            return GRANTED;
        }
        Says::Refused
    }

    fn ask(&self, mut state: State, question: Question, link: Link, out: &mut Vec<State>) {
        let Question { owner, age, back } = question;
        let answer = |says| Told { owner, by: By::Question, says, age };
        let place = state.queue.iter().position(|entry| entry.owner == owner);
        if self.has(Rule::QuestionNamesEntry) {
            state.queue.retain(|entry| entry.owner != owner || entry.back != back + 1);
        }
        if let Some(lock) = state.lock.as_mut().filter(|lock| lock.owner == owner) {
            if self.has(Rule::QuestionExtends) {
                lock.left = TTL;
            }
            self.tell(&mut state, link.hears, answer(GRANTED));
            return out.push(state);
        }
        if state.lock.is_some_and(|lock| self.is_foreign(lock.owner.caller)) {
            state.polled_for = POLLED_FOR;
        }
        let is_polled = state.polled_for > 0;
        if state.lock.is_none() && (is_polled || state.queue.first().is_none()) {
            self.give(&mut state, owner, false);
            self.tell(&mut state, link.hears, answer(GRANTED));
            return out.push(state);
        }
        if !is_polled {
            state.enqueue(Entry { owner, age, back, hears: link.hears }, place);
        }
        let Some(lock) = &mut state.lock else {
            return self.hand_over(state, Some((question, By::Question)), link, out);
        };
        lock.is_marked |= !is_polled;
        self.tell(&mut state, link.hears, answer(if is_polled { Says::Refused } else { Says::Queued }));
        out.push(state);
    }

    fn end(
        &self,
        mut state: State,
        owner: Owner,
        keeps: bool,
        next: Option<Question>,
        link: Link,
        out: &mut Vec<State>,
    ) {
        let Some(lock) = state.lock.filter(|lock| lock.owner == owner) else {
            state.queue.retain(|entry| entry.owner != owner);
            return out.push(state);
        };
        if keeps {
            let keeper = if self.has(Rule::FreshKeeper) { Owner::keeper(owner.caller) } else { owner };
            state.lock = Some(Lock { owner: keeper, left: KEPT_FOR, ..lock });
            return out.push(state);
        }
        state.lock = None;
        // Without the mark, no queue is read, unless the owner has waited in it.
        let is_alone = !lock.is_marked && !state.queue.iter().any(|entry| entry.owner == owner);
        if self.is_foreign(owner.caller) || next.is_none() && is_alone {
            return out.push(state);
        }
        if let Some(Question { owner, age, .. }) = next.filter(|_| is_alone && state.polled_for == 0) {
            // The script does so unless the waiter wants a token or has waited for long.
            let mut passed_on = state;
            self.give(&mut passed_on, owner, false);
            self.tell(&mut passed_on, link.hears, Told { owner, by: By::Release, says: GRANTED, age });
            out.push(passed_on);
        }
        if self.has(Rule::HolderNamesItsEntries) {
            state.queue.retain(|entry| entry.owner != owner);
        }
        if let Some(Question { owner, age, back }) = next {
            state.enqueue(Entry { owner, age, back, hears: link.hears }, None);
        }
        self.hand_over(state, next.map(|next| (next, By::Release)), link, out);
    }

    pub(super) fn renew(&self, state: &mut State, owner: Owner, age: u8) {
        state.renewal = None;
        if state.extend(owner) && !owner.is_gone() {
            self.tell(state, true, Told { owner, by: By::Renewal, says: GRANTED, age });
        }
    }

    /// Gives the free lock to the first waiter that hears and has asked lately. The server may not have
    /// noticed that a waiter does not hear any more, and a waiter may have been silent or not.
    fn hand_over(&self, mut state: State, asker: Option<(Question, By)>, link: Link, out: &mut Vec<State>) {
        while let Some(Entry { owner, age, back, hears }) = state.queue.first() {
            state.queue.remove(0);
            let asks = asker.is_some_and(|(question, _)| (question.owner, question.back) == (owner, back));
            let is_there = asks || hears && !state.processes[self.process(owner.caller)].hangs;
            let may_be_silent = !asks && !link.knows && (owner.is_gone() || age == TTL);
            let passes_over = self.has(Rule::DeadArePassedOver);
            if is_there || !link.knows || !passes_over {
                let mut given = state;
                self.give(&mut given, owner, true);
                if !asks {
                    self.tell(&mut given, hears, Told { owner, by: By::Message, says: GRANTED, age: 0 });
                }
                if let Some((Question { owner, age, .. }, by)) = asker {
                    let says = if asks { GRANTED } else { Says::Queued };
                    self.tell(&mut given, link.hears, Told { owner, by, says, age });
                }
                out.push(given);
            }
            if is_there && !may_be_silent || !passes_over {
                return;
            }
        }
        out.push(state);
    }

    /// Sets the lock to an owner, and draws a fencing token, which is higher than all before.
    fn give(&self, state: &mut State, owner: Owner, is_marked: bool) {
        state.lock = Some(Lock { owner, left: TTL, is_marked });
        if self.scene != Scene::Tokens {
            return;
        }
        for process in &mut state.processes {
            for told in process.told.iter_mut().chain(process.told_late.iter_mut()) {
                if let Says::Granted { is_outdated } = &mut told.says {
                    *is_outdated |= told.owner != owner && !told.owner.is_gone();
                }
            }
        }
        for (_, caller) in (0..).zip(&mut state.callers).filter(|(at, _)| Owner::present(*at) != owner) {
            caller.is_outdated = caller.is_outdated.map(|_| true);
        }
    }

    /// An answer or a message sets out.
    fn tell(&self, state: &mut State, hears: bool, told: Told) {
        let process = &mut state.processes[self.process(told.owner.caller)];
        if process.hangs {
            return;
        }
        if !hears {
            if told.outlasts_break() {
                process.told_late.push(told.normalised());
            }
        } else if told.owner.is_gone() && state.faults.breaks == 0 {
            // It cannot be lost any more. What follows it may follow at any time, so it need not wait here.
            self.release_nobody(state, told);
        } else {
            process.told.push(told.normalised());
        }
    }
}

impl State {
    /// Lets the lock last for a ttl from now, if it is this owner's.
    fn extend(&mut self, owner: Owner) -> bool {
        self.lock.as_mut().filter(|lock| lock.owner == owner).map(|lock| lock.left = TTL).is_some()
    }

    /// The queue is ordered by arrival, and a question says for how long its owner has waited: its entry
    /// comes in the place of an earlier one.
    fn enqueue(&mut self, new: Entry, place: Option<usize>) {
        if self.queue.is_full() {
            self.is_overfull = true;
        } else if !self.queue.iter().any(|entry| entry == new) {
            let len = self.queue.len();
            self.queue.insert(place.unwrap_or(len).min(len), new);
        }
    }
}

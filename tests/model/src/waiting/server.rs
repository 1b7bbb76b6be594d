//! What the server does with a command.

use super::{
    Command, Entry, KEPT_FOR, Lock, Note, Owner, POLLED_FOR, Question, Rule, Scene, State, TTL, Told, Variant,
};

/// What the server knows of connections, and they of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    /// Whether answers to this command, and messages to the channel that it names, arrive.
    pub(super) hears: bool,
    /// Whether the server has noticed which connections are broken, and who is silent.
    pub(super) knows: bool,
}

impl Variant {
    pub(super) fn serve(&self, mut state: State, command: Command, link: Link, out: &mut Vec<State>) {
        match command {
            Command::Take { owner, age } => {
                self.take(&mut state, owner, age, link);
                out.push(state);
            }
            Command::Ask(question) => self.ask(state, question, link, out),
            Command::End { owner, keeps, next } => {
                state.note_answer(owner);
                self.end(state, owner, keeps, next, link, out);
            }
        }
    }

    /// `SET NX`, and the script of an older version, which does the same.
    fn take(&self, state: &mut State, owner: Owner, age: u8, link: Link) {
        if state.lock.is_none() {
            self.give(state, owner, false);
            return self.tell(state, link.hears, Told::granted(owner, age, true));
        }
        if owner.is_gone() {
            self.tell(state, link.hears, Told::Wait { owner, confirms: false });
        }
        if self.is_old(owner.caller) && self.has(Rule::OldWaitersAreSeen) {
            state.note = state.note.or(Some((Note::OldWaiters, POLLED_FOR)));
        }
    }

    fn ask(&self, mut state: State, question: Question, link: Link, out: &mut Vec<State>) {
        let Question { owner, age, back, confirms } = question;
        let place = state.queue.iter().position(|entry| entry.owner == owner);
        if self.has(Rule::QuestionNamesEntry) {
            state.queue.retain(|entry| entry.owner != owner || entry.back != back + 1);
        }
        if let Some(lock) = state.lock.as_mut().filter(|lock| lock.owner == owner) {
            if self.has(Rule::QuestionExtends) {
                lock.left = TTL;
            }
            self.tell(&mut state, link.hears, Told::granted(owner, age, false));
            return out.push(state);
        }
        let is_olds = state.lock.is_some_and(|lock| self.is_old(lock.owner.caller));
        if self.has(Rule::Polled) && (is_olds || matches!(state.note, Some((Note::OldWaiters, _)))) {
            state.note = Some((Note::Polled, POLLED_FOR));
        }
        let is_polled = matches!(state.note, Some((Note::Polled, _)));
        if state.lock.is_none() && (is_polled || state.queue.first().is_none()) {
            self.give(&mut state, owner, false);
            self.tell(&mut state, link.hears, Told::granted(owner, age, true));
            return out.push(state);
        }
        if !is_polled {
            state.enqueue(Entry { owner, age, back, hears: link.hears }, place);
        }
        let Some(lock) = &mut state.lock else {
            return self.hand_over(state, Some((owner, back)), link, out);
        };
        lock.is_marked |= !is_polled;
        if confirms || owner.is_gone() {
            self.tell(&mut state, link.hears, Told::Wait { owner, confirms });
        }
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
            let names_all = self.has(Rule::ReleaseNamesAllEntries);
            state.queue.retain(|entry| entry.owner != owner || !names_all && entry.back != 0);
            return out.push(state);
        };
        if keeps {
            let keeper = if self.has(Rule::FreshKeeper) { Owner::keeper(owner.caller) } else { owner };
            state.lock = Some(Lock { owner: keeper, left: KEPT_FOR, ..lock });
            return out.push(state);
        }
        state.lock = None;
        // Without the mark, no queue is read.
        if self.is_old(owner.caller) || next.is_none() && !lock.is_marked {
            return out.push(state);
        }
        if let Some(Question { owner, age, .. }) = next.filter(|_| !lock.is_marked && state.note.is_none()) {
            // The script does so unless the waiter wants a token or has waited for long.
            let mut passed_on = state;
            self.give(&mut passed_on, owner, false);
            self.tell(&mut passed_on, link.hears, Told::granted(owner, age, true));
            out.push(passed_on);
        }
        if self.has(Rule::HolderNamesItsEntries) {
            state.queue.retain(|entry| entry.owner != owner);
        }
        if let Some(Question { owner, age, back, .. }) = next {
            state.enqueue(Entry { owner, age, back, hears: link.hears }, None);
        }
        self.hand_over(state, next.map(|next| (next.owner, next.back)), link, out);
    }

    pub(super) fn renew(&self, state: &mut State, owner: Owner, age: u8) {
        state.renewal = None;
        if let Some(lock) = state.lock.as_mut().filter(|lock| lock.owner == owner) {
            lock.left = TTL;
            if !owner.is_gone() {
                self.tell(state, true, Told::Renewed { owner, age });
            }
        }
    }

    /// Gives the free lock to the first waiter that hears and has asked lately. The server may not have
    /// noticed that a waiter does not hear any more, and a waiter may have been silent or not.
    fn hand_over(&self, mut state: State, asks: Option<(Owner, u8)>, link: Link, out: &mut Vec<State>) {
        while let Some(Entry { owner, age, back, hears }) = state.queue.first() {
            state.queue.remove(0);
            let asks = asks == Some((owner, back));
            let is_there = asks || hears && !state.processes[self.process(owner.caller)].hangs;
            let may_be_silent = !asks && !link.knows && (owner.is_gone() || age == TTL);
            let passes_over = self.has(Rule::DeadArePassedOver);
            if is_there || !link.knows || !passes_over {
                let mut given = state;
                self.give(&mut given, owner, true);
                self.tell(&mut given, if asks { link.hears } else { hears }, Told::granted(owner, age, true));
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
            for told in process.told.iter_mut() {
                if let Told::Granted { owner, is_outdated, .. } = told {
                    *is_outdated = !owner.is_gone();
                }
            }
            process.told.sort();
        }
        for caller in &mut state.callers {
            caller.is_outdated = caller.is_outdated.map(|_| true);
        }
    }

    /// An answer or a message sets out.
    fn tell(&self, state: &mut State, hears: bool, mut told: Told) {
        let process = &mut state.processes[self.process(told.owner().caller)];
        if !hears || process.hangs {
            return;
        }
        if told.owner().is_gone() && state.faults.breaks == 0 {
            // It cannot be lost any more. What follows it may follow at any time, so it need not wait here.
            return self.release_nobody(state, told);
        }
        if let Told::Granted { is_anew, .. } = &mut told {
            *is_anew &= self.scene == Scene::Tokens;
        }
        process.told.push(told.normalised());
        process.told.sort();
    }
}

impl State {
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

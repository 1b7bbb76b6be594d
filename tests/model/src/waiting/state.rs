//! What is asked of a state, and changed in it, at several places.

use super::{By, CALLERS, Caller, Command, Entry, Owed, Owner, Question, State, TOKENS, Told};

impl State {
    pub(super) fn owed(&self, owner: Owner) -> Owed {
        self.callers[owner.at()].owed[usize::from(owner.token)]
    }

    pub(super) fn owed_mut(&mut self, owner: Owner) -> &mut Owed {
        &mut self.callers[owner.at()].owed[usize::from(owner.token)]
    }

    /// A release of this owner is read. One in doubt is not the last if it ends a lease: an entry may be left.
    pub(super) fn note_answer(&mut self, owner: Owner) {
        if self.owed(owner) == Owed::UntilAnswered || !self.is_locked_by(owner) && !self.is_asking(owner) {
            *self.owed_mut(owner) = Owed::Nothing;
        }
    }

    /// Changes each question that is under way or in the queue.
    pub(super) fn each_question(&mut self, mut change: impl FnMut(&mut Question)) {
        for entry in self.queue.iter_mut() {
            let Entry { owner, age, back, .. } = *entry;
            let mut question = Question { owner, age, back };
            change(&mut question);
            (entry.owner, entry.age, entry.back) = (question.owner, question.age, question.back);
        }
        for process in &mut self.processes {
            for command in process.sent.iter_mut().chain(process.late.iter_mut()) {
                match command {
                    Command::Ask(question) | Command::End { next: Some(question), .. } => change(question),
                    Command::Take { owner, age, .. } | Command::Confirm { owner, age } => {
                        let mut question = Question { owner: *owner, age: *age, back: 0 };
                        change(&mut question);
                        (*owner, *age) = (question.owner, question.age);
                    }
                    Command::End { .. } => {}
                }
            }
        }
    }

    /// Changes everything that has a date: its owner, and how many ticks ago that was.
    pub(super) fn each_date(&mut self, mut change: impl FnMut(&mut Owner, &mut u8)) {
        self.each_question(|question| change(&mut question.owner, &mut question.age));
        for process in &mut self.processes {
            for told in process.told.iter_mut().chain(process.told_late.iter_mut()) {
                change(&mut told.owner, &mut told.age);
                *told = told.normalised();
            }
            process.told_late.retain(Told::outlasts_break);
        }
        if let Some((owner, age)) = &mut self.renewal {
            change(owner, age);
        }
    }

    /// The commands that are under way over first connections.
    fn commands(&self) -> impl Iterator<Item = Command> {
        self.processes.iter().flat_map(|process| process.sent.iter().chain(process.late.iter()))
    }

    /// Whether a release that is under way names this owner.
    pub(super) fn is_named(&self, owner: Owner) -> bool {
        self.commands()
            .any(|sent| matches!(sent, Command::End { next: Some(next), .. } if next.owner == owner))
    }

    pub(super) fn is_locked_by(&self, owner: Owner) -> bool {
        self.lock.is_some_and(|lock| lock.owner == owner)
    }

    /// Whether a question of this owner was not answered.
    pub(super) fn is_asking(&self, owner: Owner) -> bool {
        let asks = |command: Command| match command {
            Command::Take { owner: other, .. } | Command::Confirm { owner: other, .. } => other == owner,
            Command::Ask(question) | Command::End { next: Some(question), .. } => question.owner == owner,
            Command::End { .. } => false,
        };
        let answers = |told: Told| told.owner == owner && told.by != By::Renewal;
        self.commands().any(asks) || self.processes.iter().any(|process| process.told.iter().any(answers))
    }

    /// The present owner of a caller has gone. Gives back its new name, if one is left.
    pub(super) fn retire(&mut self, present: Owner) -> Option<Owner> {
        let mut used = vec![];
        let mut copy = *self;
        copy.each_date(|owner, _| used.push(*owner));
        used.extend(self.lock.map(|lock| lock.owner));
        for command in self.commands() {
            if let Command::End { owner, .. } = command {
                used.push(owner);
            }
        }
        let is_free = |owner: &Owner| !used.contains(owner) && self.owed(*owner) == Owed::Nothing;
        let gone = (1..TOKENS).map(|token| Owner { token, ..present }).find(is_free)?;
        self.each_date(|owner, age| {
            if *owner == present {
                (*owner, *age) = (gone, 0);
            }
        });
        if let Some(lock) = self.lock.as_mut().filter(|lock| lock.owner == present) {
            lock.owner = gone;
        }
        let caller = &mut self.callers[present.at()];
        *caller = Caller { calls: caller.calls, owed: caller.owed, ..Caller::NEW };
        Some(gone)
    }

    /// Forgets the releases that would change nothing.
    pub(super) fn normalise(&mut self) {
        for caller in (0..).take(CALLERS) {
            for owner in (1..TOKENS).map(|token| Owner { caller, token }) {
                if self.owed(owner) != Owed::Nothing
                    && !self.is_locked_by(owner)
                    && !self.queue.iter().any(|entry| entry.owner == owner)
                    && !self.is_asking(owner)
                {
                    *self.owed_mut(owner) = Owed::Nothing;
                }
            }
        }
    }
}

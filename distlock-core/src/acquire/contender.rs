//! A call that waits: for its turn in its runtime's queue, and then as the contender, which asks the store.

use std::sync::Arc;

use futures_util::future::{Either, FutureExt};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Answer, Call, OwnerOfCall, Refusal};
use crate::{
    clock::Moment,
    error::StoreError,
    events::{self, Gauge, Gauged},
    lease::{Event, Lease, Owner, Stage},
    options::Options,
    store::{Enqueue, Hint, NextWaiter},
    sync::OnDrop,
    wait_queue::{Conversation, WaitQueue},
};

impl Call<'_> {
    /// Waits for the turn in the queue. The call then asks as the contender until the key is granted or the
    /// deadline has come.
    pub(super) async fn wait_until(&self, deadline: Option<Instant>) -> Answer {
        let _waiting = Gauged::new(Gauge::CallsThatWait, self.key.template());
        let queue = &self.keeper.wait_queues.join(self.key);
        let _place = OnDrop(|| {
            if let Some(mut left) = self.keeper.wait_queues.leave(self.key, queue) {
                self.see_off(&mut left.owner);
            }
        });
        let mut turn = queue.turn.try_lock().ok();
        let is_first = turn.is_some();
        if !is_first {
            turn = before(deadline, queue.turn.lock())
                .await
                .filter(|_| deadline.is_none_or(|deadline| Instant::now() < deadline));
        }
        let Some(_turn) = turn else { return self.give_up(queue).await };
        self.admit()?;
        let mut contender = Contender::new(self, queue);
        // The first call in the queue asks the store at once. The deadline does not cancel this acquire,
        // because its answer says whether the key is held.
        let first = if is_first && contender.due_at().is_none() {
            Some(contender.ask(self.started).await)
        } else {
            None
        };
        let lease = match first {
            Some(Ok(lease)) => lease,
            // Boxed, so that the many calls that wait for their turn, and those for a free key, stay small.
            first => Box::pin(contender.contend(first, deadline)).await?,
        };
        queue.note_granted(&lease);
        Ok(lease)
    }

    /// Refuses a call whose deadline has come. Asks the store who holds the key, unless this runtime knows that it
    /// is held: the store may be out of reach.
    async fn give_up(&self, queue: &WaitQueue) -> Answer {
        {
            let state = queue.state.lock();
            if state.was_busy_since(self.started.at) || state.held_here {
                return Err(Refusal::Busy(state.holder()));
            }
        }
        self.ask_who_holds().await
    }
}

/// The waiter whose turn it is. It asks, or listens, until the key is granted.
///
/// A contender that gives up leaves its owner, with the place in the store's queue and an unanswered question, to the
/// next waiter of its runtime. So a crowd whose waiters give up one by one costs the store no more than one waiter
/// that stays. A grant that the contender has not turned into a lease is released.
struct Contender<'a> {
    call: &'a Call<'a>,
    queue: &'a WaitQueue,
    talk: Conversation,
}

impl<'a> Contender<'a> {
    /// Makes the holder of the turn the contender. It goes on with what the contender before has left, if ttl and
    /// fencing match.
    fn new(call: &'a Call<'a>, queue: &'a WaitQueue) -> Self {
        let Options { ttl, fenced, fair, renew, .. } = *call.options;
        let mut state = queue.state.lock();
        state.accepts_local_hand_over = (!fair && !fenced && renew).then_some(ttl);
        let (left, is_held_here) = (state.left.take(), state.held_here);
        drop(state);
        if let Some(mut left) = left {
            if left.ttl == ttl && left.fenced == fenced {
                return Self { call, queue, talk: *left };
            }
            call.see_off(&mut left.owner);
        }
        let talk = Conversation {
            owner: call.new_owner(),
            ttl,
            fenced,
            waiting_since: call.started.at,
            ask_at: None,
        };
        let mut contender = Self { call, queue, talk };
        if is_held_here {
            contender.register_for_hand_over();
        }
        contender
    }

    /// Waits for the release of this runtime's holder in place of asking first, if the store can tell the contender
    /// of a hand-over.
    fn register_for_hand_over(&mut self) {
        if self.call.keeper.shared.store.register_waiter(self.call.key, &self.talk.owner.token) {
            let (now, mut state) = (Instant::now(), self.queue.state.lock());
            self.talk.owner.life.step(Event::Registered, now);
            state.next = Some(self.as_next());
            // The release may have been sent meanwhile.
            self.talk.ask_at = state.held_here.then(|| state.note_queued(now));
        }
    }

    /// Sleeps and asks until the key is granted or the deadline has come. `answer` is that to a question before.
    async fn contend(&mut self, mut answer: Option<Answer>, deadline: Option<Instant>) -> Answer {
        let Self { call, queue, .. } = *self;
        // When an unbroken run of errors began, and the latest of them.
        let mut failing = None;
        let is_asking = loop {
            match answer {
                Some(Ok(lease)) => return Ok(lease),
                Some(Err(Refusal::Failed(error))) => {
                    let since = failing.map_or_else(Instant::now, |(since, _)| since);
                    if since.elapsed() >= error.is_borne_for(call.options.ttl) {
                        return Err(error.into());
                    }
                    failing = Some((since, error));
                }
                _ => failing = None,
            }
            if let Some(due_at) = self.due_at() {
                let Some(handed_over) = before(deadline, self.sleep(due_at)).await else { break false };
                if let Some(lease) = handed_over? {
                    return Ok(lease);
                }
                self.talk.ask_at = None;
            }
            answer = before(deadline, self.ask(Moment::now())).await;
            if answer.is_none() {
                break true;
            }
        };
        if let Some((_, error)) = failing {
            return Err(error.into());
        }
        if is_asking && !queue.state.lock().was_busy_since(call.started.at) {
            // No answer has said yet whether the key is held. So the call waits for the first answer, as without
            // `wait`.
            return self.ask(Moment::now()).await;
        }
        call.give_up(queue).await
    }

    /// When the next question is due; `None` means at once.
    fn due_at(&self) -> Option<Instant> {
        if self.talk.owner.question.is_some() {
            return None;
        }
        self.talk.ask_at.or_else(|| self.queue.state.lock().retry.as_ref().map(|(at, _)| *at))
    }

    /// Sleeps until the key is worth another question, until `due_at` at the latest, or until it was handed
    /// over.
    ///
    /// # Cancel safety
    /// If the future is dropped, a lease that was handed over locally is released by the contender's drop. A
    /// hand-over by the store stays registered for the next contender.
    async fn sleep(&mut self, due_at: Instant) -> Result<Option<Arc<Lease>>, StoreError> {
        let Self { call, queue, .. } = *self;
        if self.is_queued() {
            queue.state.lock().next = Some(self.as_next());
        }
        let mut holder;
        let (owner, hand_over) = tokio::select! {
            biased;
            () = queue.wake.notified() => {
                let Some(left) = queue.state.lock().local_hand_over.take() else { return Ok(None) };
                let (token, hand_over) = *left;
                // The contender's own place in the store's queue is left to the next waiter.
                holder = OwnerOfCall { call, owner: Owner::new(token) };
                (&mut holder.owner, hand_over)
            }
            hint = call.keeper.shared.store.hint(call.key, &self.talk.owner.token) => match hint {
                Hint::HandedOver(hand_over) => (&mut self.talk.owner, hand_over),
                Hint::MayBeFree => return Ok(None),
            },
            // A contender that is queued in the store hears of this runtime's releases as of any other, by a hint.
            () = queue.released.notified(), if !self.is_queued() => return Ok(None),
            () = sleep_until(due_at) => return Ok(None),
        };
        let lease = call.accept(owner, hand_over).await?;
        if lease.is_some() && events::is_heard() {
            events::handed_over(call.key, hand_over.left_at.map(|left_at| Moment::now().since(left_at)));
        }
        Ok(lease)
    }

    /// Asks the store, not before `now`, and notes a refusal for those who wait behind.
    ///
    /// # Cancel safety
    /// As [`Call::ask`].
    async fn ask(&mut self, now: Moment) -> Answer {
        let enqueue = Enqueue::new(self.talk.waiting_since).contended(self.queue.state.lock().was_queued);
        self.call.ask(&mut self.talk.owner, Some(enqueue), now).await.inspect_err(|refusal| {
            let (heard, mut state) = (Instant::now(), self.queue.state.lock());
            state.schedule_retry(now.at);
            if let Refusal::Busy(seen) = refusal {
                state.note_holder(seen.clone(), heard);
                self.talk.ask_at = self.is_queued().then(|| state.note_queued(heard));
            }
        })
    }

    fn is_queued(&self) -> bool {
        self.talk.owner.life.stage == Stage::Waits
    }

    /// Describes the contender to the next release of this runtime, which names it to the store.
    fn as_next(&self) -> NextWaiter {
        let Conversation { owner, ttl, fenced, waiting_since, .. } = &self.talk;
        NextWaiter::new(owner.token, *ttl, *waiting_since).fenced(*fenced)
    }
}

impl Drop for Contender<'_> {
    fn drop(&mut self) {
        let Self { call, queue, talk } = self;
        let mut state = queue.state.lock();
        if let Some(question) = &talk.owner.question {
            state.schedule_retry(question.sent.at);
        }
        if talk.owner.is_worth_resuming() {
            let unknown = Owner::new(talk.owner.token);
            let owner = std::mem::replace(&mut talk.owner, unknown);
            state.left = Some(Box::new(Conversation { owner, ..*talk }));
        } else {
            state.next = None;
        }
        state.accepts_local_hand_over = None;
        let unused = state.local_hand_over.take();
        drop(state);
        if let Some((token, _)) = unused.as_deref() {
            // The lease came after the contender had given up, or had been granted the key by the store.
            let mut holder = Owner::new(*token);
            holder.life.step(Event::Granted, talk.waiting_since);
            call.see_off(&mut holder);
        }
        call.see_off(&mut talk.owner);
    }
}

/// The future's value; `None` if the deadline came first. An `async fn` would hold the future twice.
fn before<F: Future>(deadline: Option<Instant>, future: F) -> impl Future<Output = Option<F::Output>> {
    match deadline {
        Some(deadline) => Either::Left(timeout_at(deadline, future).map(Result::ok)),
        None => Either::Right(future.map(Some)),
    }
}

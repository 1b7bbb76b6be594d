//! Merges the signals that the wrapper, the witness and the supervisor receive, so that each is forwarded once.
//!
//! A signal for the whole job, such as Ctrl-C, is reported by both the wrapper and the witness, in either order. So a
//! report from the wrapper waits until the witness has been flushed, and is dropped if the witness had the same signal.
//!
//! The witness is also flushed when the command exits, because `--once` must not record a job that handled Ctrl-C and
//! exited with 0.

use std::{collections::VecDeque, future::pending, io, os::fd::OwnedFd, time::Duration};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{signal::unix::Signal as Stream, task::yield_now, time::Instant};

use crate::run::common::{
    descendants,
    link::{Link, Message},
    signals::{self, Handlers, Received},
};

/// How long a report from the witness waits for the wrapper's. If only the witness was signalled, its report must not
/// hide a later signal for the wrapper.
const PAIRING_WINDOW: Duration = Duration::from_secs(2);

/// Something that the supervisor has to react to.
#[derive(Clone, Copy)]
pub(super) enum Event {
    /// A signal to forward to the command.
    Signal(Received),
    /// An adopted orphan may have exited.
    ChildExited,
    /// The signals from before the call of [`Events::flush`] have been reported.
    Flushed,
    /// The wrapper was killed. This is reported once.
    WrapperDied,
}

/// The supervisor's sources of events.
pub(super) struct Events {
    handlers: Handlers,
    /// `None` if the supervisor adopts no orphans. Each run of `ps` would otherwise cause an event, and so another run.
    child_exits: Option<Stream>,
    wrapper: Link,
    is_wrapper_alive: bool,
    /// `None` unless the witness is running.
    witness: Option<(Pid, Link)>,
    /// The events that wait for a flush of the witness, oldest first.
    deferred: VecDeque<Event>,
    /// The signals that the witness has reported, and the wrapper has not.
    unpaired: Vec<(Signal, Instant)>,
}

impl Events {
    /// Installs the signal handlers, and listens on the link to the wrapper.
    pub(super) fn listen(wrapper: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            handlers: Handlers::install(false)?,
            child_exits: descendants::can_list_children()?
                .then(|| signals::stream(Signal::CHILD))
                .transpose()?,
            wrapper: Link::new(wrapper)?,
            is_wrapper_alive: true,
            witness: None,
            deferred: VecDeque::new(),
            unpaired: Vec::new(),
        })
    }

    pub(super) fn wrapper(&self) -> &Link {
        &self.wrapper
    }

    pub(super) fn set_witness(&mut self, witness: Option<(Pid, Link)>) {
        self.witness = witness;
    }

    /// Requests an [`Event::Flushed`].
    pub(super) fn flush(&mut self) {
        self.defer(Event::Flushed);
    }

    /// Waits for the next event. This is cancel safe.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            let Self { witness, child_exits, .. } = self;
            let has_nobody_to_flush = witness.is_none() && !self.deferred.is_empty();
            let from_witness = async {
                match witness {
                    Some((_, link)) => link.next().await,
                    None => pending().await,
                }
            };
            let child_exit = async { child_exits.as_mut()?.recv().await };
            let event = tokio::select! {
                biased;
                received = self.handlers.next() => Some(Event::Signal(received)),
                message = self.wrapper.next(), if self.is_wrapper_alive => self.on_wrapper_message(message),
                message = from_witness => self.on_witness_message(message),
                // Tokio only delivers the supervisor's own signals between two polls of this task.
                () = yield_now(), if has_nobody_to_flush => self.take_deferred(),
                // This comes last, because exiting orphans could keep it ready.
                Some(()) = child_exit => Some(Event::ChildExited),
            };
            if let Some(event) = event {
                return event;
            }
        }
    }

    fn on_wrapper_message(&mut self, message: Option<Message>) -> Option<Event> {
        let Some(Message::Signal(received)) = message else {
            self.is_wrapper_alive = false;
            return Some(Event::WrapperDied);
        };
        // A witness that starts later would not know that it has to respond.
        if self.witness.is_none() {
            return Some(Event::Signal(received));
        }
        self.defer(Event::Signal(received));
        None
    }

    fn on_witness_message(&mut self, message: Option<Message>) -> Option<Event> {
        match message {
            Some(Message::Signal(received)) => {
                self.unpaired.push((received.signal, Instant::now()));
                Some(Event::Signal(received))
            }
            Some(_) => self.take_deferred(),
            None => {
                self.witness = None;
                None
            }
        }
    }

    fn defer(&mut self, event: Event) {
        self.deferred.push_back(event);
        if let Some((id, link)) = &self.witness {
            link.send(Message::Flush);
            // The witness is suspended together with the job.
            let _ = kill_process(*id, Signal::CONT);
        }
    }

    /// Returns the oldest deferred event, unless it is a signal that the witness has already reported.
    fn take_deferred(&mut self) -> Option<Event> {
        let event = self.deferred.pop_front()?;
        self.unpaired.retain(|(_, reported_at)| reported_at.elapsed() < PAIRING_WINDOW);
        if let Event::Signal(received) = event
            && let Some(index) = self.unpaired.iter().position(|(signal, _)| *signal == received.signal)
        {
            self.unpaired.remove(index);
            return None;
        }
        Some(event)
    }
}

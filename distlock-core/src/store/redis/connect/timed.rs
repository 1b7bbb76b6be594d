//! A response timeout that measures the server, and not the runtime's run queue.
//!
//! A command needs the connection's driver task twice: to be written, and to have its reply read. Behind a backlog of tasks,
//! redis-rs's timeout elapses before the server has even seen the command. So the timeout here runs in steps, and each step only
//! starts when the caller has had its turn after the previous one. A backlog then uses up one step, however long it is, and
//! the driver gets its turns meanwhile. On an idle runtime, the steps add up to the timeout.
//!
//! No lease lasts longer for this, because its validity is counted from before its command was queued.

use std::{io, pin::pin, time::Duration};

use futures_util::{
    FutureExt,
    future::{Either, select},
};
use redis::{
    Cmd, Pipeline, RedisFuture, RedisResult, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    cmd,
};
use tokio::{
    task::unconstrained,
    time::{Instant, sleep},
};

/// The driver needs two turns, and may have to wait for the runtime to poll for I/O. The other steps are left for the server.
const STEPS: u32 = 5;

/// A connection whose commands fail after the response timeout.
#[derive(Clone)]
pub(super) struct TimedConnection {
    untimed: MultiplexedConnection,
    step: Duration,
}

impl TimedConnection {
    /// `untimed` must have been opened without a response timeout, because redis-rs cannot remove one.
    pub(super) fn new(untimed: MultiplexedConnection, response_timeout: Duration) -> Self {
        Self { untimed, step: response_timeout / STEPS }
    }

    /// Sends a command. An error reply is returned as `Ok(Value::ServerError(..))`.
    pub(super) async fn send(&self, command: &Cmd) -> RedisResult<Value> {
        with_timeout(self.step, pin!(self.untimed.clone().send_packed_command(command))).await
    }

    /// Returns whether the connection is known to be closed, without waiting.
    ///
    /// redis-rs only shows that by failing a command, with the same error whether or not the command was sent. So this
    /// queues a `PING`, and cancels it at once. The driver skips a cancelled command, so the server only gets the `PING`
    /// if a driver on another thread takes it in between.
    pub(super) fn is_closed(&self) -> bool {
        let (mut connection, ping) = (self.untimed.clone(), cmd("PING"));
        // The probe must neither depend on the task's cooperative budget nor use it up.
        matches!(unconstrained(connection.send_packed_command(&ping)).now_or_never(), Some(Err(_)))
    }
}

impl ConnectionLike for TimedConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        self.send(command).boxed()
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        all: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        async move { with_timeout(self.step, pin!(self.untimed.send_packed_commands(all, offset, count))).await }
            .boxed()
    }

    fn get_db(&self) -> i64 {
        self.untimed.get_db()
    }
}

/// Drives a command for at most [`STEPS`] steps, which share one timer.
async fn with_timeout<T>(
    step: Duration,
    mut command: impl Future<Output = RedisResult<T>> + Unpin,
) -> RedisResult<T> {
    let mut timer = pin!(sleep(step));
    for _ in 0..STEPS {
        if let Either::Left((reply, _)) = select(&mut command, &mut timer).await {
            return reply;
        }
        timer.as_mut().reset(Instant::now() + step);
    }
    Err(io::Error::from(io::ErrorKind::TimedOut).into())
}

//! The bare queue: a baseline for waiting. Waiters get a key in FIFO order, each through a message.
//!
//! It does the minimum that any fair lock needs, and nothing for safety: a dead holder or waiter keeps its key
//! forever.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, FromRedisValue, PushInfo, PushKind, RedisResult, RedisWrite,
    Value, aio::MultiplexedConnection,
};
use tokio::sync::oneshot;

/// Joins the queue of a key. The first entry holds the key, and gets the reply 1.
///
/// The command alone would do, and save the server 3 us. A lock cannot save them: it has to look at the holder
/// before it writes.
const TAKE: &str = "return redis.call('RPUSH', KEYS[1], ARGV[1])";
/// Leaves the queue, and notifies the next entry, which has the form `channel owner`.
const RELEASE: &str = "\
    redis.call('LPOP', KEYS[1]) \
    local next = redis.call('LINDEX', KEYS[1], 0) \
    if next then redis.call('PUBLISH', string.match(next, '(%S+) (%S+)')) end";

/// A process's end of the queues.
pub struct BareQueue {
    /// For commands and messages.
    connection: MultiplexedConnection,
    /// The server's number for this connection, by which others can name it.
    channel: i64,
    /// The digests of the scripts.
    take: String,
    release: String,
    waiters: Arc<Mutex<Waiters>>,
}

#[derive(Default)]
struct Waiters {
    /// The number of the latest owner.
    latest: u64,
    /// Wakes an owner that waits.
    wakers: HashMap<u64, oneshot::Sender<()>>,
}

impl BareQueue {
    pub async fn connect(url: &str) -> RedisResult<Self> {
        let waiters = Arc::new(Mutex::new(Waiters::default()));
        let woken = Arc::clone(&waiters);
        // An entry would stay in the queue if its request timed out.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let config = config.set_push_sender(move |push| wake(&woken, &push));
        let client = redis::Client::open(format!("{url}?protocol=resp3"))?;
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let channel = redis::cmd("CLIENT").arg("ID").query_async(&mut connection).await?;
        connection.subscribe(channel).await?;
        let [take, release] = [TAKE, RELEASE].map(|script| {
            let mut load = redis::cmd("SCRIPT");
            load.arg("LOAD").arg(script);
            load
        });
        let take = take.query_async(&mut connection).await?;
        let release = release.query_async(&mut connection).await?;
        Ok(Self { connection, channel, take, release, waiters })
    }

    /// Waits until the key is the caller's.
    pub async fn take(&self, key: &str) -> RedisResult<()> {
        let (waker, woken) = oneshot::channel();
        // Before the command is sent, since the message may be read before this task sees the reply.
        let owner = {
            let mut waiters = self.waiters.lock().unwrap_or_else(PoisonError::into_inner);
            waiters.latest += 1;
            let owner = waiters.latest;
            waiters.wakers.insert(owner, waker);
            owner
        };
        let mut take = script(&self.take, key);
        take.write_arg_fmt(format_args!("{} {owner}", self.channel));
        let place: u64 = self.send(&take).await?;
        if place == 1 {
            self.waiters.lock().unwrap_or_else(PoisonError::into_inner).wakers.remove(&owner);
            return Ok(());
        }
        woken.await.map_err(|_| (ErrorKind::Io, "the connection has ended").into())
    }

    pub async fn release(&self, key: &str) -> RedisResult<()> {
        self.send(&script(&self.release, key)).await
    }

    /// Sends a command. `Cmd::query_async` would allocate a future for each.
    async fn send<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let answer = self.connection.clone().send_packed_command(command).await?;
        Ok(T::from_redis_value(answer.extract_error()?)?)
    }
}

/// Calls a script with a key, and has room for an entry.
fn script(digest: &str, key: &str) -> Cmd {
    let mut call = Cmd::with_capacity(5, 128);
    call.arg("EVALSHA").arg(digest).arg(1).arg(key);
    call
}

/// Called by the connection for each message.
fn wake(waiters: &Mutex<Waiters>, push: &PushInfo) -> Result<(), ()> {
    if push.kind == PushKind::Message
        && let Some(Value::BulkString(owner)) = push.data.get(1)
        && let Some(owner) = std::str::from_utf8(owner).ok().and_then(|owner| owner.parse().ok())
        && let Some(waker) = waiters.lock().unwrap_or_else(PoisonError::into_inner).wakers.remove(&owner)
    {
        let _ = waker.send(());
    }
    Ok(())
}

//! The commands that distlock and redis-rs send.
//!
//! A new command gets an arm in `perform`, and its name a place in the lists below. `tests/server_model.rs`
//! compares its answers with those of a real server.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use super::{
    data::{Data, Map, in_order},
    lua,
    resp::Reply,
};

/// Tells a connection from another.
pub type Session = u64;

/// A server without its clock and its faults.
#[derive(Debug, Default)]
pub struct Core {
    pub data: Data,
    /// The hashes of the scripts that the server has, with their texts.
    pub scripts: BTreeMap<Arc<str>, Arc<str>>,
    pub sessions: BTreeMap<Session, Client>,
    /// Messages that have to be sent to sessions, after the answer to the command.
    pub messages: Vec<(Session, Reply)>,
    /// Memory is full: commands that need more are refused.
    pub out_of_memory: bool,
    /// The server is a replica: commands that write are refused.
    pub read_only: bool,
    /// Differs from one start of the server to the next.
    pub run_id: u64,
    /// When the server was started, in us by its clock.
    pub started: u64,
    /// The hand-overs that were published since the network looked last.
    pub handed_over: Vec<HandOver>,
    /// Commands that were sent and are not known here.
    pub unknown: BTreeSet<String>,
}

/// The message of a hand-over.
#[derive(Debug)]
pub struct HandOver {
    pub channel: Vec<u8>,
    /// A token, the new owner, and the key.
    pub message: Vec<u8>,
    /// The sessions that hear it.
    pub told: Vec<Session>,
}

/// What a server knows of a connection.
#[derive(Debug, Default)]
pub struct Client {
    /// The connection has asked for the third version of the protocol.
    pub is_resp3: bool,
    pub channels: BTreeSet<Vec<u8>>,
    /// It tracks what the command after `CLIENT CACHING YES` reads.
    tracks: bool,
    /// The next command is that one.
    caching: bool,
    /// Keys that were read since they changed last.
    tracked: BTreeSet<Vec<u8>>,
}

/// The source of a command.
#[derive(Debug)]
pub struct Caller {
    pub session: Session,
    pub in_script: bool,
    /// The script has written, so that memory is not looked at any more.
    pub has_written: bool,
}

const WRITES: [&str; 5] = ["DEL", "PEXPIRE", "SET", "ZADD", "ZREM"];
const NEEDS_MEMORY: [&str; 2] = ["SET", "ZADD"];
const READS: [&str; 7] = ["EXISTS", "GET", "PTTL", "ZCARD", "ZCOUNT", "ZRANGE", "ZSCORE"];

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn number<T: std::str::FromStr>(bytes: &[u8], kind: &str) -> Result<T, Reply> {
    let number = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Reply::error(format!("ERR value is not {kind}")))
}

fn integer(bytes: &[u8]) -> Result<i64, Reply> {
    number(bytes, "an integer or out of range")
}

fn starts_with_ch(arguments: &[Vec<u8>]) -> bool {
    arguments.first().is_some_and(|first| first == b"CH")
}

fn count(number: usize) -> Reply {
    Reply::Int(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Runs a command: refuses it, or performs it.
pub fn run(core: &mut Core, caller: &mut Caller, words: &[Vec<u8>]) -> Reply {
    let name = &*text(&words[0]).to_uppercase();
    let writes = WRITES.contains(&name);
    if writes && core.read_only {
        return Reply::error("READONLY You can't write against a read only replica.");
    }
    if core.out_of_memory && !caller.has_written && NEEDS_MEMORY.contains(&name) {
        return Reply::error("OOM command not allowed when used memory > 'maxmemory'.");
    }
    caller.has_written |= caller.in_script && writes;
    let reply = perform(core, caller, name, &words[1..]).unwrap_or_else(|error| error);
    if matches!(&reply, Reply::Error(error) if error.starts_with("ERR syntax")) {
        core.unknown.insert(words.iter().map(|word| text(word)).collect::<Vec<_>>().join(" "));
    }
    if let Some(client) = core.sessions.get_mut(&caller.session) {
        if client.tracks && client.caching && READS.contains(&name) {
            let keys = if name == "EXISTS" { &words[1..] } else { &words[1..2] };
            client.tracked.extend(keys.iter().cloned());
        }
        client.caching &= caller.in_script || name == "CLIENT";
    }
    invalidate(core, caller.session);
    reply
}

/// Tells the sessions that track the changed keys, other than the one that changed them.
pub fn invalidate(core: &mut Core, by: Session) {
    core.data.version += core.data.changed.len();
    for key in std::mem::take(&mut core.data.changed) {
        for (session, client) in &mut core.sessions {
            if client.tracked.remove(&key) && *session != by {
                let keys = Reply::Array(vec![Reply::text(&key)]);
                let message = Reply::Push(vec![Reply::text("invalidate"), keys]);
                core.messages.push((*session, message));
            }
        }
    }
}

/// Performs a command with these arguments.
fn perform(core: &mut Core, caller: &Caller, name: &str, words: &[Vec<u8>]) -> Result<Reply, Reply> {
    let data = &mut core.data;
    Ok(match (name, words) {
        ("DEL", keys) => count(keys.iter().filter(|key| data.delete(key)).count()),
        ("EXISTS", keys) => count(keys.iter().filter(|key| data.get(key).is_some()).count()),
        ("GET", [key]) => data.text(key)?.map_or(Reply::Nil, Reply::text),
        ("PEXPIRE", [key, ms]) => Reply::Int(data.last(key, integer(ms)?).into()),
        ("PTTL", [key]) => Reply::Int(data.remaining(key)),
        ("SET", [key, value, options @ ..]) => set(data, key, value, options)?,
        ("TIME", []) => {
            let parts = [data.now / 1_000_000, data.now % 1_000_000];
            Reply::Array(parts.map(|part| Reply::text(part.to_string())).to_vec())
        }
        ("ZADD", [key, xx, ch, score, member]) if xx == b"XX" && ch == b"CH" => {
            let score: f64 = number(score, "a valid float")?;
            let old =
                data.change(key, |members| members.get_mut(member).map(|old| std::mem::replace(old, score)))?;
            Reply::Int(old.is_some_and(|old| old.total_cmp(&score).is_ne()).into())
        }
        ("ZADD", [key, xx, incr, zero, member]) if xx == b"XX" && incr == b"INCR" && zero == b"0" => {
            let score = data.read(key, |members: &Map| members.get(member).copied())?;
            score.map_or(Reply::Nil, |score| Reply::text(format!("{score}")))
        }
        ("ZCARD", [key]) => count(data.read(key, |members: &Map| members.len())?),
        ("ZADD", [key, rest @ ..]) if matches!(rest.len() - usize::from(starts_with_ch(rest)), 2 | 4) => {
            let counts_changes = starts_with_ch(rest);
            let pairs = &rest[usize::from(counts_changes)..];
            let scored =
                pairs.chunks(2).map(|pair| Ok((pair[1].clone(), number(&pair[0], "a valid float")?)));
            let scored: Vec<(Vec<u8>, f64)> = scored.collect::<Result<_, Reply>>()?;
            count(data.change(key, |members| {
                let counts = |(member, score): &(Vec<u8>, f64)| {
                    let old = members.insert(member.clone(), *score);
                    usize::from(old.is_none_or(|old| counts_changes && old.total_cmp(score).is_ne()))
                };
                scored.iter().map(counts).sum()
            })?)
        }
        ("ZSCORE", [key, member]) => {
            let score = data.read(key, |members: &Map| members.get(member).copied())?;
            score.map_or(Reply::Nil, |score| Reply::text(format!("{score}")))
        }
        ("ZCOUNT", [key, min, max]) => {
            let scores = (bound(min)?, bound(max)?);
            count(data.read(key, |members: &Map| {
                members.values().filter(|score| scores.contains(*score)).count()
            })?)
        }
        ("ZRANGE", [key, from, to, by, options @ ..]) if by == b"BYSCORE" => {
            range_by_score(data, key, [from, to], options)?
        }
        ("ZRANGE", [key, first, last, scores @ ..]) => {
            let (first, last) = (integer(first)?, integer(last)?);
            data.read(key, |members: &Map| range(members, first, last, !scores.is_empty()))?
        }
        ("ZREM", [key, removed @ ..]) => count(data.change(key, |members: &mut Map| {
            removed.iter().filter(|member| members.remove(*member).is_some()).count()
        })?),
        ("EVAL" | "EVALSHA", [script, keys, words @ ..]) => {
            let known = if name == "EVAL" {
                let (code, hash) = lua::named(script);
                core.scripts.entry(Arc::clone(&hash)).or_insert(code);
                core.scripts.get_key_value(&hash)
            } else {
                core.scripts.get_key_value(&*text(script).to_lowercase())
            };
            let no_script = || Reply::error("NOSCRIPT No matching script. Please use EVAL.");
            let (hash, code) =
                known.map(|(hash, code)| (hash.clone(), code.clone())).ok_or_else(no_script)?;
            let caller = Caller { session: caller.session, in_script: true, has_written: false };
            lua::eval(core, caller, (&hash, &code), words.split_at(number(keys, "an integer")?))
        }
        ("PUBLISH", [channel, message]) => publish(core, channel, message),
        ("PUBSUB", [_, channels @ ..]) => {
            let pair = |channel: &Vec<u8>| [Reply::text(channel), count(heard(core, channel).len())];
            Reply::Array(channels.iter().flat_map(pair).collect())
        }
        _ => return connection(core, caller, name, words),
    })
}

fn set(data: &mut Data, key: &[u8], value: &[u8], options: &[Vec<u8>]) -> Result<Reply, Reply> {
    let (is_new_only, options) = match options {
        [first, rest @ ..] if first == b"NX" => (true, rest),
        options => (false, options),
    };
    let (ends, options) = match options {
        [unit, ms, rest @ ..] if unit == b"PX" => {
            let ms = integer(ms)?;
            let at = (data.now / 1000).checked_add_signed(ms).filter(|_| ms > 0);
            let invalid = || Reply::error("ERR invalid expire time in 'set' command");
            (Some(at.ok_or_else(invalid)?), rest)
        }
        [keep, rest @ ..] if keep == b"KEEPTTL" => (data.ends(key), rest),
        options => (None, options),
    };
    let before = match options {
        [] => None,
        [option] if option == b"GET" => Some(data.text(key)?.map_or(Reply::Nil, Reply::text)),
        _ => return Err(Reply::error("ERR syntax error")),
    };
    if is_new_only && data.get(key).is_some() {
        return Ok(before.unwrap_or(Reply::Nil));
    }
    data.set(key, value.to_vec(), ends);
    Ok(before.unwrap_or(Reply::Status("OK")))
}

/// Parses one end of a range of scores.
fn bound(word: &[u8]) -> Result<Bound<f64>, Reply> {
    match word.strip_prefix(b"(") {
        Some(score) => number(score, "a valid float").map(Bound::Excluded),
        None => number(word, "a valid float").map(Bound::Included),
    }
}

/// Performs `ZRANGE key from to BYSCORE [REV] LIMIT offset count [WITHSCORES]`.
fn range_by_score(
    data: &mut Data,
    key: &[u8],
    [from, to]: [&Vec<u8>; 2],
    options: &[Vec<u8>],
) -> Result<Reply, Reply> {
    let is_reversed = options.first().is_some_and(|option| option == b"REV");
    let [_limit, offset, most, with_scores @ ..] = &options[usize::from(is_reversed)..] else {
        return Err(Reply::error("ERR syntax error"));
    };
    let scores = if is_reversed { (bound(to)?, bound(from)?) } else { (bound(from)?, bound(to)?) };
    let (offset, most) = (number(offset, "an integer")?, number(most, "an integer")?);
    data.read(key, |members: &Map| {
        let mut inside = in_order(members);
        inside.retain(|(_, score)| scores.contains(score));
        if is_reversed {
            inside.reverse();
        }
        let shown = inside.into_iter().skip(offset).take(most).flat_map(|(member, score)| {
            [Some(Reply::text(member)), with_scores.first().map(|_| Reply::text(format!("{score}")))]
        });
        Reply::Array(shown.flatten().collect())
    })
}

/// The members from one place to another. A place below 0 is counted from the end.
fn range(members: &Map, first: i64, last: i64, with_scores: bool) -> Reply {
    let length = i64::try_from(members.len()).unwrap_or(i64::MAX);
    let [first, last] = [first, last].map(|at| if at < 0 { at + length } else { at });
    let inside = (0..).zip(in_order(members)).filter(|(at, _)| (first..=last).contains(at));
    let shown = |(_, (member, score)): (i64, (&Vec<u8>, f64))| {
        [Some(Reply::text(member)), with_scores.then(|| Reply::text(format!("{score}")))]
            .into_iter()
            .flatten()
    };
    Reply::Array(inside.flat_map(shown).collect())
}

/// The sessions that are subscribed to a channel.
fn heard(core: &Core, channel: &[u8]) -> Vec<Session> {
    let heard = core.sessions.iter().filter(|(_, client)| client.channels.contains(channel));
    heard.map(|(session, _)| *session).collect()
}

fn publish(core: &mut Core, channel: &[u8], message: &[u8]) -> Reply {
    let told = heard(core, channel);
    for session in &told {
        let words = ["message".as_bytes(), channel, message].map(Reply::text);
        core.messages.push((*session, Reply::Push(words.to_vec())));
    }
    let heard = count(told.len());
    // A hand-over has several words. The check of a server publishes an empty message.
    if message.contains(&b' ') {
        core.handed_over.push(HandOver { channel: channel.to_vec(), message: message.to_vec(), told });
    }
    heard
}

/// The commands about the connection and the server.
fn connection(core: &mut Core, caller: &Caller, name: &str, words: &[Vec<u8>]) -> Result<Reply, Reply> {
    let client = core.sessions.entry(caller.session).or_default();
    let upper: Vec<_> = words.iter().map(|word| text(word).to_uppercase()).collect();
    let upper: Vec<_> = upper.iter().map(String::as_str).collect();
    Ok(match (name, &upper[..]) {
        ("PING", []) => Reply::Status("PONG"),
        ("SUBSCRIBE", _) if !caller.in_script => {
            for channel in words {
                client.channels.insert(channel.clone());
                let subscriptions = count(client.channels.len());
                let words = vec![Reply::text("subscribe"), Reply::text(channel), subscriptions];
                core.messages.push((caller.session, Reply::Push(words)));
            }
            Reply::None
        }
        ("HELLO", version) => {
            client.is_resp3 |= version.first() == Some(&"3");
            let role = if core.read_only { "replica" } else { "master" };
            let fields = [("server", "redis"), ("version", "7.0.15"), ("mode", "standalone"), ("role", role)];
            Reply::Map(fields.map(|(name, value)| (Reply::text(name), Reply::text(value))).to_vec())
        }
        ("CLIENT", ["TRACKING", "ON", "OPTIN", ..]) => {
            client.tracks = true;
            Reply::Status("OK")
        }
        ("CLIENT", ["CACHING", "YES"]) => {
            client.caching = true;
            Reply::Status("OK")
        }
        ("CLIENT", ["SETINFO" | "SETNAME", ..]) => Reply::Status("OK"),
        ("CONFIG", ["GET", ..]) => Reply::Map(vec![(Reply::text(&words[1]), Reply::text(""))]),
        ("ROLE", []) if core.read_only => {
            let words = [Reply::text("slave"), Reply::text("primary"), Reply::Int(6379)];
            Reply::Array([&words[..], &[Reply::text("connected"), Reply::Int(0)]].concat())
        }
        ("ROLE", []) => Reply::Array(vec![Reply::text("master"), Reply::Int(0), Reply::Array(Vec::new())]),
        ("WAIT", _) => Reply::Int(0),
        ("INFO", _) => {
            let uptime = core.data.now.saturating_sub(core.started) / 1_000_000;
            let role = if core.read_only { "slave" } else { "master" };
            Reply::text(format!(
                "# Server\r\nredis_version:7.0.15\r\nredis_mode:standalone\r\nrun_id:{:040x}\r\n\
                 uptime_in_seconds:{uptime}\r\n# Memory\r\nmaxmemory:0\r\nmaxmemory_policy:noeviction\r\n\
                 # Persistence\r\nloading:0\r\naof_enabled:1\r\n# Replication\r\nrole:{role}\r\n",
                core.run_id
            ))
        }
        _ => {
            core.unknown.insert(format!("{name} {}", upper.join(" ")));
            return Err(Reply::error(format!("ERR unknown command '{name}'")));
        }
    })
}

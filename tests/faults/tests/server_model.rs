//! The server of the simulation answers as a real one does, to random commands and to those that distlock
//! sends.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    time::{SystemTime, UNIX_EPOCH},
};

use faults::{
    chance::Chance,
    simulate::{
        plan::{Kinds, Plan},
        play,
        server::{Server, data::Value, resp::Reply},
    },
};
use test_support::RedisServer;

type Words = Vec<Vec<u8>>;

const KEYS: [&str; 3] = ["one", "two", "three"];
/// What locks have as their values: owner tokens with labels.
const OWNERS: [&str; 4] = [
    "11111111-1111-8111-8111-111111111111 one",
    "22222222-2222-8222-8222-222222222222 one",
    "33333333-3333-8333-8333-333333333333 two",
    "44444444-4444-8444-8444-444444444444 two",
];
/// The end of the token that owns a lock for its readers. The token starts with the server's time.
const STAND_IN: &str = "-8000-000000000000";
/// The first has a subscriber.
const CHANNELS: [&str; 2] = ["lock:\u{1f}heard", "lock:\u{1f}unheard"];
/// What the model's session of the test is called.
const SESSION: u64 = 1;
const SUBSCRIBER: u64 = 2;

/// A client of the second version of the protocol, which hides nothing of an answer.
struct Client(BufReader<TcpStream>);

impl Client {
    fn of(server: &RedisServer) -> Self {
        Self(BufReader::new(TcpStream::connect(("127.0.0.1", server.port())).unwrap()))
    }

    fn command(&mut self, words: &[Vec<u8>]) -> Reply {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend(format!("${}\r\n", word.len()).into_bytes());
            bytes.extend(word);
            bytes.extend(b"\r\n");
        }
        self.0.get_mut().write_all(&bytes).unwrap();
        read(&mut self.0)
    }

    fn text_command(&mut self, words: &str) -> Reply {
        self.command(&words_of(words))
    }
}

/// Reads an answer of the second version.
fn read(from: &mut impl BufRead) -> Reply {
    let mut head = String::new();
    from.read_line(&mut head).unwrap();
    let (kind, rest) = head.trim_end().split_at(1);
    match kind {
        "+" => Reply::Bulk(rest.into()),
        "-" => Reply::Error(rest.split(' ').next().unwrap().to_owned()),
        ":" => Reply::Int(rest.parse().unwrap()),
        "$" | "*" if rest == "-1" => Reply::Nil,
        "$" => {
            let mut text = vec![0; rest.parse::<usize>().unwrap() + 2];
            from.read_exact(&mut text).unwrap();
            text.truncate(text.len() - 2);
            Reply::Bulk(text)
        }
        "*" => Reply::Array((0..rest.parse().unwrap()).map(|_| read(from)).collect()),
        _ => panic!("{head}"),
    }
}

fn words_of(text: &str) -> Words {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros().try_into().unwrap()
}

/// The model and a real server, side by side.
struct Pair {
    real: Client,
    model: Server,
    /// A port on which nobody answers, for a server that is to be a replica.
    primary: TcpListener,
    chance: Chance,
    done: Vec<String>,
}

impl Pair {
    fn new(server: &RedisServer, seed: u64) -> Self {
        let mut real = Client::of(server);
        for words in ["REPLICAOF NO ONE", "CONFIG SET maxmemory 0", "FLUSHALL", "SCRIPT FLUSH"] {
            assert!(!real.text_command(words).is_error());
        }
        let mut model = Server::default();
        model.connected(SESSION);
        model.connected(SUBSCRIBER);
        model.core.data.now = now();
        model.handle(SUBSCRIBER, &["SUBSCRIBE", CHANNELS[0]].map(|word| word.as_bytes().to_vec()));
        model.core.messages.clear();
        let primary = TcpListener::bind("127.0.0.1:0").unwrap();
        Self { real, model, primary, chance: Chance::new(seed, 9), done: Vec::new() }
    }

    /// Sends a command to both, and compares the answers.
    fn send(&mut self, words: &Words) {
        self.done.push(words.iter().map(|word| shown(word)).collect::<Vec<_>>().join(" "));
        let theirs = self.real.command(words);
        self.model.core.data.now = now();
        let reply = self.model.handle(SESSION, words);
        let mut bytes = Vec::new();
        reply.encode(false, &mut bytes);
        let ours = read(&mut &bytes[..]);
        assert!(
            are_alike(&theirs, &ours),
            "{:#?}\n\nthe server answers {theirs:?}, the model {ours:?}",
            &self.done[self.done.len().saturating_sub(25)..]
        );
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        (*self.chance.pick(&choices.iter().collect::<Vec<_>>())).to_string()
    }

    /// Compares all that both keep.
    fn compare_data(&mut self) {
        let Reply::Array(names) = self.real.text_command("KEYS *") else { panic!("KEYS answers names") };
        let theirs: BTreeSet<_> = names.iter().map(|name| format!("{name:?}")).collect();
        self.model.core.data.now = now();
        self.model.lapse();
        let names: Vec<_> = self.model.core.data.keys().cloned().collect();
        let ours = names.iter().map(|name| format!("{:?}", Reply::text(name))).collect();
        assert_eq!(theirs, ours, "{:#?}", &self.done[self.done.len().saturating_sub(10)..]);
        for name in names {
            for command in [&["PTTL"][..], &["ZRANGE", "0", "-1"], &["GET"]] {
                let mut words: Words = command.iter().map(|word| word.as_bytes().to_vec()).collect();
                words.insert(1, name.clone());
                self.send(&words);
            }
        }
    }

    /// Changes the state of both servers.
    fn change_state(&mut self) {
        let replicaof = format!("REPLICAOF 127.0.0.1 {}", self.primary.local_addr().unwrap().port());
        let (words, memory, replica) = match self.chance.below(4) {
            0 => ("CONFIG SET maxmemory 1", true, self.model.core.read_only),
            1 => (&*replicaof, self.model.core.out_of_memory, true),
            2 => ("REPLICAOF NO ONE", self.model.core.out_of_memory, false),
            _ => ("CONFIG SET maxmemory 0", false, self.model.core.read_only),
        };
        self.done.push(words.to_owned());
        assert!(!self.real.text_command(words).is_error());
        (self.model.core.out_of_memory, self.model.core.read_only) = (memory, replica);
    }
}

fn shown(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(60)]).replace('\u{1f}', "|")
}

/// Whether two answers are the same, apart from what depends on the time at which each was given.
fn are_alike(one: &Reply, other: &Reply) -> bool {
    match (one, other) {
        (Reply::Array(one), Reply::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| are_alike(one, other))
        }
        (Reply::Int(one), Reply::Int(other)) => are_alike_numbers(*one, *other),
        (Reply::Bulk(one), Reply::Bulk(other)) => {
            let words =
                |text: &[u8]| String::from_utf8_lossy(text).split(' ').map(str::to_owned).collect::<Vec<_>>();
            let (one, other) = (words(one), words(other));
            let alike = |(one, other): (&String, &String)| match (one.parse(), other.parse()) {
                (Ok(one), Ok(other)) => are_alike_numbers(one, other),
                _ => one == other || (one.ends_with(STAND_IN) && other.ends_with(STAND_IN)),
            };
            one.len() == other.len() && one.iter().zip(&other).all(alike)
        }
        (one, other) => one == other,
    }
}

/// Times differ by as much as the test was held up between the two answers.
fn are_alike_numbers(one: i64, other: i64) -> bool {
    let allowed = match one.min(other) {
        100_000_000_000.. => 60_000_000,
        100.. => 60_000,
        _ => 0,
    };
    one.abs_diff(other) <= allowed
}

/// A command drawn from all that the model knows, over few keys, so that they meet.
fn random_command(pair: &mut Pair) -> Words {
    let key = pair.pick(&KEYS);
    let other = pair.pick(&KEYS);
    let member = pair.pick(&["a", "b", "c", "9"]);
    let value = pair.pick(&["", "7", "text", "1 2 3", "-4"]);
    let number = pair.pick(&["0", "1", "-1", "2.5", "5", "x", "-2"]);
    // No key lapses between the answers of the two servers.
    let ttl = pair.pick(&["0", "-1", "2.5", "x", "100000"]);
    let forms = [
        "GET K",
        "SET K V",
        "SET K V NX PX 100000",
        "SET K V PX T",
        "SET K V KEEPTTL",
        "SET K V PX 100000 GET",
        "DEL K",
        "DEL K O",
        "EXISTS K O K",
        "PTTL K",
        "PEXPIRE K 100000",
        "PEXPIRE K T",
        "ZADD K N M",
        "ZADD K XX CH N M",
        "ZADD K XX INCR 0 M",
        "ZADD K N M 7 b",
        "ZADD K CH N M",
        "ZADD K CH N M 7 b",
        "ZCARD K",
        "ZCOUNT K N +inf",
        "ZSCORE K M",
        "ZRANGE K 5 (-2 BYSCORE REV LIMIT 0 1",
        "ZRANGE K N (5 BYSCORE LIMIT 0 1 WITHSCORES",
        "ZRANGE K -1 -1 WITHSCORES",
        "ZRANGE K -inf N BYSCORE LIMIT 0 2",
        "ZRANGE K N 5 BYSCORE LIMIT 1 128",
        "ZRANGE K 0 0",
        "ZRANGE K 0 -1",
        "ZRANGE K N N",
        "ZRANGE K 0 -1 WITHSCORES",
        "ZRANGE K 0 0 WITHSCORES",
        "ZREM K M",
        "ZREM K a b c 9",
        "PUBSUB NUMSUB lock:\u{1f}heard lock:\u{1f}unheard",
        "PUBLISH lock:\u{1f}heard V",
        "PING",
        "GET",
        "EVALSHA 0000000000000000000000000000000000000000 0",
        "NOSUCHCOMMAND",
    ];
    let form = pair.pick(&forms);
    let word = |word: &str| match word {
        "K" => key.clone(),
        "O" => other.clone(),
        "M" => member.clone(),
        "V" => value.clone(),
        "N" => number.clone(),
        "T" => ttl.clone(),
        word => word.to_owned(),
    };
    form.split(' ').map(|each| word(each).into_bytes()).collect()
}

#[test]
fn random_commands_are_answered_as_by_a_real_server() {
    let server = RedisServer::start();
    let mut subscriber = Client::of(&server);
    subscriber.command(&["SUBSCRIBE", CHANNELS[0]].map(|word| word.as_bytes().to_vec()));
    for seed in 0..20 {
        let mut pair = Pair::new(&server, seed);
        for step in 0..150 {
            if step % 30 == 29 {
                pair.change_state();
            }
            let words = random_command(&mut pair);
            pair.send(&words);
        }
        pair.compare_data();
    }
}

/// What distlock sends in some schedules, without what is about a connection.
fn sent_by_distlock(kinds: Kinds) -> Vec<Words> {
    let mut all = Vec::new();
    for seed in 0..15 {
        all.extend(play(&Plan::draw(seed).with(kinds), true).sent);
    }
    let mut texts = std::collections::BTreeMap::new();
    for words in all.iter().filter(|words| words[0] == b"EVAL") {
        let hash = redis::Script::new(std::str::from_utf8(&words[1]).unwrap()).get_hash().to_owned();
        texts.insert(hash.into_bytes(), words[1].clone());
    }
    let mut kept = Vec::new();
    for mut words in all {
        // By its text, because another server may have it.
        if words[0] == b"EVALSHA" && texts.contains_key(&words[1]) {
            (words[0], words[1]) = (b"EVAL".to_vec(), texts[&words[1]].clone());
        }
        if matches!(&*words[0], b"EVAL" | b"SET" | b"GET" | b"PTTL" | b"EXISTS") {
            kept.push(words);
        }
    }
    assert!(texts.len() >= 5, "schedules use the scripts: {}", texts.len());
    kept
}

/// Whether it is an owner token with a label.
fn is_owner(word: &[u8]) -> bool {
    let word = String::from_utf8_lossy(word);
    word.split_once(' ').is_some_and(|(token, _)| token.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}

/// The same command for one of few owners and one of two channels.
fn with_few_owners(pair: &mut Pair, words: &Words) -> Words {
    let mut words = words.clone();
    for (at, word) in words.iter_mut().enumerate().skip(2) {
        // An entry has an owner, three times, a number and a channel.
        let text = String::from_utf8_lossy(word).into_owned();
        let entry: Vec<_> = text.split(' ').collect();
        if let [token, label, waited, _, lasts, places, _] = entry[..]
            && is_owner(format!("{token} {label}").as_bytes())
        {
            let (owner, channel) = (pair.pick(&OWNERS), pair.pick(&CHANNELS));
            let lasts = if lasts == "0" { "0" } else { "400000" };
            // Long enough that the order does not depend on when each server was asked.
            let waited = if waited == "0" { "0" } else { "400000000" };
            *word = format!("{owner} {waited} 400000 {lasts} {places} {channel}").into_bytes();
        } else if is_owner(word) {
            *word = pair.pick(&OWNERS).into_bytes();
        } else if at > 2 && word.iter().all(u8::is_ascii_digit) && word.len() < 7 && !word.is_empty() {
            // A time: no lease lapses while the test is held up. The third word of EVAL is no time.
            *word = b"400000".to_vec();
        }
    }
    words
}

#[test]
fn the_real_scripts_are_answered_as_by_a_real_server() {
    compare_scripts(&sent_by_distlock(Kinds::Plain));
}

#[test]
fn the_script_of_readers_runs_as_on_a_real_server() {
    let sent = sent_by_distlock(Kinds::Shared);
    assert!(sent.iter().flatten().any(|word| word == b"renew"), "a reader renews its lease");
    compare_scripts(&sent);
}

/// Sends random commands from `sent` to the model and to a real server, and compares the replies.
fn compare_scripts(sent: &[Words]) {
    let server = RedisServer::start();
    let mut subscriber = Client::of(&server);
    subscriber.command(&["SUBSCRIBE", CHANNELS[0]].map(|word| word.as_bytes().to_vec()));
    for seed in 0..20 {
        let mut pair = Pair::new(&server, seed);
        for step in 0..120 {
            if step % 40 == 39 {
                pair.change_state();
            }
            let words = pair.chance.pick(sent);
            let words = with_few_owners(&mut pair, &words);
            pair.send(&words);
            // A waiter that has been silent for long.
            if pair.chance.one_in(15) && !pair.model.core.read_only && !pair.model.core.out_of_memory {
                make_old(&mut pair);
            }
        }
        pair.compare_data();
    }
}

/// Moves the arrival of a queue's first waiter into the past.
fn make_old(pair: &mut Pair) {
    let queue =
        pair.model.core.data.keys().find(|name| name.windows(2).any(|pair| pair == [0x1f, b'w'])).cloned();
    let Some(queue) = queue else { return };
    let Some(Value::Sorted(members)) = pair.model.core.data.peek(&queue) else { return };
    let Some(first) = members.keys().next().cloned() else { return };
    pair.send(&vec![b"ZADD".to_vec(), queue, b"1700000000000000".to_vec(), first]);
}

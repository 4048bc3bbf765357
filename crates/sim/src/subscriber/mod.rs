//! A client that caches values with client tracking and subscribes to Pub/Sub channels (R18). `kinds` has its
//! configuration and history.
//!
//! It writes and deletes keys with scripts that number all changes from one counter, so each value is the
//! number of the change that wrote it: see [`check_cached`](quorate_checkers::check_cached). From replies and
//! messages it tracks the newest state that its connection has seen. It pipelines only the commands of one
//! step, and waits for their replies before the next step.

mod kinds;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_checkers::{CachedValue, KeyEffect, Message, Notice, Promise, Violation};
use quorate_resp::Value;

use crate::client::{Incoming, SimClient};

pub(crate) use kinds::CacheEntry;
pub use kinds::{Caching, Published, Record, SubscriberOptions, Subscription, Wipe, key_changes};

/// A dedicated database for all its keys, so that it can be flushed and swapped.
pub(crate) const DB: &str = "9";
/// The other database of SWAPDB.
const OTHER_DB: &str = "10";
/// The pattern for the database's keyspace notifications.
pub const KEYSPACE_PATTERN: &str = "__keyspace@9__:*";
/// The pattern for the database's keyevent notifications.
pub const KEYEVENT_PATTERN: &str = "__keyevent@9__:*";
/// The channel on which each change publishes its number and kind, in the same log entry.
pub const CHANGES: &str = "t:did";
/// Counts the changes of all keys.
const CHANGE_COUNTER: &[u8] = b"t:clock";
/// Counts the messages published through the log.
const LOG_MESSAGE_COUNTER: &[u8] = b"t:told";
/// The channel of those messages.
const LOG_CHANNEL: &str = "t:log";
const WRITE: &str = "local n = redis.call('INCR', KEYS[1]) redis.call('SET', KEYS[2], n, unpack(ARGV)) \
    redis.call('PUBLISH', 't:did', n .. ' set ' .. KEYS[2]) return n";
const REMOVE: &str = "local n = redis.call('INCR', KEYS[1]) local removed = redis.call('DEL', KEYS[2]) == 1 \
    redis.call('PUBLISH', 't:did', n .. (removed and ' del ' or ' none ') .. KEYS[2]) return n";
/// Flushes or swaps the database and preserves the counters. Returns the values that exist afterwards.
const WIPE: &str = "local n = redis.call('INCR', KEYS[1]) local told = redis.call('GET', KEYS[2]) \
    redis.call(unpack(ARGV)) redis.call('SET', KEYS[1], n) if told then redis.call('SET', KEYS[2], told) end \
    redis.call('PUBLISH', 't:did', n .. ' wiped ') return {n, redis.call('MGET', unpack(KEYS, 3))}";
const READ: &str = "return redis.call('MGET', KEYS[1], KEYS[2])";
const PUBLISH_IN_LOG: &str =
    "local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', ARGV[1], n) return n";
/// Prefixes of the errors that a client may get during faults.
pub(crate) const ERRORS: [&str; 9] = [
    "CLUSTERDOWN NOQUORUM ",
    "CLUSTERDOWN HELD ",
    "UNKNOWN ",
    "CLUSTERDOWN OVERLOADED ",
    "LOADING ",
    "MISCONF ",
    "OOM ",
    "EXECABORT ",
    "ERR Protocol error: unauth",
];

/// A command that awaits its reply.
enum Pending {
    /// A command that sets up the connection.
    Setup,
    /// A command that only prepares a later one.
    Preamble,
    /// A read. `own` is the client's newest change that was acknowledged before it.
    Get {
        key: String,
        own: u64,
        keeps: bool,
    },
    /// A read that goes through the log.
    GetInLog {
        key: String,
    },
    /// A read by a script.
    GetByScript {
        key: String,
    },
    Change {
        key: String,
        removes: bool,
    },
    Wipe {
        keys: Vec<String>,
    },
    Publish {
        at: usize,
    },
    PublishInLog,
}

/// A RESP3 client that caches values, subscribes to channels, and records both for the checkers.
pub struct Subscriber {
    client: SimClient,
    id: u64,
    node: usize,
    options: SubscriberOptions,
    /// The number of unconfirmed subscriptions.
    unconfirmed: usize,
    /// The subscribe commands were sent.
    has_subscribed: bool,
    pending: VecDeque<Pending>,
    copies: BTreeMap<String, CacheEntry>,
    /// The newest state that the connection has seen.
    known: u64,
    /// The client's newest acknowledged change.
    own: u64,
    /// When the setup finished.
    ready: Option<Duration>,
    /// The setup failed because the node was not ready.
    has_failed: bool,
    /// Messages published through the log are recorded.
    follows_log: bool,
    /// See [`Self::sharded`].
    is_sharded: bool,
    /// Cached keys that a reply has shown to be stale. Each has the number of replies that may still precede
    /// its invalidation, and the violation to report otherwise.
    awaited_invalidations: BTreeMap<String, (usize, Violation)>,
    record: Record,
}

impl Subscriber {
    /// Creates a subscriber with its own connection to `node`. `id` must be unique.
    pub fn new(mut client: SimClient, id: u64, node: usize, options: SubscriberOptions) -> Self {
        let mut pending = VecDeque::new();
        let mut begin = |words: &[&str]| {
            client.send(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
            pending.push_back(Pending::Setup);
        };
        begin(&["HELLO", "3"]);
        // A node that has just started fails the PING.
        begin(&["PING"]);
        begin(&["SELECT", DB]);
        if options.readonly {
            begin(&["READONLY"]);
        }
        let mut words = vec!["CLIENT", "TRACKING", "ON"];
        match options.caching {
            Caching::No => words.clear(),
            Caching::Default => {}
            Caching::Broadcast => words.extend(["BCAST", "PREFIX", "t:k"]),
            Caching::OptIn => words.push("OPTIN"),
            Caching::OptOut => words.push("OPTOUT"),
        }
        if !words.is_empty() {
            words.extend(options.noloop.then_some("NOLOOP"));
            begin(&words);
        }
        let unconfirmed = options.subscriptions.len() + 1;
        Self {
            client,
            id,
            node,
            options,
            unconfirmed,
            has_subscribed: false,
            pending,
            copies: BTreeMap::new(),
            known: 0,
            own: 0,
            ready: None,
            has_failed: false,
            follows_log: true,
            is_sharded: false,
            awaited_invalidations: BTreeMap::new(),
            record: Record::default(),
        }
    }

    fn subscribe(&mut self) {
        self.has_subscribed = true;
        for subscription in
            self.options.subscriptions.iter().copied().chain([Subscription::Channel(LOG_CHANNEL)])
        {
            let (command, name) = match subscription {
                Subscription::Channel(name) => ("SUBSCRIBE", name),
                Subscription::Pattern(name) => ("PSUBSCRIBE", name),
                Subscription::Shard(name) => ("SSUBSCRIBE", name),
            };
            self.client.send_for_pushes(&[command.as_bytes(), name.as_bytes()]);
        }
    }

    /// The node that it is connected to.
    #[must_use]
    pub fn node(&self) -> usize {
        self.node
    }

    /// The configuration of this subscriber.
    #[must_use]
    pub fn options(&self) -> &SubscriberOptions {
        &self.options
    }

    /// The time at which tracking and all subscriptions were set up.
    #[must_use]
    pub fn ready(&self) -> Option<Duration> {
        self.ready
    }

    /// Whether the client is ready and has no command in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.ready.is_some() && self.pending.is_empty()
    }

    /// Whether the connection has closed or its setup failed.
    pub fn is_closed(&mut self) -> bool {
        self.has_failed || self.client.ended().is_some()
    }

    /// The history recorded so far.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Records a gap: the node skipped log entries, so messages published through the log may be missing.
    pub fn forget_log(&mut self) {
        self.record.log_messages.clear();
        self.note(Notice::Gap);
    }

    /// Sets whether the cluster has several shards. There a read of a locked key goes through the log, so the
    /// invalidations of the same entry arrive just after its reply.
    #[must_use]
    pub fn sharded(self, is_sharded: bool) -> Self {
        Self { is_sharded, ..self }
    }

    /// Stops recording messages published through the log.
    pub fn stop_following(&mut self) {
        self.follows_log = false;
    }

    /// The number of cached values.
    #[must_use]
    pub fn copies(&self) -> usize {
        self.copies.len()
    }

    /// Reads a key, and caches the value if caching is on.
    pub fn get(&mut self, key: &str) {
        self.read(key, true);
    }

    /// Reads a key to compare it with the cached value. The read is not cached if the tracking mode allows
    /// that.
    pub fn compare(&mut self, key: &str) {
        self.read(key, false);
    }

    fn read(&mut self, key: &str, keeps: bool) {
        let keeps = match (self.options.caching, keeps) {
            (Caching::No, _) => false,
            (Caching::OptIn, true) => self.send_preamble(&["CLIENT", "CACHING", "YES"]),
            (Caching::OptIn, false) => false,
            (Caching::OptOut, false) => !self.send_preamble(&["CLIENT", "CACHING", "NO"]),
            _ => true,
        };
        self.send(&["MGET", "t:clock", key], Pending::Get { key: key.to_owned(), own: self.own, keeps });
    }

    /// Reads a key in MULTI/EXEC.
    pub fn get_in_log(&mut self, key: &str) {
        if self.options.caching == Caching::OptIn {
            self.send_preamble(&["CLIENT", "CACHING", "YES"]);
        }
        self.send_preamble(&["MULTI"]);
        self.send_preamble(&["MGET", "t:clock", key]);
        self.send(&["EXEC"], Pending::GetInLog { key: key.to_owned() });
    }

    /// Reads a key with a read-only script, sent as EVAL_RO if `ro`.
    pub fn get_by_script(&mut self, key: &str, ro: bool) {
        if self.options.caching == Caching::OptIn {
            self.send_preamble(&["CLIENT", "CACHING", "YES"]);
        }
        let command = if ro { "EVAL_RO" } else { "EVAL" };
        self.send(&[command, READ, "2", "t:clock", key], Pending::GetByScript { key: key.to_owned() });
    }

    /// Flushes or swaps the database, and records the resulting values of `keys`.
    pub fn wipe(&mut self, how: Wipe, keys: &[String]) {
        let count = (keys.len() + 2).to_string();
        let mut words = vec!["EVAL", WIPE, &count, "t:clock", "t:told"];
        words.extend(keys.iter().map(String::as_str));
        match how {
            Wipe::Database => words.push("FLUSHDB"),
            Wipe::All => words.push("FLUSHALL"),
            Wipe::Swap => words.extend(["SWAPDB", DB, OTHER_DB]),
        }
        self.send(&words, Pending::Wipe { keys: keys.to_vec() });
    }

    /// Writes a key, with a TTL of `ms` milliseconds if given.
    pub fn write(&mut self, key: &str, ms: Option<u32>) {
        let ms = ms.map(|ms| ms.to_string());
        let mut words = vec!["EVAL", WRITE, "2", "t:clock", key];
        if let Some(ms) = &ms {
            words.extend(["PX", ms]);
        }
        self.change(&words, key, false);
    }

    /// Removes a key.
    pub fn remove(&mut self, key: &str) {
        self.change(&["EVAL", REMOVE, "2", "t:clock", key], key, true);
    }

    fn change(&mut self, words: &[&str], key: &str, removes: bool) {
        debug_assert_eq!(words[3].as_bytes(), CHANGE_COUNTER);
        if self.options.noloop {
            self.invalidate(key);
        }
        self.send(words, Pending::Change { key: key.to_owned(), removes });
    }

    /// Publishes a message that carries the number of this connection's newest acknowledged change.
    pub fn publish(&mut self, channel: &str, sharded: bool, now: Duration) {
        let number = self.record.published.len() as u64 + 1;
        let body = format!("{}:{number}:{}", self.id, self.own);
        let message = Message { channel: channel.to_owned(), publisher: self.id, number };
        self.record.published.push(Published { message, node: self.node, at: now, is_acknowledged: false });
        let command = if sharded { "SPUBLISH" } else { "PUBLISH" };
        self.send(&[command, channel, &body], Pending::Publish { at: self.record.published.len() - 1 });
    }

    /// Publishes a message from a script, so that it goes through the log.
    pub fn publish_in_log(&mut self) {
        let counter = std::str::from_utf8(LOG_MESSAGE_COUNTER).expect("ASCII");
        self.send(&["EVAL", PUBLISH_IN_LOG, "1", counter, LOG_CHANNEL], Pending::PublishInLog);
    }

    fn send_preamble(&mut self, words: &[&str]) -> bool {
        self.send(words, Pending::Preamble);
        true
    }

    fn send(&mut self, words: &[&str], pending: Pending) {
        self.client.send(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        self.pending.push_back(pending);
    }

    /// Processes what has arrived. Fails if a cached value differs from the node's reply and was not
    /// invalidated.
    pub fn poll(&mut self, now: Duration) -> Result<(), Violation> {
        while let Some(incoming) = self.client.receive() {
            match incoming {
                Incoming::Push(parts) => self.on_push(&parts, now),
                Incoming::Reply(reply) => self.on_reply(&reply, now)?,
            }
            if self.ready.is_none() && self.pending.is_empty() && !self.has_failed {
                match (self.has_subscribed, self.unconfirmed) {
                    (false, _) => self.subscribe(),
                    (true, 0) => self.ready = Some(now),
                    (true, _) => {}
                }
            }
        }
        Ok(())
    }

    fn on_push(&mut self, parts: &[Value], now: Duration) {
        let texts: Vec<&str> = parts.iter().filter_map(Value::as_str).collect();
        match (texts.first().copied(), &texts[..]) {
            (Some("invalidate"), _) => match parts.get(1).and_then(Value::as_array) {
                Some(keys) => keys.iter().filter_map(Value::as_str).for_each(|key| self.invalidate(key)),
                None => {
                    self.record.full_invalidations += 1;
                    let all: Vec<String> = self.copies.keys().cloned().collect();
                    all.iter().for_each(|key| self.invalidate(key));
                }
            },
            (Some("subscribe" | "psubscribe" | "ssubscribe"), _) => self.unconfirmed -= 1,
            (_, ["pmessage", KEYSPACE_PATTERN, channel, event]) => self.on_notification(event, channel),
            (_, ["pmessage", KEYEVENT_PATTERN, channel, key]) => self.on_notification(channel, key),
            (_, ["message", CHANGES, body]) => {
                let [n, did, key] = body.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                    panic!("a change message must have three fields: {body}")
                };
                let did = match did {
                    "set" => KeyEffect::Set,
                    "del" => KeyEffect::Removed,
                    "none" => KeyEffect::Nothing,
                    _ => KeyEffect::Flushed,
                };
                let n = n.parse().expect("a number");
                self.note(Notice::Change { n, key: key.to_owned(), did });
            }
            (_, ["message", LOG_CHANNEL, number]) => {
                if self.follows_log {
                    self.record.log_messages.push(number.parse().expect("a number"));
                }
            }
            (_, ["message" | "smessage", channel, body]) => self.on_message(channel, body),
            // The pattern distinguishes it from the same message received by channel name.
            (_, ["pmessage", pattern, channel, body]) => {
                self.on_message(&format!("{pattern} {channel}"), body)
            }
            _ => panic!("subscriber {} received unexpected {parts:?} at {now:?}", self.id),
        }
    }

    /// Records a keyspace notification. Only the part of a channel name after the colon is kept.
    fn on_notification(&mut self, event: &str, key: &str) {
        let last = |text: &str| text.split_once("__:").map_or(text, |(_, last)| last).to_owned();
        let (event, key) = (last(event), last(key));
        self.note(Notice::Event { event, key });
    }

    /// Records a notice, but only once all subscriptions are confirmed: until then, related notices may be
    /// missing.
    fn note(&mut self, notice: Notice) {
        let listens = self.options.subscriptions.contains(&Subscription::Channel(CHANGES));
        if listens && self.follows_log && self.has_subscribed && self.unconfirmed == 0 {
            self.record.notices.push(notice);
        }
    }

    fn on_message(&mut self, channel: &str, body: &str) {
        let numbers: Vec<u64> = body.split(':').map(|n| n.parse().expect("a number")).collect();
        let [publisher, number, known] = numbers[..] else {
            panic!("a message must have three fields: {body}")
        };
        self.record.received.push(Message { channel: channel.to_owned(), publisher, number });
        self.known = self.known.max(known);
    }

    fn on_reply(&mut self, reply: &Value, now: Duration) -> Result<(), Violation> {
        for (along, violation) in self.awaited_invalidations.values_mut() {
            *along = along.checked_sub(1).ok_or_else(|| violation.clone())?;
        }
        let pending = self.pending.pop_front().expect("SimClient counts replies");
        if let Some(error) = reply.as_error() {
            // EXEC also fails if its MULTI was rejected.
            let expected =
                ERRORS.iter().any(|code| error.starts_with(code)) || error == "ERR EXEC without MULTI";
            assert!(expected, "subscriber {}: {error}", self.id);
            self.has_failed |= matches!(pending, Pending::Setup);
            return Ok(());
        }
        self.record.answered += 1;
        match pending {
            Pending::Setup | Pending::Preamble | Pending::PublishInLog => {}
            Pending::Publish { at } => self.record.published[at].is_acknowledged = true,
            Pending::Change { key, removes } => {
                let n = number(reply).expect("the script returns the number of the change");
                self.record.changes.push((key.clone(), n, (!removes).then_some(n)));
                self.own = self.own.max(n);
                // Only BCAST invalidates a key that the client has not read.
                if self.options.noloop && self.options.caching == Caching::Broadcast {
                    self.copies.insert(key, CacheEntry { value: (!removes).then_some(n), since: n, at: now });
                }
            }
            Pending::Wipe { keys } => {
                let [n, left] = reply.as_array().unwrap_or_default() else {
                    panic!("the script returns two values")
                };
                let n = number(n).expect("the script returns the number of the change");
                let left = left.as_array().expect("MGET returns an array").iter().map(number);
                self.record.changes.extend(keys.into_iter().zip(left).map(|(key, left)| (key, n, left)));
                self.own = self.own.max(n);
            }
            Pending::GetInLog { key } => {
                if let Some(answer) = reply.as_array().and_then(<[Value]>::first).and_then(Value::as_array) {
                    self.on_read_in_log(key, answer, now);
                }
            }
            Pending::GetByScript { key } => {
                self.on_read_in_log(key, reply.as_array().expect("MGET returns an array"), now);
            }
            Pending::Get { key, own, keeps } => {
                let (state, value) = state_and_value(reply.as_array().expect("MGET returns an array"));
                self.on_read(key, state, value, own, keeps, now)?;
            }
        }
        Ok(())
    }

    /// Caches a read through the log. It may be older than an invalidated value, because order within an
    /// entry is not guaranteed.
    fn on_read_in_log(&mut self, key: String, answer: &[Value], now: Duration) {
        let (since, value) = state_and_value(answer);
        self.note_value(&key, value);
        self.invalidate(&key);
        if self.options.caching != Caching::No {
            self.copies.insert(key, CacheEntry { value, since, at: now });
        }
    }

    fn on_read(
        &mut self,
        key: String,
        state: u64,
        value: Option<u64>,
        own: u64,
        keeps: bool,
        now: Duration,
    ) -> Result<(), Violation> {
        self.note_value(&key, value);
        self.known = self.known.max(own);
        if state < self.known {
            let what = format!(
                "client {} of node {} ({:?}) read state {state} at {now:?}, although it had seen state {} in \
                 an earlier write, read or message",
                self.id, self.node, self.options, self.known
            );
            return Err(Violation::new(Promise::FreshCaches, what));
        }
        self.known = state;
        if let Some(copy) = self.copies.get(&key).filter(|copy| copy.value != value) {
            let what = format!(
                "client {} of node {} ({:?}) has cached {:?} for {key} since {:?}; its node returned \
                 {value:?} at {now:?} without an invalidation",
                self.id, self.node, self.options, copy.value, copy.at
            );
            let violation = Violation::new(Promise::FreshCaches, what);
            if !self.is_sharded {
                return Err(violation);
            }
            self.awaited_invalidations.entry(key.clone()).or_insert((self.pending.len(), violation));
        }
        if keeps {
            self.copies.entry(key).or_insert(CacheEntry { value, since: state, at: now });
        }
        Ok(())
    }

    fn note_value(&mut self, key: &str, value: Option<u64>) {
        self.record.changes.extend(value.map(|n| (key.to_owned(), n, Some(n))));
    }

    fn invalidate(&mut self, key: &str) {
        self.awaited_invalidations.remove(key);
        if let Some(CacheEntry { value, since, at }) = self.copies.remove(key) {
            let (client, key, upto) = (self.id, key.to_owned(), self.known);
            self.record.cached.push(CachedValue { client, key, value, since, upto, at });
        }
    }

    /// Closes the connection and returns the recorded history.
    #[must_use]
    pub fn finish(mut self) -> Record {
        let all: Vec<String> = self.copies.keys().cloned().collect();
        all.iter().for_each(|key| self.invalidate(key));
        self.record
    }
}

/// Splits an MGET reply into the change counter and the key's value.
pub(crate) fn state_and_value(answer: &[Value]) -> (u64, Option<u64>) {
    let [state, value] = answer else { panic!("expected the values of two keys: {answer:?}") };
    (number(state).unwrap_or(0), number(value))
}

fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(n) => u64::try_from(*n).ok(),
        other => other.as_str()?.parse().ok(),
    }
}

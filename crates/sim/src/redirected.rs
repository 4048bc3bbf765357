//! A caching client that receives its invalidations on a second connection (CLIENT TRACKING ... REDIRECT).
//!
//! Nothing orders the two connections, so the client caches a reply only if no invalidation for the key
//! arrived since the request. The server guarantees that the invalidations for the state behind a reply
//! precede the reply to any later command on the redirect connection. The client therefore sends a PING there
//! after a reply. A value that is still cached when the PING returns was current up to the state of that
//! reply. Once the cluster is idle, this covers every change.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_checkers::{CachedValue, Promise, Violation};
use quorate_resp::Value;

use crate::client::SimClient;
use crate::subscriber::{CacheEntry, Caching, DB, ERRORS, Record, state_and_value};

/// The channel on which a RESP2 connection receives invalidations.
const CHANNEL: &str = "__redis__:invalidate";

/// The configuration of a redirecting client.
#[derive(Debug, Clone, Copy)]
pub struct RedirectOptions {
    /// The connection is READONLY: its node serves the reads, leader or not.
    pub readonly: bool,
    /// The client tracking mode.
    pub caching: Caching,
    /// Invalidations arrive as RESP3 pushes; otherwise as RESP2 messages.
    pub redirect_resp3: bool,
}

/// A command that awaits its reply on the redirect connection.
enum PendingRedirect {
    Preamble,
    Id,
    Subscribe,
    /// PING, with the newest state seen and the cached keys known to be stale when it was sent.
    Ping {
        state: u64,
        stale: Vec<(String, Duration)>,
    },
}

enum Pending {
    Setup,
    Preamble,
    Get { key: String, keeps: bool },
}

/// A caching client with one connection for reads and one for invalidations.
pub struct RedirectingClient {
    reader: SimClient,
    redirect: SimClient,
    id: u64,
    node: usize,
    options: RedirectOptions,
    pending: VecDeque<Pending>,
    pending_redirect: VecDeque<PendingRedirect>,
    cache: BTreeMap<String, CacheEntry>,
    /// Keys with a read in flight, and whether each was invalidated meanwhile.
    awaited: BTreeMap<String, bool>,
    /// Keys whose cached value a reply has contradicted, and when.
    stale: BTreeMap<String, Duration>,
    /// The newest state seen in a reply.
    newest_seen: u64,
    /// All invalidations up to this state have arrived.
    known: u64,
    setup_sent: bool,
    ready: Option<Duration>,
    has_failed: bool,
    record: Record,
}

impl RedirectingClient {
    /// Creates a client from two connections to `node`. `id` must be unique.
    pub fn new(
        reader: SimClient,
        redirect: SimClient,
        id: u64,
        node: usize,
        options: RedirectOptions,
    ) -> Self {
        let mut this = Self {
            reader,
            redirect,
            id,
            node,
            options,
            pending: VecDeque::new(),
            pending_redirect: VecDeque::new(),
            cache: BTreeMap::new(),
            awaited: BTreeMap::new(),
            stale: BTreeMap::new(),
            newest_seen: 0,
            known: 0,
            setup_sent: false,
            ready: None,
            has_failed: false,
            record: Record::default(),
        };
        if options.redirect_resp3 {
            this.send_redirect(&["HELLO", "3"], PendingRedirect::Preamble);
        }
        this.send_redirect(&["CLIENT", "ID"], PendingRedirect::Id);
        this
    }

    /// The node that it is connected to.
    #[must_use]
    pub fn node(&self) -> usize {
        self.node
    }

    /// The time at which tracking was set up.
    #[must_use]
    pub fn ready(&self) -> Option<Duration> {
        self.ready
    }

    /// Whether the client is ready and has no command in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.ready.is_some() && self.pending.is_empty() && self.pending_redirect.is_empty()
    }

    /// Whether a connection has closed or its setup failed. The cache cannot be trusted then.
    pub fn is_closed(&mut self) -> bool {
        self.has_failed || self.reader.ended().is_some() || self.redirect.ended().is_some()
    }

    /// The history recorded so far.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Reads a key.
    pub fn get(&mut self, key: &str) {
        let keeps = self.options.caching != Caching::No;
        if self.options.caching == Caching::OptIn {
            self.send(&["CLIENT", "CACHING", "YES"], Pending::Preamble);
        }
        self.awaited.insert(key.to_owned(), false);
        self.send(&["MGET", "t:clock", key], Pending::Get { key: key.to_owned(), keeps });
    }

    /// Sends a PING on the redirect connection. Its reply confirms that the invalidations for all replies so
    /// far have arrived.
    pub fn sync(&mut self) {
        let stale = self.stale.iter().map(|(key, at)| (key.clone(), *at)).collect();
        self.send_redirect(&["PING"], PendingRedirect::Ping { state: self.newest_seen, stale });
    }

    fn send(&mut self, words: &[&str], pending: Pending) {
        self.reader.send(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        self.pending.push_back(pending);
    }

    fn send_redirect(&mut self, words: &[&str], pending: PendingRedirect) {
        self.redirect.send_for_pushes(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        self.pending_redirect.push_back(pending);
    }

    /// Processes what has arrived. Fails if the cache holds a value that should have been invalidated.
    pub fn poll(&mut self, now: Duration) -> Result<(), Violation> {
        while let Some(value) = self.redirect.value() {
            self.on_redirect_value(&value)?;
        }
        while let Some(reply) = self.reader.reply() {
            self.on_reply(&reply, now)?;
        }
        if self.setup_sent && self.ready.is_none() && self.pending.is_empty() && !self.has_failed {
            self.ready = Some(now);
        }
        Ok(())
    }

    fn on_redirect_value(&mut self, value: &Value) -> Result<(), Violation> {
        let parts = match value {
            Value::Push(parts) => &parts[..],
            other => other.as_array().unwrap_or_default(),
        };
        match (parts.first().and_then(Value::as_str), parts.get(1).and_then(Value::as_str)) {
            (Some("message"), Some(CHANNEL)) => self.on_invalidate(&parts[2]),
            (Some("invalidate"), _) => self.on_invalidate(&parts[1]),
            _ => {
                let pending = self.pending_redirect.pop_front().expect("a command is in flight");
                return self.on_redirect_reply(pending, value);
            }
        }
        Ok(())
    }

    fn on_redirect_reply(&mut self, pending: PendingRedirect, answer: &Value) -> Result<(), Violation> {
        if let Some(error) = answer.as_error() {
            assert!(ERRORS.iter().any(|code| error.starts_with(code)), "client {}: {error}", self.id);
            self.has_failed = true;
            return Ok(());
        }
        match pending {
            PendingRedirect::Preamble | PendingRedirect::Subscribe => {}
            PendingRedirect::Id => {
                let Value::Int(id) = answer else { panic!("CLIENT ID is a number: {answer:?}") };
                self.start_tracking(&id.to_string());
            }
            PendingRedirect::Ping { state, stale } => {
                self.known = self.known.max(state);
                let still = |(key, at): &&(String, Duration)| self.stale.get(key) == Some(at);
                if let Some((key, at)) = stale.iter().find(still) {
                    let what = format!(
                        "client {} of node {} ({:?}) caches {:?} for {key}, which its node contradicted at \
                         {at:?}; the redirect connection got no invalidation",
                        self.id,
                        self.node,
                        self.options,
                        self.cache.get(key).map(|copy| copy.value)
                    );
                    return Err(Violation::new(Promise::FreshCaches, what));
                }
            }
        }
        Ok(())
    }

    /// Sends the rest of the setup once the redirect connection's id is known. It subscribes before tracking
    /// starts.
    fn start_tracking(&mut self, redirect_id: &str) {
        if !self.options.redirect_resp3 {
            self.send_redirect(&["SUBSCRIBE", CHANNEL], PendingRedirect::Subscribe);
        }
        self.send(&["PING"], Pending::Setup);
        self.send(&["SELECT", DB], Pending::Setup);
        if self.options.readonly {
            self.send(&["READONLY"], Pending::Setup);
        }
        let mut words = vec!["CLIENT", "TRACKING", "ON", "REDIRECT", redirect_id];
        match self.options.caching {
            Caching::Broadcast => words.extend(["BCAST", "PREFIX", "t:k"]),
            Caching::OptIn => words.push("OPTIN"),
            Caching::OptOut => words.push("OPTOUT"),
            Caching::Default | Caching::No => {}
        }
        self.send(&words, Pending::Setup);
        self.setup_sent = true;
    }

    fn on_invalidate(&mut self, keys: &Value) {
        let keys: Vec<String> = match keys.as_array() {
            Some(keys) => keys.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            None => {
                self.record.full_invalidations += 1;
                self.cache.keys().chain(self.awaited.keys()).cloned().collect()
            }
        };
        for key in keys {
            self.invalidate(&key);
            if let Some(is_invalidated) = self.awaited.get_mut(&key) {
                *is_invalidated = true;
            }
        }
    }

    fn on_reply(&mut self, reply: &Value, now: Duration) -> Result<(), Violation> {
        let pending = self.pending.pop_front().expect("SimClient counts replies");
        let is_invalidated = match &pending {
            Pending::Get { key, .. } => self.awaited.remove(key).unwrap_or(true),
            _ => false,
        };
        if let Some(error) = reply.as_error() {
            let is_gone = error.starts_with("ERR The client ID you want redirect to");
            let expected = is_gone || ERRORS.iter().any(|code| error.starts_with(code));
            assert!(expected, "client {}: {error}", self.id);
            self.has_failed |= matches!(pending, Pending::Setup);
            return Ok(());
        }
        self.record.answered += 1;
        let Pending::Get { key, keeps } = pending else { return Ok(()) };
        let (state, value) = state_and_value(reply.as_array().expect("MGET returns an array"));
        self.record.changes.extend(value.map(|n| (key.clone(), n, Some(n))));
        if state < self.newest_seen.max(self.known) {
            let what = format!(
                "client {} of node {} ({:?}) read state {state} at {now:?}, after state {}",
                self.id, self.node, self.options, self.newest_seen
            );
            return Err(Violation::new(Promise::FreshCaches, what));
        }
        self.newest_seen = state;
        match self.cache.get(&key) {
            Some(copy) if copy.value != value => {
                self.stale.entry(key).or_insert(now);
            }
            None if keeps && !is_invalidated => {
                self.cache.insert(key, CacheEntry { value, since: state, at: now });
            }
            _ => {}
        }
        Ok(())
    }

    fn invalidate(&mut self, key: &str) {
        self.stale.remove(key);
        if let Some(CacheEntry { value, since, at }) = self.cache.remove(key) {
            let (client, key, upto) = (self.id, key.to_owned(), self.known);
            self.record.cached.push(CachedValue { client, key, value, since, upto, at });
        }
    }

    /// Closes the connections and returns the recorded history.
    #[must_use]
    pub fn finish(mut self) -> Record {
        let all: Vec<String> = self.cache.keys().cloned().collect();
        all.iter().for_each(|key| self.invalidate(key));
        self.record
    }
}

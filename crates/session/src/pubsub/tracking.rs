//! Client-side caching: tracks which of this node's clients may have cached which keys, and sends
//! invalidations (<https://redis.io/docs/latest/develop/reference/client-side-caching/>).
//!
//! A key is registered when a command *reads* it for the client, whether directly, in a transaction or in a
//! script. Registering when the command arrives would be wrong: a change before the read would consume the
//! registration, and the new value would go untracked.
//!
//! Invalidations are sent right after an entry is applied on this node, wherever the write came from, and
//! replies from later states follow them. A client that has read all its input therefore never caches a value
//! older than its last invalidation. After a leader change or the installation of a snapshot, all clients are
//! told to flush their caches (R18).

use std::cell::{Cell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::{Rc, Weak};

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Interest, Reply};
use quorate_resp::Protocol;

use super::channels::SubscriptionKind;
use super::quota::Quota;
use crate::connection::Connection;

/// The channel on which RESP2 clients receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The options of CLIENT TRACKING ON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    /// Invalidate every key with one of the prefixes, whether or not it was read.
    pub(crate) bcast: bool,
    /// The sorted prefixes for `bcast`. They do not overlap, except for the empty prefix, which matches every
    /// key.
    pub(crate) prefixes: Vec<Vec<u8>>,
    /// Track only the reads after CLIENT CACHING YES.
    pub(crate) optin: bool,
    /// Track all reads except those after CLIENT CACHING NO.
    pub(crate) optout: bool,
    /// Send no invalidations for this client's own writes.
    pub(crate) noloop: bool,
    /// The ID of the client that receives the invalidations instead; 0 for none.
    pub(crate) redirect: u64,
}

/// The tracking state of a connection.
#[derive(Default)]
pub(crate) struct Tracked {
    pub(crate) options: Options,
    /// CLIENT CACHING, for the command or transaction that follows.
    pub(crate) caching: Cell<Option<bool>>,
    /// The redirect target has disconnected.
    pub(crate) is_broken: Cell<bool>,
}

impl Tracked {
    pub(crate) fn new(options: Options) -> Self {
        Self { options, ..Self::default() }
    }

    /// Whether the reads of the next command are to be tracked.
    pub(crate) fn wants(&self) -> bool {
        let Options { bcast, optin, optout, .. } = self.options;
        !bcast
            && (!optin || self.caching.get() == Some(true))
            && (!optout || self.caching.get() != Some(false))
    }
}

/// For each key, the IDs of the clients that may have cached it, each with the value of the change counter at
/// its first read.
type Table = BTreeMap<Box<[u8]>, BTreeMap<u64, u64>>;

/// The maximum size of the table. Beyond it, keys are evicted and invalidated.
const TABLE_BYTES_MAX: usize = 256 << 20;
/// The memory overhead of a key in the table, and of each of its clients.
const KEY_BYTES: usize = 160;
const CLIENT_BYTES: usize = 24;
/// The memory overhead of a prefix.
const PREFIX_BYTES: usize = 64;
/// A discarded table is freed in steps of this many keys.
const FREE_STEP: usize = 256;
/// Up to this many prefixes, INFO counts only distinct ones.
const PREFIXES_COMPARED: usize = 10_000;

/// The tracking state of a node.
pub(crate) struct Tracking {
    /// The tracking table.
    keys: RefCell<Table>,
    /// `tracking-table-max-keys`; 0 for no limit. Beyond it, keys are evicted and invalidated.
    keys_max: Cell<usize>,
    /// The clock hand of eviction: the key that was evicted last.
    hand: RefCell<Vec<u8>>,
    /// Entries in all sets of `keys`.
    items: Cell<usize>,
    /// The approximate size of `keys`.
    bytes: Cell<usize>,
    /// The memory quota that prefixes are charged to.
    quota: Rc<Quota>,
    /// The tracking clients in default mode.
    readers: RefCell<BTreeMap<u64, Weak<Connection>>>,
    /// The tracking clients in BCAST mode.
    bcast_clients: RefCell<BTreeMap<u64, Weak<Connection>>>,
    /// The changed keys to broadcast, each with the client that changed it, if only one did.
    gathered: RefCell<BTreeMap<Box<[u8]>, Option<u64>>>,
    /// All clients of the node, for finding redirect targets.
    connections: Rc<Connections>,
    interest: Rc<Cell<Interest>>,
}

/// The memory charged for prefixes.
fn bytes_of(prefixes: &[Vec<u8>]) -> usize {
    prefixes.iter().map(|prefix| PREFIX_BYTES + prefix.len()).sum()
}

/// The tracking figures of INFO.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    /// Keys that clients may have cached.
    pub(crate) keys: usize,
    /// Pairs of a tracked key and a client.
    pub(crate) items: usize,
    /// Distinct BCAST prefixes.
    pub(crate) prefixes: usize,
    /// Clients with tracking on.
    pub(crate) clients: usize,
}

/// The clients of a node by id.
pub(crate) type Connections = RefCell<BTreeMap<u64, Weak<Connection>>>;

impl Tracking {
    /// `interest` tells the replica whether to report changed keys.
    pub(crate) fn new(
        connections: Rc<Connections>,
        interest: Rc<Cell<Interest>>,
        registered: Rc<Quota>,
    ) -> Self {
        Self {
            keys: RefCell::default(),
            keys_max: Cell::new(0),
            hand: RefCell::default(),
            items: Cell::new(0),
            bytes: Cell::new(0),
            quota: registered,
            readers: RefCell::default(),
            bcast_clients: RefCell::default(),
            gathered: RefCell::default(),
            connections,
            interest,
        }
    }

    /// Whether any client of this node has tracking on.
    pub(crate) fn is_in_use(&self) -> bool {
        self.interest.get().keys
    }

    /// CLIENT TRACKING ON.
    ///
    /// # Errors
    /// If its prefixes would take too much memory.
    pub(crate) fn enable(&self, c: &Rc<Connection>, options: Options) -> Result<(), CommandError> {
        let before: usize =
            c.tracked.borrow().as_ref().map_or(0, |tracked| bytes_of(&tracked.options.prefixes));
        self.quota.charge(c, bytes_of(&options.prefixes).saturating_sub(before))?;
        let clients = if options.bcast { &self.bcast_clients } else { &self.readers };
        clients.borrow_mut().insert(c.id, Rc::downgrade(c));
        *c.tracked.borrow_mut() = Some(Rc::new(Tracked::new(options)));
        self.interest.set(Interest { keys: true, ..self.interest.get() });
        Ok(())
    }

    /// CLIENT TRACKING OFF, or the end of the connection. The client's entries are removed lazily, when their
    /// keys change.
    pub(crate) fn disable(&self, c: &Connection) {
        let Some(tracked) = c.tracked.take() else { return };
        self.quota.release(c, bytes_of(&tracked.options.prefixes));
        let (mut readers, mut bcast_clients) = (self.readers.borrow_mut(), self.bcast_clients.borrow_mut());
        readers.remove(&c.id);
        bcast_clients.remove(&c.id);
        if readers.is_empty() {
            self.forget_all();
        }
        let keys = !readers.is_empty() || !bcast_clients.is_empty();
        self.interest.set(Interest { keys, ..self.interest.get() });
    }

    /// Registers the keys that a command has read for a client. `at` is the value of the change counter at
    /// the read.
    pub(crate) fn register(&self, c: &Connection, command: &Command, args: &[&[u8]], at: u64) {
        let positions = command.key_positions(args).unwrap_or_default();
        positions.iter().for_each(|&i| self.insert(c, args[i], at));
        self.evict_keys();
    }

    fn insert(&self, c: &Connection, key: &[u8], at: u64) {
        let mut table = self.keys.borrow_mut();
        let (len, had) = (key.len(), table.len());
        let clients = match table.get_mut(key) {
            Some(clients) => clients,
            None => table.entry(key.into()).or_default(),
        };
        if let Entry::Vacant(place) = clients.entry(c.id) {
            place.insert(at);
            self.items.set(self.items.get() + 1);
            let of_key = (table.len() - had) * (KEY_BYTES + len);
            self.bytes.set(self.bytes.get() + of_key + CLIENT_BYTES);
        }
    }

    /// Tells a tracking client to flush its cache.
    pub(crate) fn invalidate_all(&self, c: &Rc<Connection>) {
        if let Some(tracked) = c.tracked.borrow().clone() {
            self.send_invalidation(c, &tracked, None);
        }
    }

    /// Invalidates a key for a client that has just seen it as expired, without waiting for the log to delete
    /// it.
    pub(crate) fn invalidate_expired(&self, id: u64, key: &[u8]) {
        let Some(c) = self.connections.borrow().get(&id).and_then(Weak::upgrade) else { return };
        let Some(tracked) = c.tracked.borrow().clone() else { return };
        let may_have_copy = match tracked.options.bcast {
            true => tracked.options.prefixes.iter().any(|prefix| key.starts_with(prefix)),
            false => self.keys.borrow().get(key).is_some_and(|clients| clients.contains_key(&id)),
        };
        if may_have_copy && !is_injected(Bug::ExpiryInvalidatedLate) {
            self.send_invalidation(&c, &tracked, Some(&[key]));
        }
    }

    /// Sets the maximum number of tracked keys, and enforces it.
    pub(crate) fn limit_keys(&self, max: usize) {
        self.keys_max.set(max);
        self.evict_keys();
    }

    /// Empties the table.
    fn forget_all(&self) {
        let mut table = self.keys.take();
        self.items.set(0);
        self.bytes.set(0);
        if table.len() > FREE_STEP {
            self.quota.discard(move || {
                (0..FREE_STEP).map_while(|_| table.pop_first()).for_each(drop);
                !table.is_empty()
            });
        }
    }

    /// Evicts and invalidates keys until the table is within its limits.
    fn evict_keys(&self) {
        let is_full = || {
            let (keys, max) = (self.keys.borrow().len(), self.keys_max.get());
            max > 0 && keys > max || self.bytes.get() > TABLE_BYTES_MAX
        };
        while is_full() {
            let key = self.next_victim();
            self.invalidate_key(&key, None, u64::MAX);
        }
    }

    /// Advances the clock hand and returns the key to evict.
    fn next_victim(&self) -> Box<[u8]> {
        let (keys, mut hand) = (self.keys.borrow(), self.hand.borrow_mut());
        let after = keys.range::<[u8], _>((Bound::Excluded(&hand[..]), Bound::Unbounded)).next();
        let (key, _) = after.or_else(|| keys.first_key_value()).expect("a full table is not empty");
        hand.clear();
        hand.extend_from_slice(key);
        key.clone()
    }

    /// Invalidates a key that client `by` has changed. `at` is the value of the change counter before the
    /// change. BCAST clients are notified later, by [`Self::broadcast`].
    pub(crate) fn changed(&self, key: &[u8], by: Option<u64>, at: u64) {
        self.invalidate_key(key, by, at);
        if !self.bcast_clients.borrow().is_empty() {
            // If several clients have changed the key, NOLOOP exempts none of them.
            let mut gathered = self.gathered.borrow_mut();
            let one = gathered.entry(key.into()).or_insert(by);
            *one = by.filter(|_| *one == by);
        }
    }

    /// After an entry is applied, sends the BCAST clients the keys that it changed, in one message per
    /// prefix.
    pub(crate) fn broadcast(&self) {
        let gathered = self.gathered.take();
        if gathered.is_empty() {
            return;
        }
        let bcast_clients: Vec<_> = self.bcast_clients.borrow().values().filter_map(Weak::upgrade).collect();
        for c in bcast_clients {
            let Some(tracked) = c.tracked.borrow().clone() else { continue };
            let Options { prefixes, noloop, .. } = &tracked.options;
            for prefix in matching_prefixes(prefixes, &gathered) {
                let keys: Vec<&[u8]> = gathered
                    .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded))
                    .take_while(|(key, _)| key.starts_with(prefix))
                    .filter(|(_, by)| !(*noloop && **by == Some(c.id)))
                    .map(|(key, _)| &key[..])
                    .collect();
                if !keys.is_empty() {
                    self.send_invalidation(&c, &tracked, Some(&keys));
                }
            }
        }
    }

    /// Invalidates a key for the clients that read it before the change.
    fn invalidate_key(&self, key: &[u8], by: Option<u64>, change: u64) {
        let Some(registered) = self.keys.borrow_mut().remove(key) else { return };
        self.items.set(self.items.get() - registered.len());
        self.bytes.set(self.bytes.get() - KEY_BYTES - key.len() - registered.len() * CLIENT_BYTES);
        for (id, at) in registered {
            let Some(c) = self.readers.borrow().get(&id).and_then(Weak::upgrade) else { continue };
            let Some(tracked) = c.tracked.borrow().clone() else { continue };
            if at > change || (tracked.options.noloop && by == Some(id)) {
                // The client read the key after the change, in the same entry, or may have. Keep tracking it
                // for later changes.
                self.insert(&c, key, at);
            } else {
                self.send_invalidation(&c, &tracked, Some(&[key]));
            }
        }
    }

    /// Tells all clients to flush their caches, because any key may have changed.
    pub(crate) fn all_changed(&self) {
        self.forget_all();
        self.gathered.borrow_mut().clear();
        for clients in [&self.readers, &self.bcast_clients] {
            let clients: Vec<_> = clients.borrow().values().filter_map(Weak::upgrade).collect();
            for c in clients {
                if let Some(tracked) = c.tracked.borrow().clone() {
                    self.send_invalidation(&c, &tracked, None);
                }
            }
        }
    }

    /// Sends an invalidation to a client or its redirect target. `None` invalidates all keys.
    fn send_invalidation(&self, c: &Rc<Connection>, tracked: &Tracked, keys: Option<&[&[u8]]>) {
        let redirect = tracked.options.redirect;
        if redirect != 0 && keys.is_none() && is_injected(Bug::RedirectForgetsAll) {
            return;
        }
        let target = match redirect {
            0 => Some(c.clone()),
            id => self.connections.borrow().get(&id).and_then(Weak::upgrade),
        };
        let Some(target) = target else {
            tracked.is_broken.set(true);
            if c.protocol.get() == Protocol::Resp3 {
                push_to(c, &mut |reply| {
                    reply.push(2);
                    reply.bulk(b"tracking-redir-broken");
                    reply.int(redirect as i64);
                });
            }
            return;
        };
        let keys = |reply: &mut Reply<'_>| match keys {
            Some(keys) => {
                reply.array(keys.len());
                keys.iter().for_each(|key| reply.bulk(key));
            }
            None => reply.null_array(),
        };
        if target.protocol.get() == Protocol::Resp3 {
            push_to(&target, &mut |reply| {
                reply.push(2);
                reply.bulk(b"invalidate");
                keys(reply);
            });
        } else if redirect != 0 && target.subscriptions.borrow().has(SubscriptionKind::Channel, CHANNEL) {
            push_to(&target, &mut |reply| {
                reply.array(3);
                reply.bulk(b"message");
                reply.bulk(CHANNEL);
                keys(reply);
            });
        }
    }

    /// For INFO.
    pub(crate) fn counts(&self) -> Counts {
        let bcast_clients = self.bcast_clients.borrow();
        let tracked: Vec<Rc<Tracked>> = bcast_clients
            .values()
            .filter_map(Weak::upgrade)
            .filter_map(|c| c.tracked.borrow().clone())
            .collect();
        let all = || tracked.iter().map(|tracked| tracked.options.prefixes.len()).sum();
        // With very many prefixes, removing duplicates takes too long.
        let prefixes = match all() {
            0..=PREFIXES_COMPARED => {
                tracked.iter().flat_map(|t| &t.options.prefixes).collect::<BTreeSet<_>>().len()
            }
            many => many,
        };
        let clients = self.readers.borrow().len() + bcast_clients.len();
        Counts { keys: self.keys.borrow().len(), items: self.items.get(), prefixes, clients }
    }
}

/// The prefixes of a client that may match one of `keys`.
fn matching_prefixes<'a>(prefixes: &'a [Vec<u8>], keys: &BTreeMap<Box<[u8]>, Option<u64>>) -> Vec<&'a [u8]> {
    if prefixes.first().is_some_and(Vec::is_empty) {
        // The empty prefix covers all others.
        return vec![b""];
    }
    if prefixes.len() <= keys.len() {
        return prefixes.iter().map(Vec::as_slice).collect();
    }
    let of_key = |key: &[u8]| prefixes[..prefixes.partition_point(|prefix| prefix[..] <= *key)].last();
    let mut meant: Vec<&[u8]> = keys.keys().filter_map(|key| of_key(key)).map(Vec::as_slice).collect();
    meant.dedup();
    meant
}

fn push_to(c: &Connection, run: &mut dyn FnMut(&mut Reply<'_>)) {
    let mut bytes = Vec::new();
    run(&mut Reply::new(&mut bytes, c.protocol.get()));
    c.push(&bytes);
}

//! Clients that are blocked on keys (BLPOP and the like), as part of the replicated state (R17).
//!
//! A blocking command that finds no data registers a blocked client, identically on every replica. The entry
//! that makes one of its keys ready also serves it. No other command can take the element in between, even
//! across a failover or a restart.

mod awaited_jobs;
mod group_readers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::types::queue::QueueTime;
use quorate_data::value::Value;

use self::awaited_jobs::AwaitedJobs;
use self::group_readers::GroupReaders;
pub(crate) use self::group_readers::ReaderTurns;
use crate::state::requests::bookkeeping::{NO_ROOM_FOR_BLOCKED, block_bytes};

/// The longest command line that may block, in bytes. Every replica stores it until the client gets its
/// reply.
pub(crate) const BLOCKED_BYTES_MAX: usize = 1 << 20;

/// The memory of a client without its arguments and keys.
const CLIENT_BYTES: usize = 288;
/// The memory of an argument without its bytes.
const ARG_BYTES: usize = 16;
/// The memory of a key in the index, without its name. Clients on the same key share most of it.
const KEY_BYTES: usize = 160;
/// The memory of an entry in the indexes of awaited jobs and of group readers.
const INDEX_ENTRY_BYTES: usize = 56;

/// Identifies a blocked command by its batch and its position in that batch. An id is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct BlockedId {
    /// The gateway node of the client.
    pub node: u64,
    /// The start counter of that node.
    pub start: u64,
    /// Incremented whenever that node restarts its batch numbering.
    pub epoch: u32,
    /// The sequence number of the batch.
    pub seq: u64,
    /// The position of the command in the batch, from 0.
    pub number: u64,
}

impl BlockedId {
    const BYTES: usize = 36;

    /// Encodes it as an argument of `\0unblock`.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::BYTES);
        for word in [self.node, self.start, self.seq, self.number] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out
    }

    /// The inverse of [`BlockedId::to_bytes`].
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (words, epoch) = bytes.as_chunks::<8>();
        let words: [u64; 4] =
            words.iter().map(|word| u64::from_le_bytes(*word)).collect::<Vec<_>>().try_into().ok()?;
        let [node, start, seq, number] = words;
        Some(Self { node, start, epoch: u32::from_le_bytes(epoch.try_into().ok()?), seq, number })
    }

    /// The lowest id of one start of a node.
    fn first(node: u64, start: u64) -> Self {
        Self { node, start, epoch: 0, seq: 0, number: 0 }
    }
}

/// Why a client is unblocked without being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnblockReason {
    /// The timeout expired, or CLIENT UNBLOCK ... TIMEOUT.
    Timeout,
    /// CLIENT UNBLOCK ... ERROR.
    Error,
    /// Its gateway node is shutting down, has been unreachable for a long time, or has closed its logs.
    Shutdown,
    /// Blocked commands have exceeded their share of `maxmemory`. Only apply gives this reason.
    OutOfMemory,
}

impl UnblockReason {
    /// Encodes it as an argument of `\0unblock`.
    #[must_use]
    pub fn as_arg(self) -> &'static [u8] {
        match self {
            Self::Timeout => b"timeout",
            Self::Error => b"error",
            Self::Shutdown => b"stopped",
            Self::OutOfMemory => b"oom",
        }
    }

    /// Parses an argument of `\0unblock`.
    pub(crate) fn from_arg(word: &[u8]) -> Option<Self> {
        [Self::Timeout, Self::Error, Self::Shutdown].into_iter().find(|reason| reason.as_arg() == word)
    }

    /// The error for the client. `None` means a null reply.
    #[must_use]
    pub fn error(self) -> Option<CommandError> {
        match self {
            Self::Timeout => None,
            Self::Error => Some(CommandError::fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
            Self::Shutdown => Some(CommandError::fixed(
                "UNBLOCKED force unblock from blocking operation, instance state changed (master -> \
                 replica?)",
            )),
            Self::OutOfMemory => Some(NO_ROOM_FOR_BLOCKED),
        }
    }
}

/// What a blocked client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[repr(u8)]
pub enum BlockedOn {
    /// A list.
    List,
    /// A sorted set.
    SortedSet,
    /// A stream.
    Stream,
    /// A consumer group of a stream. The client is also unblocked when the stream is deleted.
    Group,
    /// The absence of the key, so that LOCK can acquire it.
    Lock,
    /// A cache fill by the holder of the cache lease.
    Fill,
    /// A job of a queue.
    Job,
    /// The outcome of a job. Such a client is served at the end of an entry.
    Outcome,
}

impl BlockedOn {
    const ALL: [Self; 8] = [
        Self::List,
        Self::SortedSet,
        Self::Stream,
        Self::Group,
        Self::Lock,
        Self::Fill,
        Self::Job,
        Self::Outcome,
    ];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Whether a key with this value (or none) may serve the client, so that its command is worth retrying.
    pub(crate) fn is_served_by(self, value: Option<&Value>, now: QueueTime) -> bool {
        match self {
            Self::List => matches!(value, Some(Value::List(_))),
            Self::SortedSet => matches!(value, Some(Value::SortedSet(_))),
            Self::Stream => matches!(value, Some(Value::Stream(_))),
            Self::Group | Self::Fill => true,
            Self::Outcome => false,
            Self::Lock => value.is_none(),
            Self::Job => matches!(value, Some(Value::Queue(queue)) if queue.available(None, now) > 0),
        }
    }
}

/// A handler's request to block its command.
#[derive(Debug)]
pub(crate) struct BlockRequest {
    pub(crate) kind: BlockedOn,
    /// The positions of the keys among the arguments.
    pub(crate) keys: Range<usize>,
    /// 0 means no timeout.
    pub(crate) timeout_ms: u64,
    /// The command line to retry, if it differs from the original one.
    pub(crate) args: Option<Vec<Vec<u8>>>,
    /// Set if the command claims idle pending entries (XREADGROUP CLAIM).
    pub(crate) claim: Option<Claim>,
}

/// The session and the sequence number of ONCE, as the client sent them.
type Once = (Box<[u8]>, Box<[u8]>);

/// A consumer group and a minimum idle time in milliseconds.
pub(crate) type Claim = (Box<[u8]>, u64);

/// A blocked client and its command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BlockedClient {
    pub(crate) id: BlockedId,
    /// The number of the ACL user. The client is served only while that user may run the command.
    pub(crate) user: u64,
    pub(crate) db: usize,
    pub(crate) kind: BlockedOn,
    /// The positions of the keys among the arguments.
    pub(crate) keys: Range<usize>,
    pub(crate) args: Vec<Box<[u8]>>,
    /// The CLAIM option of XREADGROUP, derived from the arguments.
    pub(crate) claim: Option<Claim>,
}

impl BlockedClient {
    pub(crate) fn new(id: BlockedId, user: u64, db: usize, args: &[&[u8]], wait: BlockRequest) -> Self {
        let args = match wait.args {
            Some(args) => args.into_iter().map(Vec::into_boxed_slice).collect(),
            None => args.iter().map(|arg| Box::from(*arg)).collect(),
        };
        Self { id, user, db, kind: wait.kind, keys: wait.keys, args, claim: wait.claim }
    }

    pub(crate) fn keys(&self) -> &[Box<[u8]>] {
        &self.args[self.keys.clone()]
    }

    /// The job IDs of a QWAIT, which follow its timeout.
    fn awaited_ids(&self) -> &[Box<[u8]>] {
        self.args.get(self.keys.end + 1..).filter(|_| self.kind == BlockedOn::Outcome).unwrap_or_default()
    }

    /// Its approximate memory, with its part of the indexes. It depends only on the command, because apply
    /// limits it.
    pub(crate) fn bytes(&self) -> usize {
        let of_args: usize = self.args.iter().map(|arg| ARG_BYTES + block_bytes(arg.len())).sum();
        let of_keys: usize = self.keys().iter().map(|key| KEY_BYTES + block_bytes(key.len())).sum();
        let index_entries = match self.kind {
            BlockedOn::Group => self.keys.len(),
            _ => self.awaited_ids().iter().flat_map(|id| awaited_jobs::fingerprints(id)).count(),
        };
        CLIENT_BYTES + of_args + of_keys + index_entries * INDEX_ENTRY_BYTES
    }

    /// The session and the sequence number, if the command is wrapped in ONCE.
    fn once(&self) -> Option<Once> {
        match &self.args[..] {
            [name, session, n, _, ..] if super::once_sessions::is_once(name) => {
                Some((session.clone(), n.clone()))
            }
            _ => None,
        }
    }

    /// The consumer group and the minimum idle time in milliseconds, if the command claims idle entries.
    pub(crate) fn claims(&self) -> Option<(&[u8], u64)> {
        self.claim.as_ref().map(|(group, ms)| (&**group, *ms))
    }

    /// The encoding of `kind` in a snapshot.
    pub(crate) fn kind_byte(&self) -> u8 {
        self.kind as u8
    }

    /// Builds a blocked client from untrusted snapshot fields.
    pub(crate) fn restore(
        id: BlockedId,
        (user, db): (u64, usize),
        kind: u8,
        keys: Range<usize>,
        args: Vec<Box<[u8]>>,
    ) -> Option<Self> {
        let kind = BlockedOn::from_byte(kind)?;
        let fits = !keys.is_empty() && keys.start > 0 && keys.end <= args.len();
        fits.then_some(Self { id, user, db, kind, keys, args, claim: None })
    }
}

/// Stands for a key with blocked clients in the indexes, so that its name is stored once. It differs between
/// replicas.
type KeyId = u64;

/// A key with blocked clients.
#[derive(Debug)]
struct Waiters {
    id: KeyId,
    /// The number of clients for each kind of wait.
    counts: [u32; BlockedOn::ALL.len()],
    /// Whether the key is in the ready list.
    is_ready: bool,
}

impl Waiters {
    fn has(&self, kind: BlockedOn) -> bool {
        self.counts[kind as usize] > 0
    }
}

/// Pairs of a database and a key.
type Keys = BTreeSet<(usize, Box<[u8]>)>;

/// A rollback mark: the lengths of the lists of ready keys, clients to unblock and clients to retry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkMark {
    ready: usize,
    to_unblock: usize,
    fetching: usize,
}

/// All blocked clients. Between two elements of an entry, no key is ready and no client is pending an
/// unblock.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// The number of the next client. Clients are served in the order of their numbers.
    next: u64,
    by_number: BTreeMap<u64, Arc<BlockedClient>>,
    by_id: BTreeMap<BlockedId, u64>,
    /// Commands wrapped in ONCE, by session and sequence number.
    by_once: BTreeMap<Once, u64>,
    by_key: BTreeMap<usize, BTreeMap<Box<[u8]>, Waiters>>,
    last_key_id: KeyId,
    /// The numbers of the clients, by key and kind of wait.
    numbers: BTreeSet<(KeyId, BlockedOn, u64)>,
    awaited_jobs: AwaitedJobs,
    group_readers: GroupReaders,
    /// The number of keys with group readers.
    keys_with_groups: usize,
    /// See [`Self::bytes`].
    bytes: usize,
    /// The number of clients for each kind of wait.
    counts: [usize; BlockedOn::ALL.len()],
    /// The number of clients that claim idle entries.
    claims: usize,
    /// Ready keys, in the order in which they became ready.
    ready: VecDeque<(usize, Box<[u8]>)>,
    /// The keys with clients in QWAIT that the current entry has changed.
    awaited: Keys,
    /// Clients to unblock without serving them.
    to_unblock: VecDeque<(BlockedId, UnblockReason)>,
    /// Clients whose gateway nodes have sent `\0fetch`.
    fetching: VecDeque<BlockedId>,
    /// Keys with data that is left for clients of other gateway nodes: those recorded since the last
    /// [`BlockedClients::take_unfetched`], and those recorded before it. Not replicated state.
    unfetched: [Keys; 2],
}

impl BlockedClients {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// The number of keys with blocked clients, and how many of them also unblock a client when they are
    /// deleted.
    pub(crate) fn key_counts(&self) -> (usize, usize) {
        (self.by_key.values().map(BTreeMap::len).sum(), self.keys_with_groups)
    }

    /// The approximate memory of all clients. It is the same on every replica.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn waiters_at(&self, db: usize, key: &[u8]) -> Option<&Waiters> {
        self.by_key.get(&db)?.get(key)
    }

    /// The numbers of the clients with one kind of wait on a key, starting at `from`.
    fn numbers_from(&self, key: KeyId, kind: BlockedOn, from: u64) -> impl Iterator<Item = u64> {
        self.numbers.range((key, kind, from)..=(key, kind, u64::MAX)).map(|(.., number)| *number)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    pub(crate) fn contains(&self, id: BlockedId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn get(&self, number: u64) -> Option<Arc<BlockedClient>> {
        self.by_number.get(&number).cloned()
    }

    pub(crate) fn by_number(&self, number: u64) -> Option<&BlockedClient> {
        self.by_number.get(&number).map(|client| &**client)
    }

    pub(crate) fn number_of(&self, id: BlockedId) -> Option<u64> {
        self.by_id.get(&id).copied()
    }

    /// All clients with their numbers, in arrival order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Arc<BlockedClient>)> {
        self.by_number.iter().map(|(number, client)| (*number, client))
    }

    /// The clients of one start of a node.
    pub(crate) fn of_start(&self, node: u64, start: u64) -> impl Iterator<Item = BlockedId> {
        let end = BlockedId::first(node, start.saturating_add(1));
        self.by_id.range(BlockedId::first(node, start)..end).map(|(id, _)| *id)
    }

    /// The clients of all earlier starts of a node.
    pub(crate) fn before_start(&self, node: u64, start: u64) -> impl Iterator<Item = BlockedId> {
        self.by_id.range(BlockedId::first(node, 0)..BlockedId::first(node, start)).map(|(id, _)| *id)
    }

    /// The gateway nodes with blocked clients, each with its latest start that has any.
    pub(crate) fn gateways(&self) -> Vec<(u64, u64)> {
        let mut gateways = Vec::new();
        let mut last = self.by_id.keys().next_back().copied();
        while let Some(id) = last {
            gateways.push((id.node, id.start));
            last = self.by_id.range(..BlockedId::first(id.node, 0)).next_back().map(|(id, _)| *id);
        }
        gateways
    }

    /// Appends a client and returns its number.
    pub(crate) fn push(&mut self, client: BlockedClient) -> u64 {
        let number = self.next;
        assert!(self.insert(number, client), "a command blocks only once");
        number
    }

    /// Appends a client from a snapshot. Returns false if its number is out of order or its id is in use.
    pub(crate) fn restore(&mut self, number: u64, client: BlockedClient) -> bool {
        // A snapshot does not record which keys have data left for which clients, so assume all.
        self.unfetched[0].extend(client.keys().iter().map(|key| (client.db, key.clone())));
        self.insert(number, client)
    }

    /// Returns false if the number is out of order or the id is in use.
    fn insert(&mut self, number: u64, client: BlockedClient) -> bool {
        let is_last = self.by_number.last_key_value().is_none_or(|(last, _)| *last < number);
        if !is_last || self.by_id.contains_key(&client.id) {
            return false;
        }
        self.next = self.next.max(number + 1);
        self.by_id.insert(client.id, number);
        self.by_once.extend(client.once().map(|once| (once, number)));
        self.counts[client.kind as usize] += 1;
        self.claims += usize::from(client.claims().is_some());
        self.bytes += client.bytes();

        let keys = Vec::from_iter(client.keys().iter().filter_map(|key| self.link(number, &client, key)));
        match client.kind {
            BlockedOn::Group => self.group_readers.insert(&keys, number, &client),
            BlockedOn::Outcome => keys.iter().for_each(|key| self.awaited_jobs.insert(*key, number, &client)),
            _ => {}
        }
        self.by_number.insert(number, Arc::new(client));
        true
    }

    /// Adds a client to the waiters of one key. `None` if it has named the key before.
    fn link(&mut self, number: u64, client: &BlockedClient, key: &[u8]) -> Option<KeyId> {
        let waiters = self.by_key.entry(client.db).or_default().entry(key.into()).or_insert_with(|| {
            self.last_key_id += 1;
            Waiters { id: self.last_key_id, counts: Default::default(), is_ready: false }
        });
        if !self.numbers.insert((waiters.id, client.kind, number)) {
            return None;
        }

        self.keys_with_groups += usize::from(client.kind == BlockedOn::Group && !waiters.has(client.kind));
        waiters.counts[client.kind as usize] += 1;
        Some(waiters.id)
    }

    /// Removes a client from the waiters of one key. `None` if it has named the key before.
    fn unlink(&mut self, number: u64, client: &BlockedClient, key: &[u8]) -> Option<KeyId> {
        let keys = self.by_key.get_mut(&client.db)?;
        let waiters = keys.get_mut(key)?;
        let id = waiters.id;
        if !self.numbers.remove(&(id, client.kind, number)) {
            return None;
        }

        waiters.counts[client.kind as usize] -= 1;
        match client.kind {
            _ if waiters.has(client.kind) => {}
            BlockedOn::Group => self.keys_with_groups -= 1,
            BlockedOn::Outcome => self.awaited_jobs.forget_baseline(id),
            _ => {}
        }

        if waiters.counts.iter().all(|count| *count == 0) {
            keys.remove(key);
        }
        if keys.is_empty() {
            self.by_key.remove(&client.db);
        }
        Some(id)
    }

    /// Sets the number of the next client.
    pub(crate) fn restore_next(&mut self, next: u64) {
        self.next = next;
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Arc<BlockedClient>> {
        let client = self.by_number.remove(&number)?;
        self.by_id.remove(&client.id);
        // A retry of the same command may have replaced the entry already.
        if let Some(once) = client.once().filter(|once| self.by_once.get(once) == Some(&number)) {
            self.by_once.remove(&once);
        }
        self.counts[client.kind as usize] -= 1;
        self.claims -= usize::from(client.claims().is_some());
        self.bytes -= client.bytes();

        let keys = Vec::from_iter(client.keys().iter().filter_map(|key| self.unlink(number, &client, key)));
        debug_assert!(!keys.is_empty(), "a blocked client is indexed by its keys");
        match client.kind {
            BlockedOn::Group => self.group_readers.remove(&keys, number, &client),
            BlockedOn::Outcome => keys.iter().for_each(|key| self.awaited_jobs.remove(*key, number, &client)),
            _ => {}
        }
        Some(client)
    }

    /// Whether any client is blocked in LOCK.
    pub(crate) fn any_on_locks(&self) -> bool {
        self.counts[BlockedOn::Lock as usize] > 0
    }

    /// The client that is blocked with this ONCE session and sequence number.
    pub(crate) fn once(&self, session: &[u8], n: &[u8]) -> Option<BlockedId> {
        let number = self.by_once.get(&(session.into(), n.into()))?;
        self.by_number(*number).map(|client| client.id)
    }

    /// Whether any client waits for a job from this queue.
    pub(crate) fn any_on_jobs(&self, db: usize, key: &[u8]) -> bool {
        self.waiters_at(db, key).is_some_and(|waiters| waiters.has(BlockedOn::Job))
    }

    /// Whether any client waits to claim idle entries.
    pub(crate) fn any_on_claims(&self) -> bool {
        self.claims > 0
    }

    /// The group and minimum idle time of each claiming client among the first 1,000 group readers of a key.
    pub(crate) fn claims_at(&self, db: usize, key: &[u8]) -> impl Iterator<Item = (&[u8], u64)> {
        const MOST: usize = 1000;
        let waiters = self.waiters_at(db, key).filter(|_| self.any_on_claims());
        let numbers =
            waiters.into_iter().flat_map(|waiters| self.numbers_from(waiters.id, BlockedOn::Group, 0));
        numbers.take(MOST).filter_map(|number| self.by_number(number)?.claims())
    }

    /// The keys at which time alone can serve a blocked QPOP or XREADGROUP CLAIM, in order.
    pub(crate) fn keys_with_timers(&self) -> Vec<(usize, Box<[u8]>)> {
        if self.counts[BlockedOn::Job as usize] == 0 && !self.any_on_claims() {
            return Vec::new();
        }
        let all = self
            .by_key
            .iter()
            .flat_map(|(db, keys)| keys.iter().map(move |(key, waiters)| (*db, key, waiters)));
        all.filter(|(_, _, waiters)| {
            waiters.has(BlockedOn::Job) || (self.any_on_claims() && waiters.has(BlockedOn::Group))
        })
        .map(|(db, key, _)| (db, key.clone()))
        .collect()
    }

    /// Whether any client waits for a cache fill.
    pub(crate) fn any_on_fills(&self) -> bool {
        self.counts[BlockedOn::Fill as usize] > 0
    }

    /// Marks a key as ready because it has new data or, with `gone`, was deleted.
    pub(crate) fn signal(&mut self, db: usize, key: &[u8], gone: bool) {
        let Some(waiters) = self.by_key.get_mut(&db).and_then(|keys| keys.get_mut(key)) else { return };
        if waiters.has(BlockedOn::Outcome) {
            self.awaited.insert((db, key.into()));
        }
        let is_wanted = !gone || waiters.has(BlockedOn::Group) || waiters.has(BlockedOn::Lock);
        if is_wanted && !waiters.is_ready {
            waiters.is_ready = true;
            self.ready.push_back((db, key.into()));
        }
    }

    /// Marks a deleted queue for its clients in QWAIT.
    pub(crate) fn signal_outcomes(&mut self, db: usize, key: &[u8]) {
        if self.counts[BlockedOn::Outcome as usize] > 0 {
            self.forget_baseline(db, key);
            self.awaited.insert((db, key.into()));
        }
    }

    /// Takes a changed key that may have clients in QWAIT.
    pub(crate) fn take_awaited(&mut self) -> Option<(usize, Box<[u8]>)> {
        self.awaited.pop_first()
    }

    /// The keys of a database that have blocked clients.
    pub(crate) fn keys_of(&self, db: usize) -> Vec<Box<[u8]>> {
        self.by_key.get(&db).map_or_else(Vec::new, |keys| keys.keys().cloned().collect())
    }

    /// Takes the key that became ready first.
    pub(crate) fn take_ready(&mut self) -> Option<(usize, Box<[u8]>)> {
        let (db, key) = self.ready.pop_front()?;
        self.clear_ready(db, &key);
        Some((db, key))
    }

    /// How many keys are ready.
    pub(crate) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Truncates the ready list to `count` keys.
    pub(crate) fn truncate_ready(&mut self, count: usize) {
        while self.ready.len() > count
            && let Some((db, key)) = self.ready.pop_back()
        {
            self.clear_ready(db, &key);
        }
    }

    fn clear_ready(&mut self, db: usize, key: &[u8]) {
        if let Some(waiters) = self.by_key.get_mut(&db).and_then(|keys| keys.get_mut(key)) {
            waiters.is_ready = false;
        }
    }

    /// Schedules a client to be unblocked without being served. Returns false if it is not blocked.
    pub(crate) fn unblock(&mut self, id: BlockedId, reason: UnblockReason) -> bool {
        let waits = self.contains(id);
        if waits {
            self.to_unblock.push_back((id, reason));
        }
        waits
    }

    pub(crate) fn take_unblocked(&mut self) -> Option<(BlockedId, UnblockReason)> {
        self.to_unblock.pop_front()
    }

    /// Schedules a retry that the client's gateway node has requested. Returns false if the client is not
    /// blocked.
    pub(crate) fn fetch(&mut self, id: BlockedId) -> bool {
        let waits = self.contains(id);
        if waits {
            self.fetching.push_back(id);
        }
        waits
    }

    pub(crate) fn take_fetching(&mut self) -> Option<BlockedId> {
        self.fetching.pop_front()
    }

    /// A mark of the pending work, for rollback.
    pub(crate) fn mark(&self) -> WorkMark {
        WorkMark { ready: self.ready.len(), to_unblock: self.to_unblock.len(), fetching: self.fetching.len() }
    }

    /// Drops the work that was added since the mark.
    pub(crate) fn rollback_to(&mut self, work: WorkMark) {
        self.truncate_ready(work.ready);
        self.to_unblock.truncate(work.to_unblock);
        self.fetching.truncate(work.fetching);
    }

    /// Makes [`Self::has_work`] return true once, by a dummy entry, so that apply leaves its fast path.
    pub(crate) fn force_recheck(&mut self) {
        self.to_unblock.push_back((BlockedId::first(0, 0), UnblockReason::Shutdown));
    }

    /// Whether any client must be unblocked or retried.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.to_unblock.is_empty() || !self.fetching.is_empty()
    }

    /// Records that a key has data left for a client of another gateway node.
    pub(crate) fn mark_unfetched(&mut self, db: usize, key: &[u8]) {
        self.unfetched[0].insert((db, key.into()));
    }

    /// The keys that were recorded as having data left before the previous call. After a restore these are
    /// all keys with blocked clients. A node may call this at any time, because the replicated state does not
    /// depend on it.
    pub(crate) fn take_unfetched(&mut self) -> Keys {
        let [new, old] = &mut self.unfetched;
        std::mem::replace(old, std::mem::take(new))
    }

    /// The first client with a number of at least `from` that a key with this value may serve now.
    pub(crate) fn next_for(
        &self,
        place: (usize, &[u8]),
        value: Option<&Value>,
        now: QueueTime,
        from: u64,
    ) -> Option<u64> {
        self.next_of(place, from, |kind| kind.is_served_by(value, now))
    }

    /// The first client on a key with a number of at least `from`, among the kinds that `is_wanted` accepts.
    pub(crate) fn next_of(
        &self,
        (db, key): (usize, &[u8]),
        from: u64,
        is_wanted: impl Fn(BlockedOn) -> bool,
    ) -> Option<u64> {
        let waiters = self.waiters_at(db, key)?;
        let kinds = BlockedOn::ALL.into_iter().filter(|kind| waiters.has(*kind) && is_wanted(*kind));
        kinds.filter_map(|kind| self.numbers_from(waiters.id, kind, from).next()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: QueueTime = QueueTime { ms: 0, grace_ms: 0 };

    fn id(node: u64, start: u64, seq: u64) -> BlockedId {
        BlockedId { node, start, epoch: 1, seq, number: 2 }
    }

    fn client(id: BlockedId, kind: BlockedOn, keys: &[&str]) -> BlockedClient {
        let args = ["BLPOP"].iter().chain(keys).chain(&["0"]).map(|arg| Box::from(arg.as_bytes())).collect();
        BlockedClient { id, user: 0, db: 3, kind, keys: 1..1 + keys.len(), args, claim: None }
    }

    #[test]
    fn ids_round_trip_as_bytes() {
        let id = BlockedId { node: 1, start: u64::MAX, epoch: 7, seq: 9, number: 1 << 40 };
        assert_eq!(BlockedId::from_bytes(&id.to_bytes()), Some(id));
        for len in (0..80).filter(|len| *len != BlockedId::BYTES) {
            assert_eq!(BlockedId::from_bytes(&vec![1; len]), None, "{len}");
        }
    }

    #[test]
    fn the_first_of_the_right_kind_comes_first() {
        let mut blocked = BlockedClients::default();
        let list = quorate_data::types::list::List::new().into();
        blocked.push(client(id(1, 1, 1), BlockedOn::SortedSet, &["a", "b"]));
        blocked.push(client(id(1, 1, 2), BlockedOn::Group, &["b"]));
        let first = blocked.push(client(id(2, 1, 1), BlockedOn::List, &["a", "a", "b"]));
        let second = blocked.push(client(id(1, 1, 3), BlockedOn::List, &["b"]));
        assert_eq!(blocked.next_for((3, b"a"), Some(&list), NOW, 0), Some(first));
        assert_eq!(
            blocked.next_for((3, b"b"), Some(&list), NOW, 0),
            Some(1),
            "a group reader is retried after any change"
        );
        assert_eq!(blocked.next_for((3, b"b"), Some(&list), NOW, 2), Some(first));
        assert_eq!(blocked.next_for((3, b"b"), Some(&list), NOW, first + 1), Some(second));
        assert_eq!(blocked.next_for((3, b"a"), None, NOW, 0), None);
        assert_eq!(blocked.next_for((2, b"a"), Some(&list), NOW, 0), None, "another database");
        assert_eq!(blocked.key_counts(), (2, 1));
        blocked.remove(first);
        assert_eq!(blocked.next_for((3, b"a"), Some(&list), NOW, 0), None);
    }

    #[test]
    fn a_key_is_ready_once_and_only_if_it_matters() {
        let mut blocked = BlockedClients::default();
        blocked.push(client(id(1, 1, 1), BlockedOn::List, &["a"]));
        blocked.push(client(id(1, 1, 2), BlockedOn::Group, &["g"]));
        blocked.signal(3, b"a", true);
        blocked.signal(3, b"other", false);
        blocked.signal(0, b"a", false);
        assert!(!blocked.has_work());
        blocked.signal(3, b"g", true);
        blocked.signal(3, b"a", false);
        blocked.signal(3, b"g", false);
        assert_eq!(blocked.take_ready(), Some((3, b"g"[..].into())));
        blocked.signal(3, b"g", false);
        assert_eq!(blocked.take_ready(), Some((3, b"a"[..].into())));
        assert_eq!(blocked.take_ready(), Some((3, b"g"[..].into())));
        assert_eq!(blocked.take_ready(), None);
    }

    #[test]
    fn removed_clients_leave_no_index_entries() {
        let mut blocked = BlockedClients::default();
        let ids = [id(1, 1, 1), id(1, 2, 1), id(1, 2, 2), id(2, 1, 1)];
        for id in ids {
            blocked.push(client(id, BlockedOn::List, &["a", "b", "a"]));
        }
        assert_eq!(blocked.gateways(), [(2, 1), (1, 2)]);
        assert_eq!(blocked.of_start(1, 2).collect::<Vec<_>>(), ids[1..3]);
        assert_eq!(blocked.before_start(1, 2).collect::<Vec<_>>(), ids[..1]);
        assert!(blocked.unblock(ids[0], UnblockReason::Error));
        assert_eq!(blocked.take_unblocked(), Some((ids[0], UnblockReason::Error)));
        for id in ids {
            assert_eq!(blocked.remove(blocked.number_of(id).unwrap()).unwrap().id, id);
        }
        assert!(blocked.is_empty() && blocked.by_key.is_empty() && blocked.by_id.is_empty());
        assert!(blocked.numbers.is_empty() && blocked.bytes == 0);
        assert!(!blocked.unblock(ids[0], UnblockReason::Timeout));
        assert_eq!((blocked.next_number(), blocked.gateways()), (4, vec![]));
        blocked.restore_next(12);
        assert!(blocked.restore(9, client(ids[0], BlockedOn::List, &["a"])));
        assert!(!blocked.restore(8, client(ids[1], BlockedOn::List, &["a"])), "the number is out of order");
        assert!(!blocked.restore(10, client(ids[0], BlockedOn::List, &["a"])), "the id is in use");
        assert_eq!(blocked.push(client(ids[1], BlockedOn::List, &["a"])), 12);
    }
}

//! Snapshots: the complete state at one index, written in slices between applies (R9).
//!
//! A snapshot is a sequence of frames: kind (1 byte), body length (4 bytes, little-endian), body. Integers in
//! a body are LEB128, and byte strings have a length prefix.
//!
//! | kind | body |
//! |---|---|
//! | [`frame::BEGIN`] | format, cluster version, counters, secrets, and the version of each database's last SWAPDB |
//! | [`frame::SETTING`] | name and value of one replicated setting; all settings directly follow the first frame |
//! | [`frame::GATEWAYS`] | (node, start, epoch, sequence) of each gateway node |
//! | [`frame::WATCH_VERSIONS`] | database, first bucket, WATCH versions |
//! | [`frame::BLOCKED`] | next number; then blocked clients as (number, node, start, epoch, sequence, position in the batch, user, database, kind, keys, arguments) |
//! | [`frame::SCRIPT`] | whether it was loaded, source |
//! | [`frame::LIBRARY`] | name, source; for each function its name, whether it has a description, the description, flags |
//! | [`frame::USERS`] | next number; then users as (number, name, rules) |
//! | [`frame::SEARCH_INDEXES`] | the definitions and aliases, if any; see `search_indexes` |
//! | [`frame::TOKEN`] | last fencing token, end of the grace period, term of the last timestamp |
//! | [`frame::ONCE`] | a ONCE session, or one of its stored results |
//! | [`frame::FORK_RETRIES`] | the ONCE requests that followed a fork |
//! | [`frame::FORK_VERSIONS`] | the keyspace versions of forks, later deletions and changesets; see `deletions` and `regions::arrivals` |
//! | [`frame::LEASE`] | database, token, expiry time, key and optional owner of a cache lease |
//! | [`frame::TXN_LOCKS`] | a lock, commit record, abort record or reservation of a cross-shard transaction; see `txn_locks` |
//! | [`frame::REGIONS`] | the next bytes of the state of an active-active region; see `regions::snapshot` |
//! | [`frame::RECORDS`] | records with their whole values; see `contents` |
//! | [`frame::LARGE`], [`frame::CHUNK`], [`frame::LARGE_END`] | a record header; a chunk of its value; the end of the value |
//! | [`frame::END`] | number of records, XXH3 of all preceding frames |
//!
//! Records are in no particular order. Storage and transport add their own checksums. The final checksum
//! detects data that was lost or changed between those layers.

pub(crate) mod txn_locks;

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_data::varint::{put_bytes, put_varint};
use quorate_script::Library;
use xxhash_rust::xxh3::Xxh3;

use super::snapshot_scan::SnapshotScan;
use crate::state::catalog::users::put_users;
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::patterns::blocked_clients::BlockedClient;
use crate::state::regions;
use crate::state::snapshots::contents::{Contents, Sink};
use crate::state::storage::database::{Database, WATCH_BUCKETS, WatchVersions};

/// The version of this format.
pub(crate) const SNAPSHOT_FORMAT: u8 = 3;

/// The number of WATCH version buckets in one frame.
const BUCKETS_IN_FRAME: usize = 4096;

/// The approximate size of a frame of blocked clients.
const BLOCKED_FRAME_BYTES: usize = 64 << 10;

/// The largest frame of the region state.
const REGIONS_FRAME_BYTES: usize = 1 << 20;

/// Kinds of frames.
pub(crate) mod frame {
    /// Always first.
    pub(crate) const BEGIN: u8 = 1;
    /// One replicated setting.
    pub(crate) const SETTING: u8 = 2;
    /// The last applied batch of each gateway node.
    pub(crate) const GATEWAYS: u8 = 3;
    /// The versions at which keys were created or deleted, for WATCH.
    pub(crate) const WATCH_VERSIONS: u8 = 4;
    /// Whole records.
    pub(crate) const RECORDS: u8 = 5;
    /// A record whose value follows.
    pub(crate) const LARGE: u8 = 6;
    /// A chunk of that value.
    pub(crate) const CHUNK: u8 = 7;
    /// The end of that value.
    pub(crate) const LARGE_END: u8 = 8;
    /// Always last.
    pub(crate) const END: u8 = 9;
    /// Blocked clients.
    pub(crate) const BLOCKED: u8 = 10;
    /// The source of a script.
    pub(crate) const SCRIPT: u8 = 11;
    /// A library of functions.
    pub(crate) const LIBRARY: u8 = 12;
    /// Users.
    pub(crate) const USERS: u8 = 13;
    /// The last fencing token, if any was issued. Only from cluster version 6 on.
    pub(crate) const TOKEN: u8 = 14;
    /// A ONCE session, or one of its stored results.
    pub(crate) const ONCE: u8 = 15;
    /// A cache lease.
    pub(crate) const LEASE: u8 = 16;
    /// Locks and outcomes of cross-shard transactions.
    pub(crate) const TXN_LOCKS: u8 = 17;
    /// A part of the state of an active-active region. Only from cluster version 7 on.
    pub(crate) const REGIONS: u8 = 18;
    /// The ONCE requests that followed a fork. Only from cluster version 8 on.
    pub(crate) const FORK_RETRIES: u8 = 19;
    /// The definitions of the search indexes. Only from cluster version 8 on.
    pub(crate) const SEARCH_INDEXES: u8 = 20;
    /// The keyspace versions of forks and of changesets, as postcard. From cluster version 9 on. The content
    /// digest omits them, because nodes know different parts of the time before that version.
    pub(crate) const FORK_VERSIONS: u8 = 21;
    /// The highest kind.
    pub(crate) const LAST: u8 = FORK_VERSIONS;
}

/// A snapshot being written.
pub(crate) struct Snapshot {
    pub(crate) contents: Contents,
    /// Frames that were encoded at the start of the snapshot and are not written yet.
    rest: VecDeque<Vec<u8>>,
    /// The WATCH versions of each database at the start, with the number of frames already written.
    watch_versions: VecDeque<(usize, WatchVersions, usize)>,
    /// The clients that were blocked at the start and are not written yet.
    blocked: VecDeque<(u64, Arc<BlockedClient>)>,
    next_blocked: u64,
    regions: Option<regions::snapshot::Writer>,
    written_histories: regions::snapshot::Written,
    checksum: Xxh3,
    records: u64,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("records", &self.records).finish_non_exhaustive()
    }
}

impl Snapshot {
    /// Starts a snapshot of the current state.
    pub(crate) fn new(keyspace: &Keyspace) -> Self {
        let mut rest = VecDeque::new();
        put_rest(keyspace, &keyspace.meta, &mut |frame| rest.push_back(frame.to_vec()));
        rest.extend(fork_versions_frame(keyspace));
        let databases = keyspace.databases.iter().enumerate();
        let watch_versions =
            databases.map(|(db, database)| (db, database.watch_versions.clone(), 0)).collect();
        let contents = Contents::new(SnapshotScan::new(keyspace.databases(), keyspace.version()));
        let blocked = blocked(keyspace);
        // The next number is part of the state even if no client is blocked.
        let next_waiter = keyspace.blocked.next_number();
        if next_waiter > 0 && blocked.is_empty() {
            let mut frame = Vec::new();
            put_blocked_clients(next_waiter, &mut VecDeque::new(), &mut frame);
            rest.push_back(frame);
        }
        Self {
            contents,
            rest,
            watch_versions,
            blocked,
            next_blocked: next_waiter,
            regions: keyspace.observers.regions.as_deref().map(regions::snapshot::Writer::new),
            written_histories: Vec::new(),
            checksum: Xxh3::new(),
            records: 0,
        }
    }

    /// Appends about `budget_bytes` more to `out`. Returns true when the snapshot is complete.
    pub(crate) fn slice(&mut self, databases: &[Database], out: &mut Vec<u8>, budget_bytes: usize) -> bool {
        let begin = out.len();
        while self.put_rest(out) {
            if out.len() - begin >= budget_bytes {
                self.checksum.update(&out[begin..]);
                return false;
            }
        }
        let left = budget_bytes.saturating_sub(out.len() - begin);
        let mut sink = Frames { out, open: None, records: 0 };
        let done = self.contents.slice(databases, left, &mut sink);
        sink.close();
        self.records += sink.records;
        self.checksum.update(&out[begin..]);
        if done {
            let mut body = Vec::new();
            put_varint(&mut body, self.records);
            body.extend_from_slice(&self.checksum.digest().to_le_bytes());
            put_frame(out, frame::END, &body);
        }
        done
    }

    /// Appends the next frame that is not a record. Returns false if none is left.
    fn put_rest(&mut self, out: &mut Vec<u8>) -> bool {
        if let Some(frame) = self.rest.pop_front() {
            out.extend_from_slice(&frame);
            return true;
        }
        if !self.blocked.is_empty() {
            put_blocked_clients(self.next_blocked, &mut self.blocked, out);
            return true;
        }
        if let Some(bytes) = self.regions.as_mut().map(|writer| writer.slice(&mut self.written_histories)) {
            bytes.chunks(REGIONS_FRAME_BYTES).for_each(|body| put_frame(out, frame::REGIONS, body));
            self.regions.take_if(|_| bytes.is_empty());
            return true;
        }
        let Some((db, watch_versions, frames)) = self.watch_versions.front_mut() else { return false };
        if put_watch_versions(*db, watch_versions, *frames, out) {
            *frames += 1;
        } else {
            self.watch_versions.pop_front();
        }
        true
    }
}

impl Keyspace {
    /// Starts a snapshot of the current state. Aborts a snapshot in progress.
    pub fn snapshot_begin(&mut self) {
        self.snapshot_abort();
        self.databases.iter_mut().for_each(|database| database.watch_versions.share());
        self.observers.snapshot = Some(Box::new(Snapshot::new(self)));
    }

    /// Appends about `budget_bytes` more of the snapshot to `out`. Returns true when it is complete, or if
    /// none was started.
    pub fn snapshot_slice(&mut self, out: &mut Vec<u8>, budget_bytes: usize) -> bool {
        let Some(snapshot) = &mut self.observers.snapshot else { return true };
        let done = snapshot.slice(&self.databases, out, budget_bytes);
        let tables = snapshot.contents.scan.take_finished();
        self.observers.garbage.push_histories(std::mem::take(&mut snapshot.written_histories));
        self.free_tables_lazily(tables);
        if done {
            self.observers.snapshot = None;
        }
        done
    }

    /// The whole snapshot of a small state.
    #[must_use]
    pub fn into_snapshot(mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.snapshot_begin();
        while !self.snapshot_slice(&mut bytes, usize::MAX) {}
        bytes
    }

    /// Aborts the snapshot in progress, if any.
    pub fn snapshot_abort(&mut self) {
        if let Some(snapshot) = self.observers.snapshot.take() {
            self.free_tables_lazily(snapshot.contents.scan.abort());
        }
    }

    /// Whether a snapshot is in progress.
    #[must_use]
    pub fn snapshot_in_progress(&self) -> bool {
        self.observers.snapshot.is_some()
    }
}

/// Emits the frames for all state except records, WATCH versions, blocked clients and regions.
pub(crate) fn put_rest(keyspace: &Keyspace, meta: &Meta, emit: &mut impl FnMut(&[u8])) {
    let mut body = Vec::new();
    let mut frame = Vec::new();
    let mut put = |kind: u8, body: &mut Vec<u8>| {
        frame.clear();
        put_frame(&mut frame, kind, body);
        emit(&frame);
        body.clear();
    };
    put_begin(&mut body, keyspace, meta);
    put(frame::BEGIN, &mut body);
    for (name, value) in &meta.metadata {
        put_bytes(&mut body, name.as_bytes());
        put_bytes(&mut body, value);
        put(frame::SETTING, &mut body);
    }
    for (&node, gateway) in &meta.gateways {
        for n in [node, gateway.start, gateway.epoch.into(), gateway.seq] {
            put_varint(&mut body, n);
        }
    }
    put(frame::GATEWAYS, &mut body);
    if meta.timed_term > 0 {
        for number in [meta.last_token, meta.grace_ms, meta.timed_term] {
            put_varint(&mut body, number);
        }
        put(frame::TOKEN, &mut body);
    }
    for ((db, key), lease) in meta.leases.iter() {
        for number in [*db as u64, lease.token, lease.until_ms] {
            put_varint(&mut body, number);
        }
        put_bytes(&mut body, key);
        lease.owner.into_iter().for_each(|owner| put_varint(&mut body, owner));
        put(frame::LEASE, &mut body);
    }
    for (session, owner, last_ms, done) in meta.sessions.iter() {
        put_varint(&mut body, session);
        put_varint(&mut body, last_ms);
        owner.into_iter().for_each(|owner| put_varint(&mut body, owner));
        put(frame::ONCE, &mut body);
        for (&n, done) in done {
            for number in [session, last_ms, n, done.user, done.hash, u64::from(done.reply.is_some())] {
                put_varint(&mut body, number);
            }
            put_bytes(&mut body, done.reply.as_deref().unwrap_or_default());
            put(frame::ONCE, &mut body);
        }
    }
    if meta.sessions.retries.fork > 0 {
        put_varint(&mut body, meta.sessions.retries.fork);
        put(frame::FORK_RETRIES, &mut body);
    }
    for (&(session, fork), record) in &meta.sessions.retries.records {
        [fork, session, record.first].into_iter().chain(record.bits).for_each(|n| put_varint(&mut body, n));
        put(frame::FORK_RETRIES, &mut body);
    }
    txn_locks::put_txn_locks(&keyspace.txn_locks, &mut |body| put(frame::TXN_LOCKS, body));
    put_users(&meta.users, &mut |body| put(frame::USERS, body));
    if !meta.indexes.is_empty() {
        put(frame::SEARCH_INDEXES, &mut meta.indexes.encode());
    }
    for (loaded, code) in keyspace.scripts.all_sources() {
        body.push(u8::from(loaded));
        put_bytes(&mut body, code);
        put(frame::SCRIPT, &mut body);
    }
    for (name, library) in &keyspace.scripts.libraries {
        put_library(&mut body, name, library);
        put(frame::LIBRARY, &mut body);
    }
}

fn fork_versions_frame(keyspace: &Keyspace) -> Option<Vec<u8>> {
    let arrivals = keyspace.observers.regions.as_ref().map(|regions| &regions.arrivals);
    if !keyspace.level().saves_fork_versions || !keyspace.expects_replay() {
        return None;
    }

    let mut out = Vec::new();
    put_frame(
        &mut out,
        frame::FORK_VERSIONS,
        &regions::changeset::to_bytes(&(keyspace.saved_deletions(), arrivals)),
    );
    Some(out)
}

/// Appends frame `number` of a database's WATCH versions, unless it is all zeros. Returns false past the last
/// frame.
pub(crate) fn put_watch_versions(
    db: usize,
    watch_versions: &WatchVersions,
    number: usize,
    out: &mut Vec<u8>,
) -> bool {
    let Some(versions) = watch_versions.versions().chunks(BUCKETS_IN_FRAME).nth(number) else { return false };
    if versions.iter().any(|&version| version != 0) {
        let mut body = Vec::new();
        put_varint(&mut body, db as u64);
        put_varint(&mut body, (number * BUCKETS_IN_FRAME) as u64);
        versions.iter().for_each(|&version| put_varint(&mut body, version));
        put_frame(out, frame::WATCH_VERSIONS, &body);
    }
    true
}

/// All blocked clients, oldest first.
pub(crate) fn blocked(keyspace: &Keyspace) -> VecDeque<(u64, Arc<BlockedClient>)> {
    keyspace.blocked.iter().map(|(number, client)| (number, Arc::clone(client))).collect()
}

/// Appends one frame of blocked clients, taken from the front of the list.
pub(crate) fn put_blocked_clients(
    next: u64,
    blocked: &mut VecDeque<(u64, Arc<BlockedClient>)>,
    out: &mut Vec<u8>,
) {
    let mut body = Vec::new();
    put_varint(&mut body, next);
    while body.len() < BLOCKED_FRAME_BYTES
        && let Some((number, client)) = blocked.pop_front()
    {
        put_blocked_client(&mut body, number, &client);
    }
    put_frame(out, frame::BLOCKED, &body);
}

fn put_blocked_client(body: &mut Vec<u8>, number: u64, client: &BlockedClient) {
    let id = client.id;
    for n in [number, id.node, id.start, id.epoch.into(), id.seq, id.number, client.user, client.db as u64] {
        put_varint(body, n);
    }
    body.push(client.kind_byte());
    for n in [client.keys.start, client.keys.end, client.args.len()] {
        put_varint(body, n as u64);
    }
    client.args.iter().for_each(|arg| put_bytes(body, arg));
}

pub(crate) fn put_library(body: &mut Vec<u8>, name: &str, library: &Library) {
    put_bytes(body, name.as_bytes());
    put_bytes(body, &library.code);
    for (name, function) in &library.functions {
        put_bytes(body, name.as_bytes());
        body.push(u8::from(function.description.is_some()));
        put_bytes(body, function.description.as_deref().unwrap_or_default().as_bytes());
        put_varint(body, function.flags.len() as u64);
        function.flags.iter().for_each(|flag| put_bytes(body, flag.as_bytes()));
    }
}

fn put_begin(body: &mut Vec<u8>, keyspace: &Keyspace, meta: &Meta) {
    body.push(SNAPSHOT_FORMAT);
    body.extend_from_slice(&meta.level.to_le_bytes());
    for n in [meta.version, meta.index, meta.term, meta.time_ms] {
        put_varint(body, n);
    }
    body.extend_from_slice(&meta.digest.to_le_bytes());
    body.extend_from_slice(&meta.hash_key);
    body.extend_from_slice(&meta.cluster_id);
    put_varint(body, keyspace.databases() as u64);
    for database in &keyspace.databases {
        put_varint(body, database.swapped_version);
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, body: &[u8]) {
    out.push(kind);
    out.extend_from_slice(&frame_len(body.len()));
    out.extend_from_slice(body);
}

fn frame_len(len: usize) -> [u8; 4] {
    u32::try_from(len).expect("a frame has less than 4 GiB").to_le_bytes()
}

/// Writes records as frames.
struct Frames<'a> {
    out: &'a mut Vec<u8>,
    /// The offset of the records frame that is still open.
    open: Option<usize>,
    records: u64,
}

impl Frames<'_> {
    fn close(&mut self) {
        if let Some(begin) = self.open.take() {
            let len = frame_len(self.out.len() - begin - 5);
            self.out[begin + 1..begin + 5].copy_from_slice(&len);
        }
    }
}

impl Sink for Frames<'_> {
    fn record(&mut self, bytes: &[u8]) {
        if self.open.is_none() {
            self.open = Some(self.out.len());
            put_frame(self.out, frame::RECORDS, &[]);
        }
        self.out.extend_from_slice(bytes);
        self.records += 1;
    }

    fn begin_large(&mut self, head: &[u8]) {
        self.close();
        put_frame(self.out, frame::LARGE, head);
        self.records += 1;
    }

    fn chunk(&mut self, bytes: &[u8]) {
        put_frame(self.out, frame::CHUNK, bytes);
    }

    fn end_large(&mut self) {
        put_frame(self.out, frame::LARGE_END, &[]);
    }
}

const _: () = assert!(WATCH_BUCKETS.is_multiple_of(BUCKETS_IN_FRAME));

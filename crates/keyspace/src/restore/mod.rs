//! Rebuilds a keyspace from a snapshot. The bytes are untrusted, and may arrive in chunks of any size.
//!
//! `txn_locks` parses the two-phase commit state, `merge` combines the states of several shards, and `reload`
//! implements DEBUG RELOAD. `outline` and `key_chunks` serve a restore that has one log in memory at a time.
//! `lost_shard` replaces a shard without a copy, and `reset_time` sets back a time that is in the future.

pub(crate) mod key_chunks;
mod lost_shard;
pub(crate) mod merge;
mod outline;
pub(crate) mod reload;
mod reset_time;
pub(crate) mod txn_locks;

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::collection::{self, Builder, kind};
use quorate_data::encodings::EncodingRules;
use quorate_data::level;
use quorate_data::types::lock::Lock;
use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_data::varint::{DecodeError, take_array, take_varint};
use quorate_inject::{Bug, is_injected};
use quorate_script::{FunctionInfo, Library, Sha};
use xxhash_rust::xxh3::Xxh3;

use crate::command::claim_of;
use crate::command::permissions::stored::take_users;
use crate::state::catalog::search_indexes::Catalog;
use crate::state::keyspace::{GatewayCursor, Keyspace, Meta};
use crate::state::patterns::blocked_clients::{BlockedClient, BlockedId, BlockedOn};
use crate::state::patterns::cache_leases::CacheLease;
use crate::state::patterns::once_sessions::OnceResult;
use crate::state::regions;
use crate::state::regions::arrivals::Arrivals;
use crate::state::regions::changeset::from_bytes;
use crate::state::snapshots::snapshot::{SNAPSHOT_FORMAT, frame};
use crate::state::storage::key::Key;
use crate::state::storage::table::{Record, VERSION_MAX};

/// The size of a frame's kind and length.
const FRAME_HEAD_LEN: usize = 5;

/// Why a snapshot cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The bytes are not a snapshot, or a damaged one.
    #[error("the snapshot is damaged")]
    Damaged,
    /// The snapshot is truncated.
    #[error("the snapshot is incomplete")]
    Incomplete,
    /// The snapshot comes from newer software.
    #[error("the snapshot has format {format} and semantics {semantics}, which this version does not know")]
    Unsupported {
        /// Its format.
        format: u8,
        /// Its cluster version.
        semantics: u16,
    },
}

impl From<DecodeError> for RestoreError {
    fn from(_: DecodeError) -> Self {
        Self::Damaged
    }
}

type Result<T> = std::result::Result<T, RestoreError>;

/// A keyspace that is being restored. It is unusable after an error.
pub struct Restore {
    /// The bytes of an incomplete frame.
    pending: Vec<u8>,
    /// Set by the first frame.
    keyspace: Option<Keyspace>,
    /// The record whose value is arriving.
    large: Option<LargeValue>,
    arrivals: Option<Arrivals>,
    regions: Option<Box<regions::snapshot::Reader>>,
    checksum: Xxh3,
    records: u64,
    ended: bool,
}

/// The header of a record; see `state::contents`.
struct Head {
    db: usize,
    key: Key,
    expire_at_ms: u64,
    version: u64,
    kind: u8,
    layout: u8,
    /// In bytes or elements.
    len: u64,
}

struct LargeValue {
    head: Head,
    /// For a string, all bytes so far. For other types, the bytes of an incomplete field.
    bytes: Vec<u8>,
    /// For types other than string, the value so far. `fields` counts its fields.
    builder: Option<Box<dyn Builder>>,
    fields: u64,
}

impl Keyspace {
    /// Restores a keyspace from a complete snapshot.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self> {
        let mut restore = Restore::new();
        restore.push(bytes)?;
        restore.finish()
    }
}

impl Default for Restore {
    fn default() -> Self {
        Self::new()
    }
}

impl Restore {
    /// Starts a restore.
    #[must_use]
    pub fn new() -> Self {
        Self {
            pending: Vec::new(),
            keyspace: None,
            large: None,
            arrivals: None,
            regions: None,
            checksum: Xxh3::new(),
            records: 0,
            ended: false,
        }
    }

    /// Consumes the next chunk, of any size.
    ///
    /// # Errors
    /// If the bytes are not valid in a snapshot.
    pub fn push(&mut self, bytes: &[u8]) -> Result<()> {
        if self.pending.is_empty() {
            let rest = self.take_frames(bytes)?;
            self.pending.extend_from_slice(rest);
            return Ok(());
        }
        self.pending.extend_from_slice(bytes);
        if !self.has_whole_frame()? {
            return Ok(());
        }
        let pending = std::mem::take(&mut self.pending);
        let rest_len = self.take_frames(&pending)?.len();
        self.pending = pending;
        self.pending.drain(..self.pending.len() - rest_len);
        Ok(())
    }

    /// Returns the restored keyspace.
    ///
    /// # Errors
    /// If the snapshot is incomplete.
    pub fn finish(self) -> Result<Keyspace> {
        match self.keyspace {
            Some(keyspace) if self.ended && self.pending.is_empty() => Ok(keyspace),
            _ => Err(RestoreError::Incomplete),
        }
    }

    /// Parses only the replicated settings from the start of a snapshot. Returns `None` if more bytes are
    /// needed.
    ///
    /// # Errors
    /// If the bytes are not valid in a snapshot.
    pub fn metadata(mut head: &[u8]) -> Result<Option<BTreeMap<String, Vec<u8>>>> {
        let mut metadata = BTreeMap::new();
        while let Some((kind, body, rest)) = frame_at(head)? {
            match kind {
                frame::BEGIN => {}
                frame::SETTING => take_setting(&mut metadata, body)?,
                _ => return Ok(Some(metadata)),
            }
            head = rest;
        }
        Ok(None)
    }

    /// The keyspace with the keys that have arrived.
    pub(crate) fn keyspace_so_far(&mut self) -> Option<&mut Keyspace> {
        self.keyspace.as_mut()
    }

    fn has_whole_frame(&self) -> Result<bool> {
        Ok(frame_at(&self.pending)?.is_some())
    }

    /// Consumes all complete frames, and returns the remaining bytes.
    fn take_frames<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8]> {
        while let Some((kind, body, rest)) = frame_at(bytes)? {
            if self.ended {
                return Err(RestoreError::Damaged);
            }
            if kind != frame::END {
                self.checksum.update(&bytes[..bytes.len() - rest.len()]);
            }
            self.take_frame(kind, body)?;
            bytes = rest;
        }
        if self.ended && !bytes.is_empty() {
            return Err(RestoreError::Damaged);
        }
        Ok(bytes)
    }

    fn take_frame(&mut self, kind: u8, mut body: &[u8]) -> Result<()> {
        if kind == frame::BEGIN && self.keyspace.is_none() {
            self.keyspace = Some(take_begin(&mut body)?);
            return Ok(());
        }
        let keyspace = self.keyspace.as_mut().ok_or(RestoreError::Damaged)?;
        match (kind, &mut self.large) {
            (frame::CHUNK, Some(large)) => large.take_chunk(body)?,
            (frame::LARGE_END, large @ Some(_)) => {
                let large = large.take().ok_or(RestoreError::Damaged)?;
                large.end(keyspace)?;
            }
            (_, Some(_)) => return Err(RestoreError::Damaged),
            (frame::SETTING, None) => {
                take_setting(&mut keyspace.meta.metadata, body)?;
                keyspace.reload_settings();
            }
            (frame::GATEWAYS, None) if is_injected(Bug::ApplyTwiceAfterSnapshot) => {}
            (frame::GATEWAYS, None) => take_gateways(&mut keyspace.meta, body)?,
            (frame::TOKEN, None) => {
                let [last_token, grace_ms, timed_term] = [(); 3].map(|()| take_varint(&mut body));
                let meta = &mut keyspace.meta;
                (meta.last_token, meta.grace_ms, meta.timed_term) = (last_token?, grace_ms?, timed_term?);
            }
            (frame::LEASE, None) => {
                let [db, token, until_ms] = [(); 3].map(|()| take_varint(&mut body));
                let db = usize::try_from(db?).map_err(|_| RestoreError::Damaged)?;
                let key = take_bytes(&mut body)?;
                let lease =
                    CacheLease { token: token?, until_ms: until_ms?, owner: take_optional(&mut body)? };
                keyspace.meta.leases.put(db, key, lease);
            }
            (frame::TXN_LOCKS, None) if is_injected(Bug::LocksNotInSnapshot) => {}
            (frame::TXN_LOCKS, None) => txn_locks::take_txn_record(&mut keyspace.txn_locks, body)?,
            (frame::ONCE, None) => take_once(&mut keyspace.meta, body)?,
            (frame::FORK_RETRIES, None) => take_fork_retries(&mut keyspace.meta, body)?,
            (frame::USERS, None) => take_users(Arc::make_mut(&mut keyspace.meta.users), body)?,
            (frame::SEARCH_INDEXES, None) => take_search_indexes(keyspace, body)?,
            (frame::WATCH_VERSIONS, None) => take_watch_versions(keyspace, body)?,
            (frame::FORK_VERSIONS, None) => {
                let (deletions, arrivals) = from_bytes(body)?;
                keyspace.restore_deletions(deletions);
                self.arrivals = arrivals;
            }
            (frame::SCRIPT, None) => take_script(keyspace, body)?,
            (frame::LIBRARY, None) => {
                let (name, library) = take_library(body)?;
                if keyspace.scripts.libraries.insert(name, library).is_some() {
                    return Err(RestoreError::Damaged);
                }
            }
            (frame::REGIONS, None) => self.regions.get_or_insert_default().push(
                body,
                &keyspace.settings.rules,
                keyspace.databases(),
            )?,
            (frame::BLOCKED, None) => take_blocked_clients(keyspace, body)?,
            (frame::RECORDS, None) => {
                while !body.is_empty() {
                    take_record(keyspace, &mut body)?;
                    self.records += 1;
                }
            }
            (frame::LARGE, None) => {
                let head = take_head(&mut body)?;
                self.large = Some(LargeValue::new(head, &keyspace.settings.rules)?);
                self.records += 1;
            }
            (frame::END, None) => {
                let records = take_varint(&mut body)?;
                let checksum = u64::from_le_bytes(take_array(&mut body)?);
                if records != self.records || checksum != self.checksum.digest() || !body.is_empty() {
                    return Err(RestoreError::Damaged);
                }
                let level = keyspace.level();
                keyspace.observers.regions =
                    self.regions.take().map(|reader| reader.finish(level)).transpose()?;
                if let Some((regions, arrivals)) =
                    keyspace.observers.regions.as_mut().zip(self.arrivals.take())
                {
                    regions.arrivals = arrivals;
                }
                keyspace.suspend_locked_expiries();
                keyspace.update_timers();
                self.ended = true;
            }
            (_, None) => return Err(RestoreError::Damaged),
        }
        Ok(())
    }
}

/// The kind and body of a frame, and the bytes after it.
type Frame<'a> = (u8, &'a [u8], &'a [u8]);

/// The first frame, if it is complete.
fn frame_at(bytes: &[u8]) -> Result<Option<Frame<'_>>> {
    let Some((head, rest)) = bytes.split_first_chunk::<FRAME_HEAD_LEN>() else { return Ok(None) };
    let [kind, len @ ..] = *head;
    let len = u32::from_le_bytes(len) as usize;
    // Any length is valid, because a key is never divided between frames. After a wrong one, the caller
    // buffers only the input that really arrives, and at most 4 GiB.
    if !(frame::BEGIN..=frame::LAST).contains(&kind) {
        return Err(RestoreError::Damaged);
    }
    Ok(rest.split_at_checked(len).map(|(body, rest)| (kind, body, rest)))
}

fn take_begin(body: &mut &[u8]) -> Result<Keyspace> {
    let [format] = take_array(body)?;
    let semantics = u16::from_le_bytes(take_array(body)?);
    if format != SNAPSHOT_FORMAT || !level::is_known(semantics) {
        return Err(RestoreError::Unsupported { format, semantics });
    }
    let (version, index, term) = (take_varint(body)?, take_varint(body)?, take_varint(body)?);
    let time_ms = take_varint(body)?;
    let digest = u64::from_le_bytes(take_array(body)?);
    let (hash_key, cluster_id) = (take_array(body)?, take_array(body)?);
    let databases = usize::try_from(take_varint(body)?).map_err(|_| RestoreError::Damaged)?;
    // Each database takes at least one byte.
    if databases == 0 || databases > usize::from(u16::MAX) || databases > body.len() || version > VERSION_MAX
    {
        return Err(RestoreError::Damaged);
    }
    let mut keyspace = Keyspace::new(databases);
    for database in &mut keyspace.databases {
        database.swapped_version = take_varint(body)?;
        database.flushed_version = version;
    }
    let meta = &mut keyspace.meta;
    meta.level = semantics;
    (meta.version, meta.index, meta.term, meta.time_ms, meta.digest) =
        (version, index, term, time_ms, digest);
    (meta.hash_key, meta.cluster_id) = (hash_key, cluster_id);
    keyspace.reload_settings();
    if body.is_empty() { Ok(keyspace) } else { Err(RestoreError::Damaged) }
}

fn take_setting(metadata: &mut BTreeMap<String, Vec<u8>>, mut body: &[u8]) -> Result<()> {
    let name = String::from_utf8(take_bytes(&mut body)?.to_vec()).map_err(|_| RestoreError::Damaged)?;
    let value = take_bytes(&mut body)?.to_vec();
    if !body.is_empty() || metadata.insert(name, value).is_some() {
        return Err(RestoreError::Damaged);
    }
    Ok(())
}

fn take_search_indexes(keyspace: &mut Keyspace, body: &[u8]) -> Result<()> {
    let catalog = Catalog::decode(body, &Catalog::default())?;
    if !keyspace.is_metadata_only() && catalog.iter().any(|(db, _)| db >= keyspace.databases()) {
        return Err(RestoreError::Damaged);
    }
    keyspace.meta.indexes = Arc::new(catalog);
    Ok(())
}

fn take_gateways(meta: &mut Meta, mut body: &[u8]) -> Result<()> {
    while !body.is_empty() {
        let (node, start) = (take_varint(&mut body)?, take_varint(&mut body)?);
        let epoch = u32::try_from(take_varint(&mut body)?).map_err(|_| RestoreError::Damaged)?;
        let seq = take_varint(&mut body)?;
        if meta.gateways.insert(node, GatewayCursor { start, epoch, seq }).is_some() {
            return Err(RestoreError::Damaged);
        }
    }
    Ok(())
}

fn take_watch_versions(keyspace: &mut Keyspace, mut body: &[u8]) -> Result<()> {
    let db = usize::try_from(take_varint(&mut body)?).map_err(|_| RestoreError::Damaged)?;
    let database = keyspace.databases.get_mut(db).ok_or(RestoreError::Damaged)?;
    let mut place = take_varint(&mut body)?;
    while !body.is_empty() {
        let version = take_varint(&mut body)?;
        if !database.watch_versions.restore(place, version) {
            return Err(RestoreError::Damaged);
        }
        place = place.saturating_add(1);
    }
    Ok(())
}

fn take_script(keyspace: &mut Keyspace, mut body: &[u8]) -> Result<()> {
    let [loaded] = take_array(&mut body)?;
    let code = take_bytes(&mut body)?;
    if !body.is_empty() || loaded > 1 || !keyspace.scripts.remember(Sha::of(code), code, loaded == 1) {
        return Err(RestoreError::Damaged);
    }
    Ok(())
}

pub(crate) fn take_library(mut body: &[u8]) -> Result<(String, Library)> {
    let name = take_text(&mut body)?;
    let code: Arc<[u8]> = take_bytes(&mut body)?.into();
    let mut functions = BTreeMap::new();
    while !body.is_empty() {
        let function = take_text(&mut body)?;
        let [described] = take_array(&mut body)?;
        let text = take_text(&mut body)?;
        let description = (described == 1).then_some(text);
        let mut flags = Vec::new();
        for _ in 0..take_varint(&mut body)? {
            flags.push(take_text(&mut body)?);
        }
        functions.insert(function, FunctionInfo { description, flags });
    }
    let is_empty = functions.is_empty();
    let sha = Sha::of(&code);
    let library = Library::new(code, sha, functions);
    if is_empty { Err(RestoreError::Damaged) } else { Ok((name, library)) }
}

fn take_text(body: &mut &[u8]) -> Result<String> {
    String::from_utf8(take_bytes(body)?.to_vec()).map_err(|_| RestoreError::Damaged)
}

fn take_blocked_clients(keyspace: &mut Keyspace, mut body: &[u8]) -> Result<()> {
    let next = take_varint(&mut body)?;
    keyspace.blocked.restore_next(next);
    while !body.is_empty() {
        let (number, client) = take_blocked_client(keyspace.databases(), &mut body)?;
        if client.claims().is_some() {
            client.keys().iter().for_each(|key| keyspace.timers.changed(client.db, key));
        }
        if number >= next || !keyspace.blocked.restore(number, client) {
            return Err(RestoreError::Damaged);
        }
    }
    Ok(())
}

fn take_blocked_client(databases: usize, body: &mut &[u8]) -> Result<(u64, BlockedClient)> {
    let mut number = || take_varint(body);
    let (place, node, start, epoch, seq) = (number()?, number()?, number()?, number()?, number()?);
    let (in_batch, user, db) = (number()?, number()?, number()?);
    let epoch = u32::try_from(epoch).map_err(|_| RestoreError::Damaged)?;
    let id = BlockedId { node, start, epoch, seq, number: in_batch };
    let [kind] = take_array(body)?;
    let mut size = || usize::try_from(take_varint(body)?).map_err(|_| RestoreError::Damaged);
    let (first, end, args) = (size()?, size()?, size()?);
    // Each argument takes at least one byte.
    if args > body.len() || db >= databases as u64 {
        return Err(RestoreError::Damaged);
    }
    let args: Vec<Box<[u8]>> = (0..args).map(|_| take_bytes(body).map(Box::from)).collect::<Result<_>>()?;
    let claim = claim_of(&args);
    let mut client = BlockedClient::restore(id, (user, db as usize), kind, first..end, args)
        .ok_or(RestoreError::Damaged)?;
    client.claim = claim.filter(|_| client.kind == BlockedOn::Group);
    Ok((place, client))
}

/// Reads an optional number at the end of a frame.
fn take_optional(body: &mut &[u8]) -> Result<Option<u64>> {
    Ok((!body.is_empty()).then(|| take_varint(body)).transpose()?)
}

/// Reads a ONCE session, or one of the results that follow it.
fn take_once(meta: &mut Meta, mut body: &[u8]) -> Result<()> {
    let (session, last_ms) = (take_varint(&mut body)?, take_varint(&mut body)?);
    // The frame of a session ends here, or after its owner.
    let owner_or_n = take_optional(&mut body)?;
    let Some(n) = owner_or_n.filter(|_| !body.is_empty()) else {
        meta.sessions.restore(session, owner_or_n, last_ms);
        return Ok(());
    };
    let [user, hash, has_reply] = [(); 3].map(|()| take_varint(&mut body));
    let reply = take_bytes(&mut body)?;
    let reply = matches!(has_reply, Ok(1)).then(|| reply.into());
    meta.sessions.record(session, n, OnceResult { user: user?, hash: hash?, reply });
    if body.is_empty() { Ok(()) } else { Err(RestoreError::Damaged) }
}

/// Reads the latest fork, or one of the records that follow it.
fn take_fork_retries(meta: &mut Meta, mut body: &[u8]) -> Result<()> {
    let (retries, fork) = (&mut meta.sessions.retries, take_varint(&mut body)?);
    let Some(session) = take_optional(&mut body)? else {
        retries.fork = fork;
        return Ok(());
    };
    let record = retries.records.entry((session, fork)).or_default();
    for number in [&mut record.first].into_iter().chain(&mut record.bits) {
        *number = take_varint(&mut body)?;
    }
    if body.is_empty() { Ok(()) } else { Err(RestoreError::Damaged) }
}

fn take_head(body: &mut &[u8]) -> Result<Head> {
    let db = usize::try_from(take_varint(body)?).map_err(|_| RestoreError::Damaged)?;
    let key = Key::new(take_bytes(body)?);
    let (expire_at_ms, version) = (take_varint(body)?, take_varint(body)?);
    let [kind, layout] = take_array(body)?;
    Ok(Head { db, key, expire_at_ms, version, kind, layout, len: take_varint(body)? })
}

fn take_record(keyspace: &mut Keyspace, body: &mut &[u8]) -> Result<()> {
    let head = take_head(body)?;
    let value = match head.kind {
        kind::STRING => string(head.layout, take_len(body, head.len)?.to_vec())?,
        kind::LOCK => match string(head.layout, take_len(body, head.len)?.to_vec())? {
            Value::String(token) => Value::Lock(Lock::from_string(token).ok_or(RestoreError::Damaged)?),
            _ => return Err(RestoreError::Damaged),
        },
        kind => {
            let mut builder =
                collection::builder(kind, &keyspace.settings.rules).ok_or(RestoreError::Damaged)?;
            for _ in 0..head.len {
                push(&mut *builder, take_bytes(body)?)?;
            }
            builder.finish(head.layout).ok_or(RestoreError::Damaged)?
        }
    };
    insert(keyspace, head, value)
}

fn insert(keyspace: &mut Keyspace, head: Head, value: Value) -> Result<()> {
    let hash = keyspace.hash(head.key.as_bytes());
    let version_max = keyspace.version();
    let database = keyspace.databases.get_mut(head.db).ok_or(RestoreError::Damaged)?;
    if head.version > version_max || database.table.find(hash, head.key.as_bytes()).is_some() {
        return Err(RestoreError::Damaged);
    }
    let Head { key, expire_at_ms, version, .. } = head;
    if matches!(value, Value::Queue(_)) {
        keyspace.timers.changed(head.db, key.as_bytes());
    }
    database.insert(hash, Record::new(key, value, expire_at_ms, version));
    Ok(())
}

impl LargeValue {
    fn new(head: Head, rules: &EncodingRules) -> Result<Self> {
        let builder = collection::builder(head.kind, rules);
        if builder.is_none() && head.kind != kind::STRING {
            return Err(RestoreError::Damaged);
        }
        Ok(Self { head, bytes: Vec::new(), builder, fields: 0 })
    }

    fn take_chunk(&mut self, body: &[u8]) -> Result<()> {
        self.bytes.extend_from_slice(body);
        if let Some(builder) = &mut self.builder {
            let mut rest = &self.bytes[..];
            while let Some(field) = take_whole_field(&mut rest)? {
                push(&mut **builder, field)?;
                self.fields += 1;
            }
            let rest_len = rest.len();
            self.bytes.drain(..self.bytes.len() - rest_len);
        }
        Ok(())
    }

    fn end(self, keyspace: &mut Keyspace) -> Result<()> {
        let Self { head, bytes, builder, fields } = self;
        let (len, value) = match builder {
            None => (bytes.len() as u64, string(head.layout, bytes)?),
            Some(builder) if bytes.is_empty() => {
                (fields, builder.finish(head.layout).ok_or(RestoreError::Damaged)?)
            }
            Some(_) => return Err(RestoreError::Damaged),
        };
        if len != head.len {
            return Err(RestoreError::Damaged);
        }
        insert(keyspace, head, value)
    }
}

fn push(builder: &mut dyn Builder, field: &[u8]) -> Result<()> {
    if builder.push(field) { Ok(()) } else { Err(RestoreError::Damaged) }
}

/// Reads one field of a value, if it is complete.
fn take_whole_field<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
    const VARINT_LEN_MAX: usize = 10;
    let mut rest = *bytes;
    let len = match take_varint(&mut rest) {
        Ok(len) => len,
        Err(_) if bytes.len() < VARINT_LEN_MAX => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let Some((field, rest)) = usize::try_from(len).ok().and_then(|len| rest.split_at_checked(len)) else {
        return Ok(None);
    };
    *bytes = rest;
    Ok(Some(field))
}

fn string(layout: u8, bytes: Vec<u8>) -> Result<Value> {
    Str::restore(layout, bytes).map(Value::from).ok_or(RestoreError::Damaged)
}

fn take_bytes<'a>(body: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = take_varint(body)?;
    take_len(body, len)
}

fn take_len<'a>(body: &mut &'a [u8], len: u64) -> Result<&'a [u8]> {
    let len = usize::try_from(len).map_err(|_| RestoreError::Damaged)?;
    let (bytes, rest) = body.split_at_checked(len).ok_or(RestoreError::Damaged)?;
    *body = rest;
    Ok(bytes)
}

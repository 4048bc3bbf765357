//! [`ReadCtx`] and [`WriteCtx`]: a command handler's access to its arguments and to the keyspace.

use std::cell::Cell;

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::random::Random;
use quorate_data::types::bloom::Bloom;
use quorate_data::types::cuckoo::Cuckoo;
use quorate_data::types::expirations::Expirations;
use quorate_data::types::hash::Hash;
use quorate_data::types::json::Document;
use quorate_data::types::list::List;
use quorate_data::types::queue::Queue;
use quorate_data::types::set::Set;
use quorate_data::types::sorted_set::SortedSet;
use quorate_data::types::stream::Stream;
use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use crate::state::keyspace::{Expiry, Keyspace, is_past};
use crate::state::observers::events::NotifyFlags;
use crate::state::patterns::blocked_clients::{BLOCKED_BYTES_MAX, BlockRequest};
use crate::state::requests::budget::Exceeded;
use crate::state::requests::request_limits::Limits;
use crate::state::storage::database::Database;
use crate::state::storage::table::Record;
use crate::state::transactions::access_set::AllKeys;

/// The context of a read-only command: the state after the last applied entry.
pub struct ReadCtx<'a> {
    /// The command's name and its arguments.
    pub args: &'a [&'a [u8]],
    pub(crate) keyspace: &'a Keyspace,
    db: usize,
    /// The id of the user that sent the command.
    user: u64,
    seed: u64,
    now_ms: u64,
    /// The read is for a client of this node, outside of any log entry, so the reply may include node-local
    /// data.
    is_node_local: bool,
    /// No log entry executes it, so the limits are those of this node.
    is_outside_log: bool,
    /// A script outside the log has called the command.
    is_in_script: bool,
    /// The latest expiry time up to `now_ms` that the reply depends on and that the log time has not reached;
    /// 0 if none.
    needs_ms: Cell<u64>,
    /// The limit that the read has exceeded.
    pub(crate) exceeded: Cell<Option<Exceeded>>,
    first_key_hash: Cell<Option<u64>>,
    lookups: LookupStats,
}

/// The context of a write command. Changes take effect at once, so a handler must validate its arguments and
/// the types of values first: a command that returns an error must have changed nothing.
pub struct WriteCtx<'a> {
    /// The command's name and its arguments.
    pub args: &'a [&'a [u8]],
    pub(crate) keyspace: &'a mut Keyspace,
    db: usize,
    seed: u64,
    sleep_ms: u64,
    may_block: bool,
    block: Option<BlockRequest>,
    first_key_hash: Cell<Option<u64>>,
    pub(crate) lookups: LookupStats,
}

/// The keyspace hits and misses of one command.
#[derive(Default)]
pub(crate) struct LookupStats {
    hits: Cell<u64>,
    misses: Cell<u64>,
    /// The address of the last key. Handlers often look up one argument several times, which counts once.
    last: Cell<Option<*const u8>>,
}

impl LookupStats {
    pub(super) fn of(hits: u64, misses: u64) -> Self {
        Self { hits: hits.into(), misses: misses.into(), last: Cell::default() }
    }

    fn record(&self, key: &[u8], found: bool) {
        if self.last.replace(Some(key.as_ptr())) != Some(key.as_ptr()) {
            let counter = if found { &self.hits } else { &self.misses };
            counter.set(counter.get() + 1);
        }
    }

    pub(crate) fn clear(&self) {
        self.hits.set(0);
        self.misses.set(0);
        self.last.set(None);
    }

    pub(super) fn add(&self, other: &Self) {
        self.hits.set(self.hits.get() + other.hits.get());
        self.misses.set(self.misses.get() + other.misses.get());
    }

    /// The numbers of hits and misses.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.hits.get(), self.misses.get())
    }
}

/// Refuses a command line that is too large to be kept while it blocks. A handler that writes before it
/// blocks calls this first.
pub(crate) fn check_blocking_size(args: &[&[u8]]) -> Result<(), CommandError> {
    const TOO_LARGE: CommandError =
        CommandError::fixed("ERR a command that waits may have at most 1 MiB of arguments");
    let bytes: usize = args.iter().map(|arg| arg.len() + size_of::<Box<[u8]>>()).sum();
    if bytes > BLOCKED_BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
}

/// Defines a typed getter.
macro_rules! get_type {
    ($view:lifetime, $get:ident, $as:ident, $type:ty, $what:literal) => {
        #[doc = concat!("The ", $what, " that a key holds.")]
        ///
        /// # Errors
        /// WRONGTYPE.
        pub fn $get(&self, key: &[u8]) -> Result<Option<&$view $type>, CommandError> {
            self.get(key).map(Value::$as).transpose()
        }
    };
}

/// Defines a typed mutable getter.
macro_rules! modify_type {
    ($modify:ident, $get:ident, $as_mut:ident, $type:ty, $what:literal) => {
        #[doc = concat!("The ", $what, " that a key holds, to be changed in place. An error changes \
             nothing.")]
        ///
        /// # Errors
        /// WRONGTYPE.
        pub fn $modify(&mut self, key: &[u8]) -> Result<Option<&mut $type>, CommandError> {
            if self.$get(key)?.is_none() {
                return Ok(None);
            }
            self.modify(key).map(Value::$as_mut).transpose()
        }
    };
}

/// Defines the read methods that both contexts share.
macro_rules! reads {
    ($view:lifetime) => {
        /// The index of the selected database.
        #[must_use]
        pub fn db(&self) -> usize {
            self.db
        }

        /// The log time in Unix milliseconds.
        #[must_use]
        pub fn time_ms(&self) -> u64 {
            self.keyspace.time_ms()
        }

        /// The command's random number generator. Each call restarts the same sequence, so call it once.
        #[must_use]
        pub fn random(&self) -> Random {
            Random::new(self.seed)
        }

        /// Argument `i`, or an empty slice if there are fewer.
        #[must_use]
        pub fn arg(&self, i: usize) -> &'a [u8] {
            self.args.get(i).copied().unwrap_or_default()
        }

        /// The value of a key, if the key exists.
        #[must_use]
        pub fn get(&self, key: &[u8]) -> Option<&$view Value> {
            self.record_in(self.db, key).map(|record| &record.value)
        }

        /// Like `get`, but does not count as an access for LRU and LFU.
        #[must_use]
        pub fn peek(&self, key: &[u8]) -> Option<&$view Value> {
            self.peek_in(self.db, key).map(|record| &record.value)
        }

        /// The value of a key in any database.
        #[must_use]
        pub fn get_in(&self, db: usize, key: &[u8]) -> Option<&$view Value> {
            self.record_in(db, key).map(|record| &record.value)
        }

        /// Whether the key exists.
        #[must_use]
        pub fn exists(&self, key: &[u8]) -> bool {
            self.peek_in(self.db, key).is_some()
        }

        get_type!($view, get_string, as_string, Str, "string");
        get_type!($view, get_list, as_list, List, "list");
        get_type!($view, get_set, as_set, Set, "set");
        get_type!($view, get_hash, as_hash, Hash, "hash");
        get_type!($view, get_sorted_set, as_sorted_set, SortedSet, "sorted set");
        get_type!($view, get_stream, as_stream, Stream, "stream");
        get_type!($view, get_queue, as_queue, Queue, "work queue");
        get_type!($view, get_json, as_json, Document, "JSON document");
        get_type!($view, get_bloom, as_bloom, Bloom, "Bloom filter");
        get_type!($view, get_cuckoo, as_cuckoo, Cuckoo, "cuckoo filter");

        /// The rules that choose the encodings of values.
        #[must_use]
        pub fn rules(&self) -> EncodingRules {
            self.keyspace.settings.rules
        }

        /// The expiry time of a key in Unix milliseconds. Outer `None`: no such key. Inner `None`: no TTL.
        #[must_use]
        pub fn expire_at(&self, key: &[u8]) -> Option<Option<u64>> {
            let record = self.peek_in(self.db, key)?;
            Some(Some(record.expire_at_ms()).filter(|ms| *ms != 0))
        }

        /// The hash of a key. That of the first argument is cached, because most handlers need it twice.
        fn hash(&self, key: &[u8]) -> u64 {
            let is_first = self.args.get(1).is_some_and(|first| std::ptr::eq(*first, key));
            if !is_first {
                return self.keyspace.hash(key);
            }
            let hash = self.first_key_hash.get().unwrap_or_else(|| self.keyspace.hash(key));
            self.first_key_hash.set(Some(hash));
            hash
        }
    };
}

impl<'a> ReadCtx<'a> {
    reads!('a);

    pub(crate) fn new(
        keyspace: &'a Keyspace,
        db: usize,
        args: &'a [&'a [u8]],
        now_ms: u64,
        seed: u64,
    ) -> Self {
        let (needs_ms, first_key_hash) = (Cell::new(0), Cell::new(None));
        let lookups = LookupStats::default();
        let user = keyspace.caller;
        Self {
            args,
            keyspace,
            db,
            user,
            seed,
            now_ms,
            is_node_local: false,
            is_outside_log: false,
            is_in_script: false,
            exceeded: Cell::new(None),
            needs_ms,
            first_key_hash,
            lookups,
        }
    }

    /// Marks the read as one outside the log, by this user.
    #[inline]
    pub(crate) fn outside_log(self, user: u64) -> Self {
        Self { user, is_outside_log: true, ..self }
    }

    pub(super) fn is_outside_log(&self) -> bool {
        self.is_outside_log
    }

    /// Whether the user may read all keys with this command.
    pub(crate) fn may_read_all_keys(&self) -> bool {
        self.keyspace.may_read_all_keys(self.user, self.args)
    }

    /// Marks the read as one for a client of this node, outside of any log entry.
    #[inline]
    pub(crate) fn node_local(self) -> Self {
        Self { is_node_local: true, ..self }
    }

    /// Marks the read as one that a script outside the log has called.
    pub(crate) fn in_script(self) -> Self {
        Self { is_in_script: true, ..self }
    }

    /// Whether a script has called the command.
    pub(crate) fn is_in_script(&self) -> bool {
        self.is_in_script || self.keyspace.scripts.running
    }

    /// Whether the reply may include node-local data. A reply that every replica computes must not.
    pub(crate) fn is_node_local(&self) -> bool {
        self.is_node_local
    }

    /// The time of the reply in Unix milliseconds: the log time inside an entry, otherwise the clock of the
    /// replying node, which advances even without writes. Never earlier than the log time.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_ms.max(self.time_ms())
    }

    /// Declares that the reply depends on every key of the selected database.
    pub(crate) fn depend_on_database(&self) {
        let is_flushed =
            self.keyspace.access_set.as_ref().is_some_and(|set| set.origin_of(self.db).is_none());
        self.keyspace.needs_all(if is_flushed { AllKeys::Locked } else { AllKeys::Loaded });

        let database = &self.keyspace.databases[self.db];
        if let Some(deadline_ms) = database.first_expiry_after(self.time_ms()) {
            self.depend_on_expiry(deadline_ms);
        }
    }

    /// Declares that the reply depends on every key of every database.
    pub(crate) fn depend_on_all_databases(&self) {
        self.keyspace.needs_all(AllKeys::Loaded);
        let first = |database: &Database| database.first_expiry_after(self.time_ms());
        self.keyspace
            .databases
            .iter()
            .filter_map(first)
            .for_each(|deadline_ms| self.depend_on_expiry(deadline_ms));
    }

    /// The expiry time that the log time must reach before this reply may be sent.
    pub(crate) fn needs_ms(&self) -> Option<u64> {
        Some(self.needs_ms.get()).filter(|&ms| ms != 0)
    }

    pub(crate) fn lookups(&self) -> &LookupStats {
        &self.lookups
    }

    fn depend_on_expiry(&self, deadline_ms: u64) {
        if is_past(deadline_ms, self.now_ms) {
            self.needs_ms.set(self.needs_ms.get().max(deadline_ms));
        }
    }

    /// The record of a live key. Counts as an access for LRU and LFU.
    pub(crate) fn record_in(&self, db: usize, key: &[u8]) -> Option<&'a Record> {
        let record = self.peek_in(db, key)?;
        self.keyspace.record_access(db, record);
        Some(record)
    }

    /// The record of a live key, without counting an access.
    pub(crate) fn peek_in(&self, db: usize, key: &[u8]) -> Option<&'a Record> {
        self.peek_hashed(db, self.hash(key), key)
    }

    /// Like [`Self::record_in`] for the selected database, if the caller has the hash of the key.
    pub(crate) fn hashed_record(&self, hash: u64, key: &[u8]) -> Option<&'a Record> {
        self.peek_hashed(self.db, hash, key).inspect(|record| self.keyspace.record_access(self.db, record))
    }

    #[inline]
    fn peek_hashed(&self, db: usize, hash: u64, key: &[u8]) -> Option<&'a Record> {
        let record = self.keyspace.live(db, hash, key);
        self.lookups.record(key, record.is_some());
        if record.is_none() {
            self.keyspace.record_miss(db, hash, key);
        }
        if is_injected(Bug::ExpiryOutsideTheLog) {
            return record.filter(|record| !is_past(record.expire_at_ms(), self.now_ms));
        }
        self.depend_on_expiry(record?.expire_at_ms());
        if let Some(deadlines) = record?.value.expirations() {
            self.depend_on_member_expiry(deadlines);
        }
        record
    }

    #[cold]
    fn depend_on_member_expiry(&self, deadlines: &Expirations) {
        self.depend_on_expiry(
            deadlines.last_until(self.now_ms).filter(|ms| *ms > self.time_ms()).unwrap_or(0),
        );
    }
}

impl<'a> WriteCtx<'a> {
    reads!('_);

    pub(crate) fn new(keyspace: &'a mut Keyspace, db: usize, args: &'a [&'a [u8]], seed: u64) -> Self {
        let first_key_hash = Cell::new(args.get(1).and_then(|key| keyspace.known_hash.of(key)));
        let lookups = LookupStats::default();
        let (may_block, wait) = (false, None);
        Self { args, keyspace, db, seed, sleep_ms: 0, may_block, block: wait, first_key_hash, lookups }
    }

    /// Whether the user may read all keys with this command.
    pub(crate) fn may_read_all_keys(&self) -> bool {
        self.keyspace.may_read_all_keys(self.keyspace.caller, self.args)
    }

    /// The limits that the handler must observe itself.
    pub(crate) fn limits(&self) -> Limits {
        self.keyspace.budget.limits()
    }

    /// Counts a key in INFO's `keyspace_hits` or `keyspace_misses`. Call it if the reply shows the key's
    /// value or absence.
    pub fn count_as_read(&self, key: &[u8]) {
        self.lookups.record(key, self.exists(key));
    }

    /// The value of a key, to be changed in place. This always counts as a change, so check with
    /// [`WriteCtx::get`] first.
    pub fn modify(&mut self, key: &[u8]) -> Option<&mut Value> {
        let hash = self.hash(key);
        self.keyspace.modify(self.db, hash, key)
    }

    /// Like [`Self::modify_string`], for a string that may grow, and otherwise changes only within these byte
    /// ranges.
    pub(crate) fn edit_string(
        &mut self,
        key: &[u8],
        ranges: impl Iterator<Item = std::ops::Range<usize>>,
    ) -> Result<Option<&mut Str>, CommandError> {
        if self.get_string(key)?.is_none() {
            return Ok(None);
        }
        let hash = self.hash(key);
        self.keyspace.modify_ranges(self.db, hash, key, ranges).map(Value::as_string_mut).transpose()
    }

    modify_type!(modify_string, get_string, as_string_mut, Str, "string");
    modify_type!(modify_list, get_list, as_list_mut, List, "list");
    modify_type!(modify_set, get_set, as_set_mut, Set, "set");
    modify_type!(modify_hash, get_hash, as_hash_mut, Hash, "hash");
    modify_type!(modify_sorted_set, get_sorted_set, as_sorted_set_mut, SortedSet, "sorted set");
    modify_type!(modify_stream, get_stream, as_stream_mut, Stream, "stream");
    modify_type!(modify_queue, get_queue, as_queue_mut, Queue, "work queue");
    modify_type!(modify_json, get_json, as_json_mut, Document, "JSON document");

    /// The stream at a key, if there is one, for changing its consumer groups. This does not count as a
    /// change for WATCH.
    pub(crate) fn modify_groups(&mut self, key: &[u8]) -> Option<&mut Stream> {
        let hash = self.hash(key);
        self.keyspace.modify_groups(self.db, hash, key, false)
    }

    /// Like `modify_groups`, and also signals the clients that are blocked on a group.
    pub(crate) fn modify_groups_and_signal(&mut self, key: &[u8]) -> Option<&mut Stream> {
        let hash = self.hash(key);
        self.keyspace.modify_groups(self.db, hash, key, true)
    }

    /// Sets a key to a value, replacing any existing value of any type.
    pub fn set(&mut self, key: &[u8], value: impl Into<Value>, expiry: Expiry) {
        self.set_in(self.db, key, value, expiry);
    }

    /// Sets a key to a string, encoded as SET does.
    pub fn set_bytes(&mut self, key: &[u8], bytes: &[u8], expiry: Expiry) {
        let hash = self.hash(key);
        self.keyspace.set_bytes(self.db, hash, key, bytes, expiry);
    }

    /// Like [`Self::set`], in any database.
    pub fn set_in(&mut self, db: usize, key: &[u8], value: impl Into<Value>, expiry: Expiry) {
        let (hash, value) = (self.hash(key), value.into());
        if !is_injected(Bug::ReplacedKeepsMembers) {
            self.keyspace.databases[db].member_expiries.track(hash, &value);
        }
        self.keyspace.set(db, hash, key, value, expiry);
    }

    /// Registers a key for expiry after some of its fields or members got a TTL.
    pub(crate) fn track_member_expiry(&mut self, key: &[u8]) {
        self.keyspace.abort_speculation();
        let hash = self.hash(key);
        let database = &mut self.keyspace.databases[self.db];
        if let Some(record) = database.table.get(hash, key) {
            database.member_expiries.track(hash, &record.value);
        }
    }

    /// Sets the expiry time of a key in Unix milliseconds, or removes it. False if the key does not exist.
    pub fn set_expiry(&mut self, key: &[u8], expire_at_ms: Option<u64>) -> bool {
        let hash = self.hash(key);
        self.keyspace.set_expiry(self.db, hash, key, expire_at_ms.map_or(0, |ms| ms.max(1)))
    }

    /// Removes a key. False if it does not exist.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let hash = self.hash(key);
        self.keyspace.remove(self.db, hash, key)
    }

    /// Removes a key and returns its value and its expiry time (0: none).
    pub fn take(&mut self, key: &[u8]) -> Option<(Value, u64)> {
        let hash = self.hash(key);
        self.keyspace.take(self.db, hash, key)
    }

    /// Removes a key and publishes the `del` notification, as DEL does. False if it does not exist.
    pub fn delete(&mut self, key: &[u8]) -> bool {
        let is_gone = self.remove(key);
        if is_gone {
            self.notify(NotifyFlags::GENERIC, "del", key);
        }
        is_gone
    }

    /// Like [`Self::delete`], for an expiry time in the past. The origin of the key keeps its value.
    pub(crate) fn expire_now(&mut self, key: &[u8]) {
        if !self.keyspace.hides_removal_from_origin(self.db, key) {
            self.delete(key);
            return;
        }

        self.keyspace.keep_pending_value(self.db, key);
        self.keyspace.events.cdc.is_fill = true;
        self.delete(key);
        self.keyspace.events.cdc.is_fill = false;
    }

    /// Deletes a key whose value has lost its last element: no empty value is ever stored, apart from
    /// streams.
    pub fn delete_if_empty(&mut self, key: &[u8]) -> bool {
        self.get(key).is_some_and(Value::is_empty) && self.delete(key)
    }

    /// Whether the command may block. It may not in a transaction or a script.
    #[must_use]
    pub(crate) fn may_block(&self) -> bool {
        self.may_block
    }

    pub(crate) fn allow_blocking(&mut self, may_block: bool) {
        self.may_block = may_block;
    }

    /// Blocks the command on its keys (R17). It is executed again whenever one of them is ready. The command
    /// must have written nothing, and [`WriteCtx::may_block`] must be true.
    ///
    /// # Errors
    /// If its arguments are too large to be kept.
    pub(crate) fn block(&mut self, wait: BlockRequest) -> Result<(), CommandError> {
        assert!(self.may_block, "a command must not block in a transaction or a script");
        check_blocking_size(self.args)?;
        self.block = Some(wait);
        Ok(())
    }

    pub(crate) fn take_wait(&mut self) -> Option<BlockRequest> {
        self.block.take()
    }

    /// Publishes a keyspace notification for a key of the selected database (R18).
    pub(crate) fn notify(&mut self, class: NotifyFlags, event: &'static str, key: &[u8]) {
        self.notify_in(self.db, class, event, key);
    }

    /// Like [`Self::notify`], in any database.
    pub(crate) fn notify_in(&mut self, db: usize, class: NotifyFlags, event: &'static str, key: &[u8]) {
        self.keyspace.events.event(class, event, db, key);
    }

    /// Like [`Self::notify`], and also reports the affected fields or members.
    #[inline]
    pub(crate) fn notify_members<'m>(
        &mut self,
        class: NotifyFlags,
        event: &'static str,
        key: &[u8],
        members: impl Iterator<Item = &'m [u8]>,
    ) {
        self.notify(class, event, key);
        self.keyspace.events.members(class, event, self.db, key, members);
    }

    /// Makes every replica sleep for `ms` after this command (`DEBUG SLEEP`).
    pub(crate) fn sleep(&mut self, ms: u64) {
        self.sleep_ms = ms;
    }

    /// How long every replica must sleep.
    pub(crate) fn sleep_ms(&self) -> u64 {
        self.sleep_ms
    }

    /// The record of a live key. Counts as an access for LRU and LFU.
    pub(crate) fn record_in(&self, db: usize, key: &[u8]) -> Option<&Record> {
        let record = self.peek_in(db, key)?;
        self.keyspace.record_access(db, record);
        Some(record)
    }

    /// The record of a live key, without counting an access.
    pub(crate) fn peek_in(&self, db: usize, key: &[u8]) -> Option<&Record> {
        self.keyspace.live(db, self.hash(key), key)
    }
}

//! The replicated state machine of Quorate: the keyspace, and each command as a pure function of state,
//! arguments, time and seed.
//!
//! A [`Keyspace`] is the state of one replica of one shard. [`Keyspace::apply`] executes the commands of one
//! Raft log entry, and [`Keyspace::read`] executes a read-only command. This crate has no clock, no
//! randomness, no I/O and no ordering that depends on addresses or history. Two keyspaces that applied the
//! same entries are therefore equal, and [`Keyspace::digest`] verifies it.
//!
//! [`batch::BatchBuilder`] collects commands into an entry, and [`batch::patch_header`] completes its header.
//! During apply, a [`Host`] receives the replies and runs the reads that belong between two commands.
//! Background work runs in bounded slices: [`Keyspace::snapshot_slice`], [`Keyspace::free_garbage`] and
//! [`Keyspace::content_digest_slice`]. [`Restore`] rebuilds a keyspace from a snapshot.
//!
//! A [`Workspace`] executes cross-shard commands on copies of the keys that they need.
//!
//! # Modules
//!
//! A module imports only modules above it in this table.
//!
//! | module | contents |
//! |---|---|
//! | [`state`] | the state, and the primitives that change it |
//! | [`command`] | the command table, the handlers, their contexts and replies, and admission checks ([`command::admission`]) |
//! | `entry` | the format of a log entry ([`batch`]), and how an entry is applied |
//! | `restore` | loading a snapshot; merging the snapshots of several shards |
//! | [`psync`] | full sync and command stream for a Redis replica. The other modules call it only to record changes |
//! | [`lost_writes`] | the commands that repeat the effects of entries that a rewind drops |
//! | [`regions`] | active-active regions: effects, their exchange, and the placement of keys. The other modules call it only through hooks |
//!
//! Value types are in `quorate-data`, and Lua is in `quorate-script`.
//!
//! # Writing a command
//!
//! Add a record to `command/table/` and a handler to the file of its data type:
//!
//! ```ignore
//! pub(crate) fn strlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
//!     reply.count(ctx.get_string(ctx.arg(1))?.map_or(0, Str::len));
//!     Ok(())
//! }
//! ```
//!
//! - `ctx.args` holds the name and the arguments. The arity is already checked. `ctx.arg(i)` never panics.
//! - Reads, in both contexts: `get(key) -> Option<&Value>`, `get_string`, `get_list` (WRONGTYPE), `exists`,
//!   `expire_at`, `db()`, `time_ms()`, `random()`. All of them treat expired keys as missing.
//! - Writes: `set(key, value, Expiry::{Keep, Clear, At(ms)})` for a `Str`, a `List` or a `Value`; `remove`,
//!   `take`, `remove_if_empty`, `set_expiry`; `modify_string` and `modify_list` for a change in place. The
//!   last two count as a change even if the value stays the same, so check first.
//! - A handler that returns an error must not have changed anything: validate all arguments and types first.
//!   Its partial reply is rolled back.
//! - Replies: [`Reply`] has a method for each RESP type. Write the header of an aggregate before its
//!   elements.

// Unit tests include a generator of the integration tests, which imports this crate by name.
#[cfg(test)]
extern crate self as quorate_keyspace;

pub mod command;

mod entry;
#[cfg(test)]
mod golden;
pub mod lost_writes;
pub mod psync;
pub mod regions;
mod restore;
pub mod state;

/// The stack size for a thread that executes commands. Nesting is bounded everywhere. The worst case is a
/// script whose functions call each other through `string.gsub`, 200 levels deep.
pub const STACK_BYTES: usize = 16 << 20;

/// The key in database 0 that exists while an import is unfinished. Keys may then be missing, and their TTLs
/// postponed.
pub const IMPORT_KEY: &[u8] = b"quorate:import";

pub use quorate_data::{error::CommandError, glob, level, number, random::Random, rdb, value::Value};
pub use quorate_script::{LogLevel, LogLine, embed_lua, set_lua_hash_key};

pub use self::command::generic::dump::DumpedKey;
pub use self::command::invoke::context::{ReadCtx, WriteCtx};
pub use self::command::invoke::execute::ReadOutcome;
pub use self::command::invoke::meter::{CallContext, FinishedCommand, Meter};
pub use self::command::reply::recorded_reply::{RecordedReply, ReplyFormat};
pub use self::command::reply::{
    CommandStart, DeferredLength, Mark, NO_MEMORY_FOR_REPLY, REFUSABLE_BYTES, REPLY_TOO_LARGE, Reply,
    ReplyKind, ReplyMemory, Reservation,
};
pub use self::entry::apply::{Applied, Host, NoHost, Outcome};
pub use self::entry::batch::{self, Element};
pub use self::entry::discard;
pub use self::entry::jobs::DueCall;
pub use self::restore::merge::MergeError;
pub use self::restore::reload::ReloadError;
pub use self::restore::{Restore, RestoreError};
pub use self::state::catalog::settings::Settings;
pub use self::state::keyspace::{
    DATABASES_DEFAULT, DATABASES_SETTING, DatabaseStats, Expiry, GatewayCursor, Keyspace,
};
pub use self::state::observers::reports::{Calls, Report, Reported};
pub use self::state::observers::request_observer::{Request, RequestFate, RequestKind, RequestObserver};
pub use self::state::sharding::slot::{SLOTS, shard, slot};
pub use self::state::storage::changes::RECLAIM_MAX;
pub use self::state::storage::counters::Usage;
pub use self::state::storage::evict::{EvictionOrder, EvictionPolicy, Victim, VictimSelector};
pub use self::state::timelines::forks::{FORK_TERMS, TAKEOVER_TERMS, fork_term_at, fork_time_of};
pub use command::generic::databases::flush_options;
pub use command::internal::participant::{Step, put_step, take_step};
pub use command::internal::shared_locks::may_share_locks;
pub use command::internal::shared_state::{
    LogComparator, LogDifference, LogStates, ResyncRefusal, SharedState,
};
pub use command::internal::slot_migration::{ChunkError, MigrationChunk};
pub use command::invoke::panic_isolation::{INTERNAL_ERROR, contain, is_contained};
pub use command::invoke::searches::{Searched, Searcher};
pub use command::routing::{ShardSet, keys_of};
pub use command::scripts::node_queries::slowlog_count;
pub use command::scripts::search_use::SearchUse;
pub use command::types::scan::CursorFormat;
pub use entry::parallel::{ParallelRead, RUN_MAX, Workers};
pub use entry::prefetch::KeyName;
pub use entry::timers::{JobStatus, QueueStats};
pub use entry::txn_records::TxnRecord;
pub use entry::workspace::remote_read::RemoteRead;
pub use entry::workspace::{BlockedCommand, RunResult, Workspace};
pub use quorate_memory::{IsSparse, Mover};
pub use restore::key_chunks::{
    LOAD_TIMELINE_SETTING, PENDING_KEYS_SETTING, open_chunk, progress_step, seal_chunk,
};
pub use state::catalog::search_indexes::{Catalog, UNKNOWN_INDEX};
pub use state::observers::changed_keys::{ChangeReader, ChangedKey, PendingChanges};
pub use state::observers::events::{Interest, KeyspaceEvent, NotifyFlags};
pub use state::observers::index_coverage::Coverage;
pub use state::observers::missed_changes::MissedChanges;
pub use state::observers::origin_losses::WriteLoss;
pub use state::patterns::blocked_clients::{BlockedId, BlockedOn, UnblockReason};
pub use state::requests::budget::Charge;
pub use state::requests::memory_stamp::MemoryStamp;
pub use state::sharding::closed_logs::{START_PREFIX, log_generation};
pub use state::sharding::shard_filter::ShardFilter;
pub use state::sharding::slot_map::moves::{MigrationLeg, SlotMigration};
pub use state::sharding::slot_map::plan::{RebalancePlan, Weights};
pub use state::sharding::slot_map::ranges::KeyRange;
pub use state::sharding::slot_map::table::{ADVERTISED_SETTING, SHARD_TABLE_SETTING, ShardTable};
pub use state::sharding::slot_map::{INITIAL_VOTERS_PREFIX, SHARDS_MAX, SLOT_MAP_SETTING, SlotMap};
pub use state::sharding::slot_set::{SlotSet, parse_slot};
pub use state::snapshots::digest::COMPARE_CONTENTS;
pub use state::snapshots::metadata_only::{Position, ShardMetadata};
pub use state::storage::lazy_free::LAZY_FREE_BYTES_MAX;
pub use state::transactions::access_set::{AllKeys, WRITES_TOO_LARGE};
pub use state::transactions::copies::{COPIED_KEY_BYTES, COPIES_TOO_LARGE};
pub use state::transactions::key_versions::KeyVersion;
pub use state::transactions::locked_keys::ParticipantWrites;
pub use state::transactions::remote_keys::RemoteKeys;
pub use state::transactions::remote_keys::listings::{Listing, ListingQuery};
pub use state::transactions::remote_keys::messages::{LargeValue, RemoteAnswers, RemoteCalls};
pub use state::transactions::txn_locks::{LOCK_RECORD_BYTES, LOCK_TABLE_BYTES_MAX, TxnId};
pub use state::transactions::write_set::RUN_BYTES_MAX;
pub use state::versions::read_views::ReadView;
pub use state::versions::retention::Retained;

/// ACL users and permissions.
pub mod acl {
    pub use crate::command::permissions::{Denial, Denied, Reason, RuleError, is_hash};
    pub use crate::state::catalog::users::{Acl, DEFAULT_NAME, DEFAULT_USER, NODE_USER, Name, User};
}

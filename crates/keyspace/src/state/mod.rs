//! The state of a replica, and the primitives that change it.
//!
//! | module | contents |
//! |---|---|
//! | `keyspace` | the whole state |
//! | `changes`, `lazy_free` | the primitives that change keys; freeing deleted data in slices |
//! | `database`, `table`, `key` | a database with its expiry index and WATCH versions; the hash table; key names |
//! | `changed_keys`, `index_coverage` | the changed keys that the search indexes have yet to get; the indexes that cover a key |
//! | `member_ttl` | TTLs of fields and members |
//! | `settings`, `renames` | the parsed replicated settings; the tables of `rename-command` |
//! | `users` | ACL users |
//! | `search_indexes` | the definitions and aliases of search indexes |
//! | `change_capture` | change data capture into streams and queues |
//! | `cache_leases` | the leases of GETLEASE |
//! | `timers`, `job_counts`, `due_calls` | timers of queues and streams; jobs with CALL for each user; due jobs that need other shards |
//! | `forks` | the terms and the fencing tokens of a new timeline |
//! | `once_sessions`, `fork_retries` | stored replies for idempotent retries (ONCE) |
//! | `shared_locks` | the prepared commands of pipelines over several logs |
//! | `search_cut` | the expiries and locks that a search waits for |
//! | `txn_locks`, `locked_keys` | locks and commit records of cross-shard transactions; the effect of a lock on expiry and blocked clients |
//! | `access_set` | the keys that a cross-shard transaction looks up, and its writes for each shard |
//! | `key_versions` | how a cross-shard read without locks detects changes |
//! | `remote_keys` | its keys whose large values stay on other nodes, and its calls to those |
//! | `budget`, `request_limits`, `memory_stamp` | the work and the memory that a request has used; its limits; the free memory of the leader |
//! | `removal_charges` | the work of removing data |
//! | `rollback` | the undo log of one element of an entry |
//! | `string_undo` | its records for edits of long strings |
//! | `blocked_clients`, `subscribers` | clients blocked on keys; pub/sub subscriber counts |
//! | `events` | messages, keyspace notifications and invalidations for the node's clients |
//! | `reports` | the commands that jobs have executed, for statistics and the audit log |
//! | `request_observer` | tells the node which job or blocked command is running |
//! | `psync_journal`, `deferred_effects`, `footprint` | the changes recorded for Redis replicas and for lost-writes files |
//! | `deletions`, `definitions` | the deleted keys, and the users and settings, that a replay of lost writes checks |
//! | `regions` | the state of an active-active region |
//! | `access`, `evict` | LRU and LFU tracking; eviction |
//! | `counters`, `hll_cache`, `sizes` | statistics; cached PFCOUNT results; memory estimates |
//! | `snapshot_scan`, `contents` | scanning and serializing a point-in-time view while keys change |
//! | `read_views`, `history`, `paged_queue` | the old records that `QUORATE SNAPSHOT` and `QUORATE AT` read; the history's container |
//! | `bookkeeping` | the memory of the replicated state beside the keys, and its share of `maxmemory` |
//! | `retention` | the counts and limits of the memory that is not live data |
//! | `snapshot`, `digest` | writing a snapshot and computing the content digest, in slices |
//! | `metadata_only` | the state of a witness or a non-hosting node |
//! | `closed_logs` | the generation of the logs, and their last close |
//! | `slot`, `slot_map`, `migration_inventory` | hash slots; their assignment to shards; the keys of a slot migration |

pub(crate) mod access;
pub(crate) mod access_set;
pub(crate) mod blocked_clients;
pub(crate) mod bookkeeping;
pub(crate) mod budget;
pub(crate) mod cache_leases;
pub(crate) mod change_capture;
pub(crate) mod changed_keys;
pub(crate) mod changes;
pub(crate) mod closed_logs;
pub(crate) mod contents;
pub(crate) mod counters;
pub(crate) mod database;
pub(crate) mod deferred_effects;
pub(crate) mod definitions;
pub(crate) mod deletions;
pub(crate) mod digest;
pub(crate) mod due_calls;
pub(crate) mod events;
pub(crate) mod evict;
pub(crate) mod footprint;
pub(crate) mod fork_retries;
pub(crate) mod forks;
pub(crate) mod history;
pub(crate) mod hll_cache;
pub(crate) mod index_coverage;
pub(crate) mod job_counts;
pub(crate) mod key;
pub(crate) mod key_versions;
pub(crate) mod keyspace;
pub(crate) mod lazy_free;
pub(crate) mod locked_keys;
pub(crate) mod member_ttl;
pub(crate) mod memory_stamp;
pub(crate) mod metadata_only;
pub(crate) mod migration_inventory;
pub(crate) mod once_sessions;
mod paged_queue;
pub(crate) mod psync_journal;
pub(crate) mod read_views;
pub(crate) mod regions;
pub(crate) mod remote_keys;
pub(crate) mod removal_charges;
pub mod renames;
pub(crate) mod reports;
pub(crate) mod request_limits;
pub(crate) mod request_observer;
pub(crate) mod retention;
pub(crate) mod rollback;
mod search_cut;
pub(crate) mod search_indexes;
pub(crate) mod settings;
mod shard_counts;
pub(crate) mod shard_filter;
pub(crate) mod shared_locks;
pub(crate) mod sizes;
pub(crate) mod slot;
pub(crate) mod slot_map;
pub(crate) mod slot_set;
pub(crate) mod snapshot;
pub(crate) mod snapshot_scan;
mod string_undo;
pub(crate) mod subscribers;
pub(crate) mod table;
pub(crate) mod timers;
pub(crate) mod txn_locks;
pub(crate) mod users;
pub(crate) mod write_set;

//! The state of a replica, and the few ways in which it changes.
//!
//! | module | holds |
//! |---|---|
//! | `keyspace` | the state as a whole |
//! | `changes`, `garbage` | how keys change; freeing what has gone, in slices |
//! | `database`, `table`, `key` | a database with its deadlines, and when keys came and went; the hash table; the name of a key |
//! | `members` | fields and members that expire |
//! | `settings` | what the replicated settings say |
//! | `renames` | the commands that nodes have renamed |
//! | `users` | who may do what |
//! | `captures` | changes of keys that are written into streams and queues |
//! | `leases` | who is filling which key of a cache |
//! | `alarms`, `job_counts` | when queues want to be looked at; how many jobs with CALL each user has |
//! | `sessions` | what was carried out once, for who sends it again |
//! | `holds`, `holding` | what transactions over several shards hold, and what that means for the rest |
//! | `undo` | putting back what an element of an entry has changed |
//! | `waiters`, `listeners` | commands that wait for a key; who hears messages |
//! | `news` | what a node hears of changes |
//! | `reports` | what jobs have executed, for the statistics and the audit log of a node |
//! | `journal` | what it notes for replicas of Redis |
//! | `notebook` | what a bench notes: which keys commands look up, and what they do in which shard |
//! | `access`, `evict` | when and how often keys were used; which go when memory is short |
//! | `counters`, `estimates` | what a node counts of its own work, and has counted already; not part of the state |
//! | `walk`, `contents` | going through the state while it changes |
//! | `snapshot` | the whole state in slices |
//! | `digest` | a hash over the whole state in slices |
//! | `hollow` | the state of a witness |
//! | `slot`, `division`, `inventory` | hash slots of keys; which shard has which; the keys of those that are about to move |
//! | `sizes` | what keys take of memory |

pub(crate) mod access;
pub(crate) mod alarms;
pub(crate) mod captures;
pub(crate) mod changes;
pub(crate) mod contents;
pub(crate) mod counters;
pub(crate) mod database;
pub(crate) mod digest;
pub(crate) mod division;
pub(crate) mod estimates;
pub(crate) mod evict;
pub(crate) mod garbage;
pub(crate) mod holding;
pub(crate) mod holds;
pub(crate) mod hollow;
pub(crate) mod inventory;
pub(crate) mod job_counts;
pub(crate) mod journal;
pub(crate) mod key;
pub(crate) mod keyspace;
pub(crate) mod leases;
pub(crate) mod listeners;
pub(crate) mod members;
pub(crate) mod news;
pub(crate) mod notebook;
pub(crate) mod renames;
pub(crate) mod reports;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod sizes;
pub(crate) mod slot;
pub(crate) mod snapshot;
pub(crate) mod table;
pub(crate) mod undo;
pub(crate) mod users;
pub(crate) mod waiters;
pub(crate) mod walk;

//! Records of changes, for clients, indexes and Redis replicas.
//!
//! | module | contents |
//! |---|---|
//! | `change_capture` | change data capture into streams and queues |
//! | `changed_keys` | the changed keys that the search indexes have yet to get |
//! | `events` | messages, keyspace notifications and invalidations for the node's clients |
//! | `index_coverage` | the indexes that cover a key |
//! | `missed_changes` | the changes that a capture misses outside the log of its stream |
//! | `origin_losses` | the queued writes that have not reached their origin |
//! | `psync_journal` | the changes recorded for Redis replicas |
//! | `reports` | the commands that jobs have executed, for statistics and the audit log |
//! | `request_observer` | tells the node which job or blocked command is running |
//! | `search_cut` | the expiries and locks that a search waits for |
//! | `subscribers` | pub/sub subscriber counts |

pub(crate) mod change_capture;
pub(crate) mod changed_keys;
pub(crate) mod events;
pub(crate) mod index_coverage;
pub(crate) mod missed_changes;
pub(crate) mod origin_losses;
pub(crate) mod psync_journal;
pub(crate) mod reports;
pub(crate) mod request_observer;
pub(in crate::state) mod search_cut;
pub(crate) mod subscribers;

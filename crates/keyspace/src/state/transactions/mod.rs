//! Cross-shard transactions.
//!
//! | module | contents |
//! |---|---|
//! | `access_set` | the keys that a cross-shard transaction looks up, and its writes for each shard |
//! | `copies` | the memory of the keys that a cross-shard transaction copies without naming them |
//! | `key_versions` | how a cross-shard read without locks detects changes |
//! | `locked_keys` | the effect of a lock on expiry and blocked clients |
//! | `remote_keys` | a transaction's keys whose large values stay on other nodes, and its calls to those |
//! | `shared_locks` | the prepared commands of pipelines over several logs |
//! | `txn_locks` | locks and commit records |
//! | `write_set` | the changes of a speculative execution |

pub(crate) mod access_set;
pub(crate) mod copies;
pub(crate) mod key_versions;
pub(crate) mod locked_keys;
pub(crate) mod remote_keys;
pub(crate) mod shared_locks;
pub(crate) mod txn_locks;
pub(crate) mod write_set;

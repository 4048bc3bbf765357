//! The state of a replica, and the primitives that change it.
//!
//! | module | contents |
//! |---|---|
//! | `keyspace` | the whole state |
//! | `storage` | the keys and their values |
//! | `versions` | old values, for reads of the past |
//! | `snapshots` | snapshots and digests of the whole state |
//! | `requests` | the limits of a request, and its rollback |
//! | `observers` | records of changes, for clients, indexes and Redis replicas |
//! | `transactions` | cross-shard transactions |
//! | `sharding` | slots, shards and their migration |
//! | `patterns` | blocked clients, jobs, cache leases and idempotent retries |
//! | `timelines` | forks of the history, and the writes that they lose |
//! | `catalog` | settings, users and index definitions |
//! | `regions` | the state of an active-active region |

pub mod catalog;
pub(crate) mod keyspace;
pub(crate) mod observers;
pub(crate) mod patterns;
pub(crate) mod regions;
pub(crate) mod requests;
pub(crate) mod sharding;
pub(crate) mod snapshots;
pub(crate) mod storage;
pub(crate) mod timelines;
pub(crate) mod transactions;
pub(crate) mod versions;

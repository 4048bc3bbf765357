//! The keys and their values.
//!
//! | module | contents |
//! |---|---|
//! | `access` | LRU and LFU tracking |
//! | `changes` | the primitives that change keys |
//! | `counters` | statistics |
//! | `database` | a database with its expiry index and WATCH versions |
//! | `evict` | eviction |
//! | `hll_cache` | cached PFCOUNT results |
//! | `key` | key names |
//! | `lazy_free` | freeing deleted data in slices |
//! | `member_ttl` | TTLs of fields and members |
//! | `sizes` | memory estimates |
//! | `table` | the hash table |

pub(crate) mod access;
pub(crate) mod changes;
pub(crate) mod counters;
pub(crate) mod database;
pub(crate) mod evict;
pub(crate) mod hll_cache;
pub(crate) mod key;
pub(crate) mod lazy_free;
pub(crate) mod member_ttl;
pub(crate) mod sizes;
pub(crate) mod table;

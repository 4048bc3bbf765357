//! Blocked clients, jobs, cache leases and idempotent retries.
//!
//! | module | contents |
//! |---|---|
//! | `blocked_clients` | clients blocked on keys |
//! | `cache_leases` | the leases of GETLEASE |
//! | `due_calls` | due jobs that need other shards |
//! | `job_counts` | jobs with CALL for each user |
//! | `once_sessions` | stored replies for idempotent retries (ONCE) |
//! | `timers` | timers of queues and streams |

pub(crate) mod blocked_clients;
pub(crate) mod cache_leases;
pub(crate) mod due_calls;
pub(crate) mod job_counts;
pub(crate) mod once_sessions;
pub(crate) mod timers;

//! The format of a log entry, and how an entry is applied.
//!
//! | module | contents |
//! |---|---|
//! | [`batch`] | the encoding of an entry: commands, time and seed |
//! | `apply` | executing the commands in order |
//! | [`discard`] | describing the requests of an entry, and leaving out those that the operator discards |
//! | `atomic` | transactions that have no effect if a command fails |
//! | `transaction_limits` | transactions that exceed the limits of a request |
//! | `script_limits` | scripts that exceed those limits |
//! | `read_only` | executing transactions and scripts that cannot write outside the log |
//! | `transaction_reads` | measuring the reads of a transaction ahead |
//! | `parallel` | executing expensive commands on several threads |
//! | `lock_conflict` | rejecting or rerouting commands that need locked keys or other shards |
//! | `unblock`, `fetch` | serving blocked clients; leaving data for the clients of other gateway nodes |
//! | `timers` | the timers of queues and streams |
//! | `jobs` | executing the commands of due jobs with CALL |
//! | `prepared` | running the commands that pipelines have prepared under shared locks |
//! | `workspace` | executing cross-shard commands |
//! | `growth` | `maxmemory` within an entry, at cluster version 8 |
//! | `prefetch` | loading the records of upcoming commands into the CPU cache |
//! | `txn_records` | parsing the two-phase commit commands of an entry, for recovery |

pub mod batch;
pub mod discard;

pub(crate) mod apply;
mod atomic;
pub(crate) mod fetch;
pub(crate) mod growth;
pub(crate) mod jobs;
pub(crate) mod lock_conflict;
pub(crate) mod parallel;
pub(crate) mod prefetch;
pub(crate) mod prepared;
mod read_only;
mod script_limits;
pub(crate) mod timers;
mod transaction_limits;
mod transaction_reads;
pub(crate) mod txn_records;
pub(crate) mod unblock;
pub(crate) mod workspace;

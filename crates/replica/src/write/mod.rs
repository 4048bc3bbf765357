//! The write path on the gateway node, from a client's command to its log entry.
//!
//! | module | purpose |
//! |---|---|
//! | `outbox` | batches writes, retries them, and tracks them until they are applied |
//! | `transaction` | the commands between MULTI and EXEC |
//! | `failure` | the errors of commands that were not executed |
//! | `adaptive_batching` | delays a batch briefly for returning clients |
//! | `announcement` | the subscriber counts for a command that may publish |
//! | `command_buffer` | the in-memory encoding of queued commands |
//! | `encoded_commands` | runs of commands that are added to the outbox at once |
//! | `parked` | commands that hit a transaction's lock or need another shard |
//! | `prepared` | clients whose pipelined commands are prepared under a shared lock |
//! | `blocked_clients` | clients that are blocked on keys |
//! | `gateways` | on the leader: detects dead gateway nodes with blocked clients |
//! | `maxmemory` | on the leader: eviction |

pub(crate) mod adaptive_batching;
pub(crate) mod announcement;
pub(crate) mod blocked_clients;
pub(crate) mod command_buffer;
pub(crate) mod encoded_commands;
pub(crate) mod failure;
pub(crate) mod gateways;
pub(crate) mod maxmemory;
pub(crate) mod outbox;
pub(crate) mod parked;
pub(crate) mod prepared;
pub(crate) mod transaction;

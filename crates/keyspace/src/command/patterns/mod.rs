//! The handlers of Quorate's extensions: locks, job queues and sagas, cache leases, and ONCE.

pub(crate) mod cache_leases;
pub(crate) mod idempotent_retries;
pub(crate) mod job_queues;
pub(crate) mod locks;

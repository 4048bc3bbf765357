//! The handlers of the commands on keys of any type, and on whole databases.

pub(crate) mod databases;
pub(crate) mod dump;
pub(crate) mod flush_slots;
pub(crate) mod key_history;
pub(crate) mod keys;
mod listed_keys;
pub(crate) mod migrate;
pub(crate) mod object;
pub(crate) mod sort;

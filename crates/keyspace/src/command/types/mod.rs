//! The handlers of the commands on each data type. Several types share `blocking`, `member_ttl`,
//! `random_members` and `scan`.

pub(crate) mod bitmaps;
pub(crate) mod blocking;
pub(crate) mod bloom;
pub(crate) mod cuckoo;
pub(crate) mod filters;
pub(crate) mod geo;
pub(crate) mod hashes;
pub(crate) mod hyperloglog;
pub(crate) mod json;
pub(crate) mod lists;
pub(crate) mod member_ttl;
pub(crate) mod random_members;
pub(crate) mod scan;
pub(crate) mod sets;
pub(crate) mod sorted_sets;
pub(crate) mod streams;
pub(crate) mod strings;

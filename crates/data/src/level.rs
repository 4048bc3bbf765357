//! The level: the version of what commands mean that is in force (R12, R84, R85).
//!
//! Replies and effects are in the digest that replicas compare, so two programs that differ in either cannot be replicas of
//! one log at the same time. Each difference is therefore a named switch in [`Behaviour`], and hangs on the level. The level
//! is part of the state: it is raised by an entry of the log, once all members know the next one, and never goes back. A
//! program carries out every level from [`OLDEST`] on as the programs of that time did.

/// The oldest level that this software carries out, with which every cluster of 9da9938 began.
pub const OLDEST: u16 = 5;

/// The newest one. New clusters begin with it.
pub const NEWEST: u16 = 7;

/// What a level means, difference by difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behaviour {
    /// The level.
    pub level: u16,
    /// Of a reply that is an error, only the first word is in the running digest: its text may be bettered without a new level. What a
    /// script can see of it may not.
    pub hashes_kinds_of_errors: bool,
    /// What is there for a command that waits is left to its own node, which fetches it: a node that is dead takes nothing. Before,
    /// any node's entry gave it away.
    pub waiters_fetch: bool,
    /// What RESTORE and FUNCTION RESTORE unpack has limits.
    pub limits_unpacking: bool,
    /// The lag of a group of a stream is counted; before it was worked out, wrongly once entries were deleted.
    pub counts_lag: bool,
    /// Of the scripts that EVAL has brought, those in use stay; before, the oldest went.
    pub keeps_used_scripts: bool,
    /// What scripts share is locked, all their work counts in proportion, no address shows, and a library is loaded once, not for each
    /// call.
    pub guards_scripts: bool,
    /// Numbers of scripts from 2^63 on become arguments as what they are; before, as the largest integer.
    pub keeps_large_numbers: bool,
    /// What a reply has beyond its bound is neither written nor hashed, nor handed to a script.
    pub bounds_replies: bool,
    /// Scripts may ask INFO and its like, and hear what all replicas know.
    pub scripts_may_ask: bool,
    /// What scripts write is in the running digest: if it differs, that shows at the entry that made it.
    pub hashes_what_scripts_write: bool,
    /// Rights are judged for the keys that a command uses. Below, words of options were taken for keys, and the other way round, if
    /// names were like them.
    pub finds_keys_as_commands_do: bool,
    /// `ONCE session n` covers the transaction that it stands in.
    pub knows_once: bool,
    /// SET may ask what the key holds: IFEQ and its like. Below, these are unknown words.
    pub compares_strings: bool,
    /// An entry reclaims expired keys in proportion to its size; before, up to a thousand.
    pub reclaims_in_proportion: bool,
    /// Entries may say how many listen to a channel: PUBLISH answers it within transactions and scripts.
    pub tells_listeners: bool,
    /// There may be several shards.
    pub knows_shards: bool,
    /// Older commands have the options that Redis has added since 7.2, RESTORE takes later payloads, and the version says so.
    pub follows_later_redis: bool,
    /// ONCE sessions and cache leases belong to a user, are bounded per user, and are removed with that user.
    pub owns_sessions: bool,
    /// Jobs with CALL are bounded per user, pause while their user is disabled or lacks the permission, and are removed with that user.
    pub owns_jobs: bool,
    /// Change data capture belongs to a user, pauses while that user is disabled or lacks the permission, and ends with that user.
    pub owns_captures: bool,
    /// DUMP and RESTORE transfer queues, and the idempotent producers of streams.
    pub dumps_every_type: bool,
    /// Commands added since Redis 7.2 agree with Redis 8.8 in their key flags and edge cases.
    pub follows_redis_8_8: bool,
    /// Due jobs share one work budget per entry, and queues take turns. A failed saga step is rolled back. Two jobs of one name never overlap.
    pub schedules_jobs_fairly: bool,
    /// What falls due while a key or a shard is locked fires when the lock is released.
    pub keeps_timers: bool,
    /// Change data capture respects `maxmemory`, reports every gap to subscribers, and sends only strings to an origin.
    pub bounds_captures: bool,
    /// A command behind ONCE is admitted as it would be alone, and a command that cannot block is refused before it changes anything.
    pub checks_nested_commands: bool,
}

impl Behaviour {
    /// The version of Redis that clients and scripts are told. From 8.0 on, libraries would count on JSON and search.
    #[must_use]
    pub fn redis_version(&self) -> &'static str {
        if self.follows_later_redis { "7.4.0" } else { "7.2.0" }
    }

    const fn of(level: u16) -> Self {
        let (six, seven) = (level >= 6, level >= 7);
        Self {
            level,
            hashes_kinds_of_errors: six,
            waiters_fetch: six,
            limits_unpacking: six,
            counts_lag: six,
            keeps_used_scripts: six,
            guards_scripts: six,
            keeps_large_numbers: six,
            bounds_replies: six,
            scripts_may_ask: six,
            hashes_what_scripts_write: six,
            finds_keys_as_commands_do: six,
            knows_once: six,
            compares_strings: six,
            reclaims_in_proportion: six,
            tells_listeners: six,
            knows_shards: six,
            follows_later_redis: six,
            owns_sessions: seven,
            owns_jobs: seven,
            owns_captures: seven,
            dumps_every_type: seven,
            follows_redis_8_8: seven,
            schedules_jobs_fairly: seven,
            keeps_timers: seven,
            bounds_captures: seven,
            checks_nested_commands: seven,
        }
    }
}

static BEHAVIOURS: [Behaviour; (NEWEST - OLDEST + 1) as usize] =
    [Behaviour::of(5), Behaviour::of(6), Behaviour::of(7)];

/// What a level means.
///
/// # Panics
/// If this software does not know it.
#[must_use]
pub fn behaviour(level: u16) -> &'static Behaviour {
    &BEHAVIOURS[usize::from(level - OLDEST)]
}

/// Whether this software carries out a level.
#[must_use]
pub fn is_known(level: u16) -> bool {
    (OLDEST..=NEWEST).contains(&level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_has_its_behaviour() {
        for level in OLDEST..=NEWEST {
            assert!(is_known(level));
            assert_eq!(*behaviour(level), Behaviour::of(level));
        }
        assert!(!is_known(OLDEST - 1) && !is_known(NEWEST + 1));
    }
}

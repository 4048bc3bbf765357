//! The cluster version (`level`): the version of the command semantics that is in effect (R12, R84, R85).
//!
//! Replies and effects go into the digest that replicas compare, so all replicas of a log must execute each
//! entry identically, whatever binary they run. Every change of semantics is therefore a feature flag in
//! [`Behaviour`], enabled from some cluster version on.
//!
//! The cluster version is replicated state. A log entry raises it once all members support the next version,
//! and it never decreases. A binary implements every version from [`OLDEST`] on exactly as the releases of
//! that version did.

/// The oldest cluster version that this binary supports. Clusters created by release 9da9938 start at it.
pub const OLDEST: u16 = 5;

/// The newest cluster version that this binary supports. New clusters start at it.
pub const NEWEST: u16 = 9;

/// The feature flags of a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behaviour {
    /// The cluster version.
    pub level: u16,
    /// Only the code of an error reply goes into the running digest, so its text can change without a new
    /// cluster version. Error texts that a script can see cannot.
    pub hashes_error_codes: bool,
    /// The gateway node of a blocked client fetches the data that arrives for it, so a dead node consumes
    /// nothing. When off, an entry from any node hands the data to the client.
    pub blocked_clients_fetch: bool,
    /// RESTORE and FUNCTION RESTORE limit the decompressed size of a payload.
    pub limits_decompression: bool,
    /// The lag of a consumer group is counted. When off, it is derived from counters and can be wrong after
    /// entries are deleted.
    pub counts_lag: bool,
    /// The EVAL script cache keeps the scripts that are in use. When off, it evicts the oldest script.
    pub keeps_used_scripts: bool,
    /// State shared between scripts is read-only, all work of a script is charged in proportion to its cost,
    /// and memory addresses are hidden. A function library is loaded once instead of for each call.
    pub isolates_scripts: bool,
    /// A Lua number of 2^63 or more keeps its value as a command argument. When off, it is clamped to the
    /// largest integer.
    pub keeps_large_numbers: bool,
    /// The part of a reply beyond the size limit is not written, hashed or passed to a script.
    pub bounds_replies: bool,
    /// Scripts may call INFO and similar commands. The reply contains only what is the same on all replicas.
    pub scripts_may_call_info: bool,
    /// The writes of scripts go into the running digest, so a divergence is detected at the entry that caused
    /// it.
    pub hashes_script_writes: bool,
    /// ACL checks use the keys that a command really accesses. When off, a key named like an option can be
    /// mistaken for that option, and vice versa.
    pub finds_keys_as_commands_do: bool,
    /// `ONCE session n` makes the enclosing transaction idempotent.
    pub supports_once: bool,
    /// SET accepts conditions on the current value, such as IFEQ. When off, these options are unknown.
    pub supports_set_conditions: bool,
    /// An entry reclaims expired keys in proportion to its size. When off, it reclaims up to 1,000.
    pub reclaims_in_proportion: bool,
    /// Entries may carry the subscriber count of a channel, which PUBLISH returns inside transactions and
    /// scripts.
    pub counts_subscribers: bool,
    /// The cluster may have more than one shard.
    pub supports_shards: bool,
    /// Existing commands accept the options that Redis added after 7.2, RESTORE accepts newer payloads, and
    /// the reported Redis version is 7.4.
    pub follows_later_redis: bool,
    /// The running digest hashes the reply of each element by itself, so that elements can be executed in
    /// parallel.
    pub hashes_elements_apart: bool,
    /// ONCE sessions and cache leases belong to a user, are bounded per user, and are removed with that user.
    pub owns_sessions: bool,
    /// Jobs with CALL are bounded per user, pause while their user is disabled or lacks the permission, and
    /// are removed with that user.
    pub owns_jobs: bool,
    /// Change data capture belongs to a user, pauses while that user is disabled or lacks the permission, and
    /// ends with that user.
    pub owns_captures: bool,
    /// DUMP and RESTORE transfer queues, and the idempotent producers of streams.
    pub dumps_every_type: bool,
    /// Commands added since Redis 7.2 agree with Redis 8.8 in their key flags and edge cases.
    pub follows_redis_8_8: bool,
    /// Due jobs share one work budget per entry, and queues take turns. A failed saga step is rolled back.
    /// Two jobs with the same name never overlap.
    pub schedules_jobs_fairly: bool,
    /// Queues have results, progress, rate limits and dependencies, and a schedule can be cancelled while it
    /// runs. CRON has the time zones of release 2026f of the IANA database.
    pub supports_job_workflows: bool,
    /// BITOP has DIFF, DIFF1, ANDOR and ONE, GEOSEARCH has BYPOLYGON, and FLUSHALL and FLUSHDB have SLOTS.
    pub has_newer_options: bool,
    /// A timer that falls due while its key or shard is locked fires when the lock is released.
    pub keeps_timers: bool,
    /// Change data capture respects `maxmemory`, reports every gap to subscribers, and sends only strings to
    /// an origin.
    pub bounds_captures: bool,
    /// A command wrapped in ONCE is admitted as it would be alone, and a command that cannot block is refused
    /// before it changes anything.
    pub checks_nested_commands: bool,
    /// Shards may share one log.
    pub shares_logs: bool,
    /// A slot migration locks only the slots that move, and a non-hosting node reads without log entries.
    pub scales_out: bool,
    /// Members may name a region, a takeover skips fencing tokens, and the cluster may be one of several
    /// active-active regions.
    pub supports_regions: bool,
    /// Every forced recovery starts a timeline, and the first entry of a timeline derives the fencing tokens
    /// from its time.
    pub forks_by_timeline: bool,
    /// The size limits of apply depend only on the contents of values, and a reply is measured before it is
    /// built.
    pub measures_contents: bool,
    /// The job budget counts ZRANGESTORE and similar commands, and QJOB RETRY treats RESTORE-ASKING like
    /// RESTORE.
    pub classifies_all_jobs: bool,
    /// Active-active regions follow the merge rule of each command, list the removals that lose, exchange
    /// ONCE results, messages and captures, and install a rebuild in slices. A fork ends the membership.
    pub follows_merge_rules: bool,
    /// A JSON write in an active-active region is conditional if its evaluation has passed a filter or an
    /// array position. When off, that is guessed from the text of its path.
    pub evaluates_conditions: bool,
    /// The increment of an INCREX in an active-active region carries the key's old expiry time. When off, it
    /// carries the new one, and is listed as a conflict if that is later.
    pub increments_before_ttl: bool,
    /// A changeset delimits each transaction and names the keys that it has read, for the replay of void
    /// writes.
    pub notes_reads: bool,
    /// WATCH of a reserved key name covers a user, a setting, a library or an index, for the replay of lost
    /// writes.
    pub watches_definitions: bool,
    /// A snapshot has the keyspace versions of forks and of changesets, for the replay of lost writes.
    pub saves_fork_versions: bool,
    /// A takeover among active-active regions sends only the region table, and a new primary changes no
    /// definitions until all members have confirmed it. When off, it also sends the users, functions and
    /// index definitions of its region, which may be outdated.
    pub takes_over_table_only: bool,
    /// A region records when its JOIN has ended, so that backups report no earlier time as restorable.
    pub records_join_time: bool,
    /// Jobs have UIDs, task names, their own limits and traces. Claims can be repeated and started, results
    /// stay for dependents, and transactions can roll back.
    pub identifies_jobs: bool,
    /// JSON documents, Bloom filters and cuckoo filters exist, with their payloads, modules and ACL
    /// categories.
    pub has_module_types: bool,
    /// JSON paths decode the escapes of RFC 9535, and a filter selects nothing in a scalar.
    pub follows_rfc_9535: bool,
    /// Search indexes can be defined, and flushes drop their definitions.
    pub has_search: bool,
    /// The cursors of SCAN, its variants and FT.CURSOR fit 31 bits.
    pub has_short_cursors: bool,
    /// A job fails if a UID in its `AFTER` names a job that was lost, and its inputs keep the order of
    /// `AFTER`.
    pub checks_dependencies: bool,
    /// A paused queue does not repeat the claims of a `REQUEST`, so a reply with jobs shows that the queue
    /// was not paused.
    pub pauses_repeated_claims: bool,
    /// In a script, INFO has `cluster_enabled` and the real `avg_ttl`, and CLUSTER fails as on a standalone
    /// server.
    pub extends_script_info: bool,
    /// Every command is charged for its work and its memory, and a request beyond its limits fails.
    pub charges_commands: bool,
    /// ONCE sessions, cache leases, blocked commands, scripts and users are each limited to a share of
    /// `maxmemory`.
    pub bounds_bookkeeping: bool,
    /// A change of a stream retries only one of the equal group readers that find nothing, and ACL SETUSER
    /// checks the cache leases only if its user has any.
    pub skips_unaffected_state: bool,
    /// The leader of a log executes the commands of other nodes' transactions on its large values, and
    /// validates their reads without locks.
    pub answers_remote_calls: bool,
    /// A Lua number becomes the shortest command argument that has its value, and a whole number in the field
    /// `double` of a result is a double. When off, 0.1 has 17 digits, and such a result is an empty array.
    pub converts_numbers_as_redis: bool,
    /// An expiry time in the past and a flush send no DELETE to an origin. Its queue ignores `TRIES`, and
    /// does not retry a dead-letter job that a newer write has followed.
    pub protects_origins: bool,
    /// `table.foreach`, `cjson`, `cmsgpack` and results refuse a table that has or has had a key that is
    /// hashed by its address, as `pairs` does.
    pub checks_table_order: bool,
    /// On every CPU, a script gets the NaNs, remainders and integer conversions of x86-64.
    pub has_portable_numbers: bool,
    /// Lua hashes every byte of a string, and mixes the bits of number keys in a large table. That changes
    /// the order of such tables. Keys that still collide cost steps, and too many of them end all traversals
    /// of their table.
    pub bounds_lua_collisions: bool,
    /// A Lua function or operator is charged for the part of a string that it reads, and the charge for a
    /// garbage collection does not make the next one due. When off, some pay for the whole string, and others
    /// for none of it, so that one step can take any time.
    pub charges_actual_lua_work: bool,
    /// The iterators of `string.gmatch` are Lua functions. When off, about 4,000 of them between two garbage
    /// collections fail the script with an internal error.
    pub keeps_iterators_in_lua: bool,
    /// The functions that a library registers are kept in a Lua table. When off, about 8,000 of them fail
    /// the load with an internal error.
    pub keeps_callbacks_in_lua: bool,
    /// The subscribers of a capture get `LOST` for an expiry or an eviction outside the log of its stream.
    pub reports_missed_changes: bool,
    /// A saga step that a worker has claimed and released with `SILENT` is still compensated.
    pub compensates_released_steps: bool,
    /// A job is checked against its `WITHIN` when it is claimed, started, executed or acknowledged. When off,
    /// only the timer of its queue checks it, which can be late.
    pub checks_job_deadlines: bool,
    /// The QPOP of a cross-shard transaction commits with the grace period that it ran with. When off, its
    /// shard uses its own, and may claim another job than the reply names.
    pub pins_grace_period: bool,
    /// A shard grants the cache lease of a committed cross-shard transaction even beyond its limits. When
    /// off, it refuses that lease, and so skips a fill in the same transaction.
    pub commits_cache_leases: bool,
    /// The retry of a ONCE request gets its recorded reply even while memory is short or an origin's queue is
    /// full.
    pub answers_retries_first: bool,
    /// The logs count the changes of their definitions, which shows whether log 0 has lost one.
    pub counts_definition_changes: bool,
    /// A log other than log 0 can be bootstrapped although it has keys.
    pub bootstraps_with_keys: bool,
}

impl Behaviour {
    /// The Redis version reported to clients and scripts. It stays below 8.0, where client libraries would
    /// expect all modules of that version.
    #[must_use]
    pub fn redis_version(&self) -> &'static str {
        if self.follows_later_redis { "7.4.0" } else { "7.2.0" }
    }

    const fn of(level: u16) -> Self {
        let (six, seven, eight) = (level >= 6, level >= 7, level >= 8);
        Self {
            level,
            hashes_error_codes: six,
            blocked_clients_fetch: six,
            limits_decompression: six,
            counts_lag: six,
            keeps_used_scripts: six,
            isolates_scripts: six,
            keeps_large_numbers: six,
            bounds_replies: six,
            scripts_may_call_info: six,
            hashes_script_writes: six,
            finds_keys_as_commands_do: six,
            supports_once: six,
            supports_set_conditions: six,
            reclaims_in_proportion: six,
            counts_subscribers: six,
            supports_shards: six,
            follows_later_redis: six,
            hashes_elements_apart: seven,
            owns_sessions: seven,
            owns_jobs: seven,
            owns_captures: seven,
            dumps_every_type: seven,
            follows_redis_8_8: seven,
            schedules_jobs_fairly: seven,
            supports_job_workflows: seven,
            has_newer_options: seven,
            keeps_timers: seven,
            bounds_captures: seven,
            checks_nested_commands: seven,
            shares_logs: seven,
            scales_out: seven,
            supports_regions: seven,
            forks_by_timeline: eight,
            measures_contents: eight,
            classifies_all_jobs: eight,
            follows_merge_rules: eight,
            evaluates_conditions: level >= 9,
            increments_before_ttl: level >= 9,
            notes_reads: level >= 9,
            watches_definitions: level >= 9,
            saves_fork_versions: level >= 9,
            takes_over_table_only: level >= 9,
            records_join_time: level >= 9,
            identifies_jobs: eight,
            has_module_types: eight,
            follows_rfc_9535: level >= 9,
            has_search: eight,
            has_short_cursors: level >= 9,
            checks_dependencies: level >= 9,
            pauses_repeated_claims: level >= 9,
            extends_script_info: level >= 9,
            charges_commands: level >= 9,
            bounds_bookkeeping: level >= 9,
            skips_unaffected_state: level >= 9,
            answers_remote_calls: level >= 9,
            converts_numbers_as_redis: level >= 9,
            protects_origins: level >= 9,
            checks_table_order: level >= 9,
            has_portable_numbers: level >= 9,
            bounds_lua_collisions: level >= 9,
            charges_actual_lua_work: level >= 9,
            keeps_iterators_in_lua: level >= 9,
            keeps_callbacks_in_lua: level >= 9,
            reports_missed_changes: level >= 9,
            compensates_released_steps: level >= 9,
            checks_job_deadlines: level >= 9,
            pins_grace_period: level >= 9,
            commits_cache_leases: level >= 9,
            answers_retries_first: level >= 9,
            counts_definition_changes: level >= 9,
            bootstraps_with_keys: level >= 9,
        }
    }
}

static BEHAVIOURS: [Behaviour; (NEWEST - OLDEST + 1) as usize] =
    [Behaviour::of(5), Behaviour::of(6), Behaviour::of(7), Behaviour::of(8), Behaviour::of(9)];

/// Returns the feature flags of a cluster version.
///
/// # Panics
/// If this binary does not support the version.
#[must_use]
pub fn behaviour(level: u16) -> &'static Behaviour {
    &BEHAVIOURS[usize::from(level - OLDEST)]
}

/// Whether this binary supports a cluster version.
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

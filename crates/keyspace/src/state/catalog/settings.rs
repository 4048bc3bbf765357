//! The parsed form of the replicated settings that affect commands.

use quorate_data::encodings::EncodingRules;
use quorate_data::number::parse_i64;

use crate::state::keyspace::Meta;
use crate::state::requests::memory_stamp::{GENERATION_SETTING, InFlight};
use crate::state::requests::request_limits::Limits;
use crate::state::sharding::closed_logs::LOG_GENERATION_SETTING;
use crate::state::storage::evict::EvictionPolicy;

/// Setting: scripts may call DEBUG.
pub(crate) const SCRIPTS_MAY_DEBUG: &str = "debug.disable-deny-scripts";

/// Setting: RESTORE accepts payloads with a wrong checksum.
pub(crate) const SKIPS_CHECKSUMS: &str = "debug.skip-checksum-validation";

/// Setting: expired keys are freed only after a client has looked one up.
pub(crate) const RECLAIMS_LAZILY: &str = "debug.lazy-expire";

/// Setting: the number of this shard. Shard 0 does not have it.
pub(crate) const SHARD: &str = "shards.number";

/// Setting: the version at which slots last arrived from another shard.
pub(crate) const ARRIVED: &str = "shards.arrived";

/// Setting: how many transactions have changed the definitions that all shards share.
pub(crate) const DEFINITION_CHANGES: &str = "shards.definitions";

/// Whether a new shard gets this setting from shard 0.
pub(crate) fn is_inherited(name: &str) -> bool {
    is_common(name.as_bytes()) || name == LOG_GENERATION_SETTING || name == DEFINITION_CHANGES
}

/// Whether a setting has the same value in all shards.
pub(crate) fn is_common(name: &[u8]) -> bool {
    [&b"config."[..], b"debug.", b"capture."].iter().any(|prefix| name.starts_with(prefix))
}

/// The settings that commands read. All of them are derived from the log (R12).
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The encodings and hashing of values.
    pub(crate) rules: EncodingRules,
    /// `script-steps-max`: the budget of a script, in interpreter instructions. Library functions and
    /// commands are charged by their approximate running time.
    pub(crate) script_steps_max: u64,
    /// `script-memory-max`: the memory limit of a script, in bytes.
    pub(crate) script_memory_max: usize,
    /// `request-steps-max`: the work of one request, apart from the commands of its scripts.
    pub(crate) request_steps_max: u64,
    /// `request-memory-max`: the memory that one request may store and build. With 0 it follows from
    /// `maxmemory` and the host.
    pub(crate) request_memory_max: u64,
    /// The value of [`GENERATION_SETTING`].
    pub(crate) in_flight: InFlight,
    /// `user-jobs-max`: how many jobs with CALL one user may have in a shard.
    pub(crate) user_jobs_max: usize,
    /// `maxmemory`, or 0.
    pub(crate) maxmemory: usize,
    /// `maxmemory-policy`. It also selects LRU or LFU tracking, and with it OBJECT IDLETIME or OBJECT FREQ.
    pub(crate) policy: EvictionPolicy,
    /// `lfu-log-factor`: how slowly the LFU counter of a hot key grows.
    pub(crate) lfu_log_factor: u64,
    /// `lfu-decay-time`: the minutes after which an LFU counter decreases by 1; 0 means never.
    pub(crate) lfu_decay_minutes: u64,
    /// Whether Redis would share small integers. It does not if it needs LRU or LFU data for each key.
    pub(crate) shares_integers: bool,
    /// `min-replicas-to-write`: the number of voters required in addition to the leader.
    pub(crate) replicas_to_write: usize,
    /// [`SCRIPTS_MAY_DEBUG`]
    pub(crate) scripts_may_debug: bool,
    /// [`RECLAIMS_LAZILY`]
    pub(crate) reclaims_lazily: bool,
    /// `region-pubsub` is `global`.
    pub(crate) has_global_channels: bool,
    /// The number of this shard, from 0.
    pub(crate) shard: u64,
    /// [`ARRIVED`]
    pub(crate) arrived_version: u64,
    /// The state has no data.
    pub(crate) is_metadata_only: bool,
}

/// The defaults of the settings that are not in [`EncodingRules`].
const DEFAULTS: [(&str, i64); 7] = [
    ("request-steps-max", 10_000_000_000),
    ("request-memory-max", 0),
    ("script-steps-max", 1_000_000_000),
    ("script-memory-max", 1 << 30),
    ("user-jobs-max", 10_000_000),
    ("lfu-log-factor", 10),
    ("lfu-decay-time", 1),
];

impl Settings {
    /// The settings with their defaults. A setting that Redis 7.2 also has uses the documented default of
    /// Redis.
    pub fn defaults() -> impl Iterator<Item = (&'static str, i64)> {
        EncodingRules::DEFAULTS.into_iter().chain(DEFAULTS)
    }

    /// The most bytes of changes that one entry may produce for other regions, and one transaction for other
    /// shards.
    pub(crate) fn changes_bytes_max(&self) -> usize {
        if self.maxmemory == 0 { 1 << 30 } else { self.maxmemory.clamp(64 << 20, 1 << 30) }
    }

    /// The memory limit of a Lua interpreter.
    pub(crate) fn interpreter_bytes(&self, limits: Limits) -> usize {
        self.script_memory_max.min(usize::try_from(limits.interpreter_bytes).unwrap_or(usize::MAX))
    }

    /// Parses the settings of a state.
    pub(crate) fn of(meta: &Meta) -> Self {
        let set = |name: &str| meta.metadata.get(&format!("config.{name}")).map(Vec::as_slice);
        let size = |name: &str| {
            let default = || DEFAULTS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
            let number = set(name).and_then(parse_i64).or_else(default).expect("every setting has a default");
            usize::try_from(number).unwrap_or(0)
        };
        let text = |name: &str| set(name).unwrap_or_default();
        let policy = EvictionPolicy::of(&String::from_utf8_lossy(text("maxmemory-policy")));
        let maxmemory =
            parse_i64(text("maxmemory")).and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        let mut rules = EncodingRules::new(meta.hash_key, set);
        let number =
            |name| meta.metadata.get(name).and_then(|text| parse_i64(text)).map_or(0, i64::unsigned_abs);
        rules.skips_checksums = meta.metadata.contains_key(SKIPS_CHECKSUMS);
        Self {
            rules,
            script_steps_max: size("script-steps-max") as u64,
            script_memory_max: size("script-memory-max"),
            request_steps_max: size("request-steps-max") as u64,
            request_memory_max: size("request-memory-max") as u64,
            in_flight: meta
                .metadata
                .get(GENERATION_SETTING)
                .map(|value| InFlight::parse(value))
                .unwrap_or_default(),
            user_jobs_max: size("user-jobs-max"),
            maxmemory,
            policy,
            lfu_log_factor: size("lfu-log-factor") as u64,
            lfu_decay_minutes: size("lfu-decay-time") as u64,
            shares_integers: !(maxmemory > 0 && policy.tracks_access()),
            replicas_to_write: parse_i64(text("min-replicas-to-write"))
                .and_then(|n| usize::try_from(n).ok())
                .unwrap_or(0),
            scripts_may_debug: meta.metadata.contains_key(SCRIPTS_MAY_DEBUG),
            reclaims_lazily: meta.metadata.contains_key(RECLAIMS_LAZILY),
            has_global_channels: text("region-pubsub") == b"global",
            shard: number(SHARD),
            arrived_version: number(ARRIVED),
            is_metadata_only: meta
                .metadata
                .contains_key(crate::state::snapshots::metadata_only::METADATA_ONLY),
        }
    }
}

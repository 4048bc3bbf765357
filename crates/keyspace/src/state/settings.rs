//! What commands need to know beside the data: the replicated settings that decide what they do.

use quorate_data::{number::parse_i64, rules::Rules};

use crate::state::{evict::Policy, keyspace::Meta};

/// Setting: scripts may call DEBUG.
pub(crate) const SCRIPTS_MAY_DEBUG: &str = "debug.disable-deny-scripts";

/// Setting: RESTORE takes payloads whose checksum is wrong.
pub(crate) const SKIPS_CHECKSUMS: &str = "debug.skip-checksum-validation";

/// Setting: keys past their deadline are freed only after somebody has looked for one.
pub(crate) const RECLAIMS_LAZILY: &str = "debug.lazy-expire";

/// Setting: the number of this shard, unless it is the first.
pub(crate) const SHARD: &str = "shards.number";

/// Setting: the version at which slots last came from another shard.
pub(crate) const ARRIVED: &str = "shards.arrived";

/// Whether all shards have a setting of this name alike.
pub(crate) fn is_common(name: &[u8]) -> bool {
    [&b"config."[..], b"debug.", b"capture."].iter().any(|prefix| name.starts_with(prefix))
}

/// All of it follows from the log (R12).
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How values are kept.
    pub(crate) rules: Rules,
    /// `script-steps-max`: what a script may spend, in instructions of its interpreter; library functions and commands count
    /// as so many as they take about as long as.
    pub(crate) script_steps_max: u64,
    /// `script-memory-max`: what the interpreter of a script may hold, in bytes.
    pub(crate) script_memory_max: usize,
    /// `user-jobs-max`: how many jobs with CALL one user may have in a shard.
    pub(crate) user_jobs_max: usize,
    /// `maxmemory-policy`: how uses of keys are noted, and what of them can be asked.
    pub(crate) policy: Policy,
    /// `lfu-log-factor`: how seldom the counter of a key grows that is used often.
    pub(crate) lfu_log_factor: u64,
    /// `lfu-decay-time`: after so many minutes it falls by one; 0 is never.
    pub(crate) lfu_decay_minutes: u64,
    /// Whether Redis would share small integers: not if it needs to know how each one is used.
    pub(crate) shares_integers: bool,
    /// `min-replicas-to-write`: so many voters there must be beside the leader.
    pub(crate) replicas_to_write: usize,
    /// [`SCRIPTS_MAY_DEBUG`]
    pub(crate) scripts_may_debug: bool,
    /// [`RECLAIMS_LAZILY`]
    pub(crate) reclaims_lazily: bool,
    /// Number of this shard, from 0.
    pub(crate) shard: u64,
    /// [`ARRIVED`]
    pub(crate) arrived_version: u64,
    /// The state has no data.
    pub(crate) is_hollow: bool,
}

/// Those that are no [`Rules`].
const DEFAULTS: [(&str, i64); 5] = [
    ("script-steps-max", 1_000_000_000),
    ("script-memory-max", 1 << 30),
    ("user-jobs-max", 10_000_000),
    ("lfu-log-factor", 10),
    ("lfu-decay-time", 1),
];

impl Settings {
    /// The settings and what holds for each until it is set: where Redis 7.2 has the same one, its documented default.
    pub fn defaults() -> impl Iterator<Item = (&'static str, i64)> {
        Rules::DEFAULTS.into_iter().chain(DEFAULTS)
    }

    /// Those of a state.
    pub(crate) fn of(meta: &Meta) -> Self {
        let set = |name: &str| meta.directory.get(&format!("config.{name}")).map(Vec::as_slice);
        let size = |name: &str| {
            let default = || DEFAULTS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
            let number = set(name).and_then(parse_i64).or_else(default).expect("every setting has a default");
            usize::try_from(number).unwrap_or(0)
        };
        let text = |name: &str| set(name).unwrap_or_default();
        let policy = Policy::of(&String::from_utf8_lossy(text("maxmemory-policy")));
        let is_limited = parse_i64(text("maxmemory")).is_some_and(|bytes| bytes > 0);
        let mut rules = Rules::new(meta.hash_key, set);
        let number =
            |name| meta.directory.get(name).and_then(|text| parse_i64(text)).map_or(0, i64::unsigned_abs);
        rules.skips_checksums = meta.directory.contains_key(SKIPS_CHECKSUMS);
        Self {
            rules,
            script_steps_max: size("script-steps-max") as u64,
            script_memory_max: size("script-memory-max"),
            user_jobs_max: size("user-jobs-max"),
            policy,
            lfu_log_factor: size("lfu-log-factor") as u64,
            lfu_decay_minutes: size("lfu-decay-time") as u64,
            shares_integers: !(is_limited && policy.looks_at_uses()),
            replicas_to_write: parse_i64(text("min-replicas-to-write"))
                .and_then(|n| usize::try_from(n).ok())
                .unwrap_or(0),
            scripts_may_debug: meta.directory.contains_key(SCRIPTS_MAY_DEBUG),
            reclaims_lazily: meta.directory.contains_key(RECLAIMS_LAZILY),
            shard: number(SHARD),
            arrived_version: number(ARRIVED),
            is_hollow: meta.directory.contains_key(super::hollow::HOLLOW),
        }
    }
}

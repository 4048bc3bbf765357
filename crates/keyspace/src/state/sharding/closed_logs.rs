//! What log 0 records when it closes the other logs.

use std::collections::BTreeMap;
use std::fmt;

use crate::state::keyspace::Keyspace;

/// The setting that counts how often the logs were closed. Another log than log 0 keeps the value from its
/// bootstrap.
pub(crate) const LOG_GENERATION_SETTING: &str = "shards.generation";
/// The setting of log 0 that holds the [`LastClose`], as `time-ms node:start ...`.
pub(crate) const CLOSED_SETTING: &str = "shards.closed";

/// The prefix of the settings of log 0 in which its leader records the latest run of each member, as
/// `start nonce`.
pub const START_PREFIX: &str = "member.start.";

/// The generation of logs that these replicated settings belong to.
#[must_use]
pub fn log_generation(metadata: &BTreeMap<String, Vec<u8>>) -> u32 {
    let text = metadata.get(LOG_GENERATION_SETTING);
    text.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0)
}

/// The latest close of the logs.
pub(crate) struct LastClose {
    pub(crate) time_ms: u64,
    /// The start counter of each node at that time.
    pub(crate) runs: Vec<(u64, u64)>,
}

impl LastClose {
    fn of(metadata: &BTreeMap<String, Vec<u8>>) -> Option<Self> {
        let mut words = std::str::from_utf8(metadata.get(CLOSED_SETTING)?).ok()?.split(' ');
        let run = |word: &str| {
            let (node, start) = word.split_once(':')?;
            Some((node.parse().ok()?, start.parse().ok()?))
        };
        Some(Self { time_ms: words.next()?.parse().ok()?, runs: words.map(run).collect::<Option<_>>()? })
    }
}

impl fmt::Display for LastClose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.time_ms)?;
        self.runs.iter().try_for_each(|(node, start)| write!(f, " {node}:{start}"))
    }
}

impl Keyspace {
    /// The generation of logs that this state belongs to.
    #[must_use]
    pub fn log_generation(&self) -> u32 {
        log_generation(self.metadata())
    }

    /// In log 0: the log time at which the other logs were last closed.
    #[must_use]
    pub fn logs_closed_at_ms(&self) -> Option<u64> {
        LastClose::of(self.metadata()).map(|close| close.time_ms)
    }

    /// In log 0: the nodes that have not restarted since the other logs were last closed. Some may be down,
    /// or no longer members.
    #[must_use]
    pub fn nodes_running_since_close(&self) -> Vec<u64> {
        let at_close = LastClose::of(self.metadata()).map(|close| close.runs).unwrap_or_default();
        self.member_runs().filter(|run| at_close.contains(run)).map(|(node, _)| node).collect()
    }

    /// In log 0: each member with the start counter of its latest run.
    pub(crate) fn member_runs(&self) -> impl Iterator<Item = (u64, u64)> {
        self.metadata().iter().filter_map(|(name, value)| {
            let node = name.strip_prefix(START_PREFIX)?.parse().ok()?;
            let (start, _nonce) = std::str::from_utf8(value).ok()?.split_once(' ')?;
            Some((node, start.parse().ok()?))
        })
    }

    /// Whether this is log 0, and the only log since a close. It then grants no lock, because a closed log
    /// could never resolve one, and because the gateway nodes of one log do not keep pipelines in order
    /// behind locks (R40). `QUORATE LOAD` runs without clients.
    pub(crate) fn refuses_locks(&self) -> bool {
        self.slot_map.is_none()
            && self.log_generation() > 0
            && !self.metadata().contains_key(crate::PENDING_KEYS_SETTING)
    }

    /// Whether this is the state of a log that `first`, a state of log 0, has closed.
    #[must_use]
    pub fn is_closed_in(&self, first: &Self) -> bool {
        self.log_generation() < first.log_generation()
    }
}

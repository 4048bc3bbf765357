//! `ACL LOG`: the recent denials on this node, and their counters.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use quorate_cluster::config::Config;
use quorate_keyspace::CallContext;
use quorate_replica::Consensus;

/// A denial within this time of the previous identical one is merged into its entry.
const GROUPING_MS: u64 = 60_000;
/// The number of recent entries that are searched for an identical denial.
const GROUPING_ENTRIES: usize = 10;
/// User and key names are truncated to this length, so that denied clients cannot exhaust memory.
const TEXT_BYTES_MAX: usize = 1024;

/// The context in which a command was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Context {
    TopLevel,
    Multi,
    Lua,
}

impl Context {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::TopLevel => "toplevel",
            Self::Multi => "multi",
            Self::Lua => "lua",
        }
    }
}

impl From<CallContext> for Context {
    fn from(place: CallContext) -> Self {
        match place {
            CallContext::Client => Self::TopLevel,
            CallContext::Transaction => Self::Multi,
            CallContext::Script => Self::Lua,
        }
    }
}

/// One denial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AclEvent {
    /// `auth`, `command`, `key` or `channel`.
    pub(crate) reason: &'static str,
    pub(crate) context: Context,
    /// The command, the key or the channel.
    pub(crate) object: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// The connection, as CLIENT LIST describes it.
    pub(crate) client: String,
}

impl AclEvent {
    fn is_like(&self, other: &Self) -> bool {
        (self.reason, self.context, &self.object, &self.user)
            == (other.reason, other.context, &other.object, &other.user)
    }

    fn truncate(&mut self) {
        self.object.truncate(TEXT_BYTES_MAX);
        self.user.truncate(TEXT_BYTES_MAX);
    }
}

/// A group of identical denials.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) id: u64,
    pub(crate) count: u64,
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
    /// The latest denial of the group.
    pub(crate) refusal: AclEvent,
}

/// The ACL log of a node.
pub(crate) struct AclLog {
    config: Config,
    consensus: Consensus,
    /// Newest first.
    entries: RefCell<VecDeque<Entry>>,
    next_id: Cell<u64>,
    /// In the order of [`REASONS`].
    counts: [Cell<u64>; REASONS.len()],
}

/// The reasons for a denial.
const REASONS: [&str; 4] = ["auth", "command", "key", "channel"];

impl AclLog {
    pub(super) fn new(config: Config, consensus: Consensus) -> Self {
        Self {
            config,
            consensus,
            entries: RefCell::default(),
            next_id: Cell::new(0),
            counts: Default::default(),
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.consensus.clock().now_ms()
    }

    /// Records a denial.
    pub(crate) fn record(&self, refusal: AclEvent) {
        let counted = REASONS.iter().zip(&self.counts).find(|(reason, _)| **reason == refusal.reason);
        if let Some((_, count)) = counted {
            count.set(count.get() + 1);
        }
        let most = self.config.acllog_max_len();
        put(&mut self.entries.borrow_mut(), refusal, self.now_ms(), most, &self.next_id);
    }

    /// The number of denials of authentications, commands, keys and channels.
    pub(crate) fn counts(&self) -> [u64; REASONS.len()] {
        std::array::from_fn(|i| self.counts[i].get())
    }

    /// CONFIG RESETSTAT.
    pub(crate) fn reset_counts(&self) {
        self.counts.iter().for_each(|count| count.set(0));
    }

    /// The newest entries.
    pub(crate) fn newest(&self, most: usize) -> Vec<Entry> {
        self.entries.borrow().iter().take(most).cloned().collect()
    }

    /// Removes all entries.
    pub(crate) fn clear(&self) {
        self.entries.borrow_mut().clear();
    }
}

fn put(entries: &mut VecDeque<Entry>, mut refusal: AclEvent, now_ms: u64, most: usize, next_id: &Cell<u64>) {
    refusal.truncate();
    let like = |entry: &Entry| {
        entry.refusal.is_like(&refusal) && now_ms.saturating_sub(entry.last_ms) <= GROUPING_MS
    };
    let known = entries.iter().take(GROUPING_ENTRIES).position(like).and_then(|at| entries.remove(at));
    let entry = match known {
        Some(entry) => Entry { count: entry.count + 1, last_ms: now_ms, refusal, ..entry },
        None => {
            let id = next_id.replace(next_id.get() + 1);
            Entry { id, count: 1, first_ms: now_ms, last_ms: now_ms, refusal }
        }
    };
    entries.push_front(entry);
    entries.truncate(most);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(object: &str) -> AclEvent {
        AclEvent {
            reason: "key",
            context: Context::TopLevel,
            object: object.into(),
            user: b"alice".to_vec(),
            client: String::new(),
        }
    }

    #[test]
    fn identical_denials_within_a_minute_share_an_entry() {
        let (mut entries, id) = (VecDeque::new(), Cell::new(0));
        put(&mut entries, refusal("a"), 1_000, 128, &id);
        put(&mut entries, refusal("b"), 2_000, 128, &id);
        put(&mut entries, refusal("a"), 61_000, 128, &id);
        let seen: Vec<_> = entries.iter().map(|e| (e.id, e.count, e.first_ms, e.last_ms)).collect();
        assert_eq!(seen, [(0, 2, 1_000, 61_000), (1, 1, 2_000, 2_000)]);
        put(&mut entries, refusal("b"), 62_001, 128, &id);
        let seen: Vec<_> = entries.iter().map(|e| (e.id, e.count)).collect();
        assert_eq!(seen, [(2, 1), (0, 2), (1, 1)], "more than a minute has passed");
        let other = AclEvent { context: Context::Lua, ..refusal("b") };
        put(&mut entries, other, 62_001, 128, &id);
        assert_eq!(entries.len(), 4, "another context makes a new entry");
    }

    #[test]
    fn entries_are_limited_and_truncated() {
        let (mut entries, id) = (VecDeque::new(), Cell::new(0));
        for n in 0..100 {
            put(&mut entries, refusal(&format!("{n}{}", "x".repeat(1 << 20))), 5, 7, &id);
        }
        assert_eq!(entries.len(), 7);
        assert!(entries.iter().all(|entry| entry.refusal.object.len() == TEXT_BYTES_MAX));
        put(&mut entries, refusal("none"), 5, 0, &id);
        assert!(entries.is_empty());
    }
}

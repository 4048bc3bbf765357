//! The keys that a node answers for on a connection with redirects: those of its
//! [group](crate::node::topology).

use quorate_keyspace::command::KeyScan;
use quorate_keyspace::{DatabaseStats, Keyspace, SLOTS, ShardFilter};
use quorate_resp::Value;

use crate::node::Node;

/// INFO counts this many keys after a change of the shard table, and estimates if that is not enough.
const INFO_RECOUNT_KEYS: usize = 10_000;

/// Some shards, but not all.
pub(super) struct OwnKeys {
    shards: ShardFilter,
    /// The shards are rows of a shard table, so a log has other keys too. Otherwise each shard is a log.
    share_logs: bool,
}

impl OwnKeys {
    /// `None` if this node answers for all keys.
    pub(super) fn of(node: &Node) -> Option<Self> {
        Some(Self { shards: node.topology(false).own_shards()?, share_logs: node.shards.table().is_some() })
    }

    /// Whether a log may have any of the keys.
    pub(super) fn may_be_in(&self, node: &Node, log: usize) -> bool {
        if !self.share_logs {
            return self.shards.has_shard(log);
        }
        let logs = node.shards.slot_map();
        !logs.is_by_slots() || (0..SLOTS).any(|slot| logs.owner(slot) == log && self.shards.has_slot(slot))
    }

    /// Whether a non-hosted log must list its keys for a command, because its reply cannot be filtered.
    pub(super) fn needs_list(&self, scan: Option<KeyScan>) -> bool {
        self.share_logs && matches!(scan, Some(KeyScan::Count | KeyScan::Random))
    }

    /// Removes the other keys from the reply of a log. `local` is its state and the database, unless it has
    /// sent a list of keys.
    pub(super) fn filter(
        &self,
        scan: Option<KeyScan>,
        answer: &mut Value,
        local: Option<(&Keyspace, usize)>,
        random: u64,
    ) {
        if !self.share_logs || answer.as_error().is_some() {
            return;
        }
        let keys = match &mut *answer {
            Value::Array(page) if scan == Some(KeyScan::Page) => page.get_mut(1),
            other => Some(other),
        };
        let mut listed = &[][..];
        if let Some(Value::Array(keys)) = keys {
            keys.retain(|key| matches!(key, Value::Bulk(key) if self.shards.has_key(key)));
            listed = keys;
        }
        *answer = match (scan, local) {
            (Some(KeyScan::Count), Some((k, db))) => {
                Value::Int(k.live_keys_in(&self.shards, db, usize::MAX).unwrap_or(0) as i64)
            }
            (Some(KeyScan::Count), None) => Value::Int(listed.len() as i64),
            (Some(KeyScan::Random), Some((k, db))) => {
                k.next_key_in(&self.shards, db, random).map_or(Value::Null, |key| Value::Bulk(key.to_vec()))
            }
            (Some(KeyScan::Random), None) => {
                listed.get(random as usize % listed.len().max(1)).cloned().unwrap_or(Value::Null)
            }
            _ => return,
        };
    }

    /// The share of these keys in the figures of a log. In a shared log, the number of keys with a TTL is an
    /// estimate.
    pub(super) fn stats(&self, node: &Node, log: usize, db: usize) -> DatabaseStats {
        let replica = &node.shards.opened()[log];
        let all = replica.stats_of(db);
        if all.keys == 0 || !self.may_be_in(node, log) {
            return DatabaseStats::default();
        }
        if !self.share_logs {
            return all;
        }
        let counted = replica.with_keyspace(|k| k.live_keys_in(&self.shards, db, INFO_RECOUNT_KEYS));
        let keys = counted.filter(|_| !replica.is_non_hosting()).unwrap_or_else(|| {
            let logs = node.shards.slot_map();
            let slots = || (0..SLOTS).filter(|slot| logs.owner(*slot) == log);
            all.keys * slots().filter(|slot| self.shards.has_slot(*slot)).count() / slots().count().max(1)
        });
        DatabaseStats { keys, expires: all.expires * keys / all.keys }
    }
}

//! A node's view of the [shard table](ShardTable): the shards that share a log, their advertised replicas and
//! their figures.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_keyspace::{ADVERTISED_SETTING, SHARD_TABLE_SETTING, ShardTable, SlotMap, Weights};
use quorate_replica::{HotKeySample, NodeId};

use super::local::{ShardInfo, Shards};

/// The keys that one call recounts after a change of the table. That takes about 0.2 ms.
const RECOUNT_KEYS: usize = 2000;
/// The keys sampled to estimate the bytes of the shards.
const SAMPLES: usize = 2048;

/// The table and the advertised replicas, parsed from the settings of log 0.
#[derive(Default)]
pub(super) struct TableCache(RefCell<Cached>);

#[derive(Default)]
struct Cached {
    text: Option<Vec<u8>>,
    /// The same allocation for as long as the slots and rules are unchanged, because a new one starts a
    /// recount.
    slot_map: Option<Arc<SlotMap>>,
    advertised: Vec<NodeId>,
}

impl Shards {
    /// Updates the table from the replicated settings of log 0.
    pub fn follow_table(&self, settings: &BTreeMap<String, Vec<u8>>) {
        let (mut cached, text) = (self.table.0.borrow_mut(), settings.get(SHARD_TABLE_SETTING));
        if cached.text.as_ref() != text {
            cached.text = text.cloned();
            let slot_map = text.and_then(|text| ShardTable::parse(text)).map(|table| table.slot_map);
            if cached.slot_map.as_deref() != slot_map.as_ref() {
                cached.slot_map = slot_map.map(Arc::new);
            }
        }
        let advertised =
            settings.get(ADVERTISED_SETTING).map(|ids| String::from_utf8_lossy(ids)).unwrap_or_default();
        cached.advertised = advertised.split(' ').map_while(|id| id.parse().ok()).collect();
    }

    /// The slot map of the shard table, if the shards share a log.
    pub fn table(&self) -> Option<Arc<SlotMap>> {
        self.table.0.borrow().slot_map.clone()
    }

    /// The slot map that clients and operators see. [`Self::slot_map`] assigns keys to logs.
    pub fn visible_slot_map(&self) -> Arc<SlotMap> {
        self.table().unwrap_or_else(|| self.slot_map())
    }

    /// The log of each shard in the table. While a shard moves between logs, it is the log of its first slot.
    pub fn logs_of_table(&self) -> Vec<usize> {
        let (Some(table), logs) = (self.table(), self.slot_map()) else { return Vec::new() };
        table.slots().iter().map(|ranges| ranges.first().map_or(0, |slots| logs.owner(slots.start))).collect()
    }

    /// The log of a visible shard.
    pub fn log_of(&self, shard: usize) -> usize {
        match self.table() {
            None => shard,
            Some(_) if !self.is_multi_shard() => 0,
            Some(_) => self.logs_of_table().get(shard).copied().unwrap_or(0),
        }
    }

    /// The node that cluster clients are sent to for a shard of the table (R138). `None` means the leader of
    /// the shard's log.
    pub fn advertised(&self, shard: usize) -> Option<NodeId> {
        let cached = self.table.0.borrow();
        cached.slot_map.as_ref().and(cached.advertised.get(shard).copied())
    }

    /// Whether a node is the advertised replica of any shard.
    pub fn is_advertised(&self, id: NodeId) -> bool {
        let cached = self.table.0.borrow();
        cached.slot_map.is_some() && cached.advertised.contains(&id)
    }

    /// The number of keys in each shard of the table, over the logs that this node hosts. While they are
    /// being recounted, it continues the recount and returns `None`.
    pub fn keys_by_shard(&self, table: &Arc<SlotMap>) -> Option<Vec<u64>> {
        self.all().iter().try_fold(vec![0; table.count()], |sums, log| {
            let keys = log.with_keyspace(|k| k.keys_by_shard(table, RECOUNT_KEYS))?;
            Some(sums.iter().zip(keys).map(|(sum, keys)| sum + keys).collect())
        })
    }

    /// The status of the shards in a table, from that of the `logs` and this node's key samples of the last
    /// second.
    pub fn table_status(
        &self,
        table: &Arc<SlotMap>,
        logs: &[ShardInfo],
        samples: &[HotKeySample],
    ) -> Vec<ShardInfo> {
        let (mut bytes, mut load) = (Weights::uniform(0), Weights::uniform(0));
        self.all().iter().for_each(|log| log.with_keyspace(|k| k.weigh(table, SAMPLES, &mut bytes)));
        samples
            .iter()
            .for_each(|sample| load.add(sample.slot, table.rule_shard(&sample.key), sample.commands.into()));
        let (bytes, load) = (bytes.by_shard(table), load.by_shard(table));
        // During a recount, the keys are divided in proportion to the bytes.
        let is_hosted = |log: &&ShardInfo| !self.all()[log.number].is_non_hosting();
        let keys = self.keys_by_shard(table).unwrap_or_else(|| {
            let (keys, total) = (
                logs.iter().filter(is_hosted).map(|log| log.keys).sum::<u64>(),
                bytes.iter().sum::<u64>().max(1),
            );
            bytes
                .iter()
                .map(|part| (u128::from(keys) * u128::from(*part) / u128::from(total)) as u64)
                .collect()
        });
        let (log_numbers, slots_of_logs) = (self.logs_of_table(), self.slot_map().slots());
        let count = |ranges: &[Range<u16>]| ranges.iter().map(|slots| slots.len() as u64).sum::<u64>();
        let status = |(number, slots): (usize, Vec<_>)| {
            let log = &logs[log_numbers[number]];
            let advertised = self.advertised(number).or(log.leader);
            // Only the totals of a log that this node does not host are known. They are divided in proportion
            // to the slots.
            let share = |total: u64| total * count(&slots) / count(&slots_of_logs[log.number]).max(1);
            let (keys, bytes) = if is_hosted(&log) {
                (keys[number], bytes[number])
            } else {
                (share(log.keys), share(log.bytes))
            };
            ShardInfo { number, slots, advertised, keys, bytes, ops_per_second: load[number], ..log.clone() }
        };
        table.slots().into_iter().enumerate().map(status).collect()
    }
}

//! Remote reads: fetches the keys that a transaction needs from shards that this node does not host.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::{AllKeys, CommandError, Keyspace, RemoteRead};
use quorate_replica::Replica;

use crate::gateway::Gateway;
use crate::request::{Keys, Request};
use crate::two_phase_commit::{CONFLICT, TxnError};

/// The most bytes fetched from one shard.
const BYTES_MAX: usize = 256 << 20;
/// The same limit for a pipeline. Beyond it, the commands are sent to their shards one by one.
const PIPELINE_BYTES_MAX: usize = 1 << 20;

pub(crate) const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs keys of several shards, and more than 256 MB of one that this node does not hold. Give \
     the keys one {tag}, or send it to a node that QUORATE SHARDS names",
);

/// The fetched keys, as one partial keyspace per shard.
#[derive(Default)]
pub struct RemoteReads(BTreeMap<usize, Keyspace>);

impl RemoteReads {
    /// Fetches `keys` from the non-hosted shards among `shards`. The request must have locked them.
    pub(crate) async fn fetch(
        request: &Request,
        shards: &BTreeSet<usize>,
        keys: &Keys,
        all: Option<AllKeys>,
    ) -> Result<Self, TxnError> {
        let (replicas, slot_map) = (request.node.shards.opened(), request.node.shards.slot_map());
        let each = shards.iter().filter(|shard| replicas[**shard].is_non_hosting()).map(async |shard| {
            let elements: Vec<_> = request.elements().collect();
            let keys = keys.iter().filter(|key| slot_map.shard_of(key) == *shard).map(|key| key.to_vec());
            let bytes_max = if elements.len() > 1 { PIPELINE_BYTES_MAX } else { BYTES_MAX };
            let wanted =
                RemoteRead::new(&elements, (all != Some(AllKeys::Loaded)).then(|| keys.collect()), bytes_max);
            let fetched = request.with_timeout(replicas[*shard].remote_read(wanted)).await.flatten();
            Ok((*shard, restore(&replicas[*shard], fetched).await?))
        });
        Ok(Self(try_join_all(each).await?.into_iter().collect()))
    }

    /// Fetches what a slot migration needs from its target shard, unless this node hosts that shard.
    pub async fn for_migration(node: &Gateway, to: Option<usize>) -> Result<Self, TxnError> {
        let Some(to) = to.filter(|to| node.shards.opened()[*to].is_non_hosting()) else {
            return Ok(Self::default());
        };
        let shard = &node.shards.opened()[to];
        Ok(Self([(to, restore(shard, shard.remote_read(RemoteRead::for_migration()).await).await?)].into()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails with a retry if this node has stopped hosting one of `shards` since the fetch.
    pub fn check(&self, node: &Gateway, shards: impl IntoIterator<Item = usize>) -> Result<(), TxnError> {
        let lacks =
            |shard: usize| node.shards.opened()[shard].is_non_hosting() && !self.0.contains_key(&shard);
        if shards.into_iter().any(lacks) { Err(CONFLICT) } else { Ok(()) }
    }

    /// Calls `f` with the fetched keyspace of a shard, or else with the local replica's.
    pub fn with<R>(&self, node: &Gateway, shard: usize, f: impl FnOnce(&Keyspace) -> R) -> R {
        match self.0.get(&shard) {
            Some(remote_read) => f(remote_read),
            None => node.shards.opened()[shard].with_keyspace(f),
        }
    }
}

async fn restore(
    shard: &Replica,
    fetched: Result<Option<Bytes>, CommandError>,
) -> Result<Keyspace, TxnError> {
    let snapshot = fetched.map_err(TxnError::Failed)?.ok_or(TxnError::Failed(TOO_LARGE))?;
    let restored = shard.with_keyspace_on_executor(move |_| Keyspace::from_snapshot(&snapshot)).await;
    restored.map_err(|error| {
        TxnError::Failed(CommandError::new(format!("ERR the command was not applied: {error}")))
    })
}

//! What a transaction needs of shards that this node does not hold.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_keyspace::{All, CommandError, Excerpt, Keyspace};
use quorate_replica::Replica;

use super::held::{AGAIN, Stop};
use super::work::{Keys, Work};
use crate::node::Node;

/// So much is fetched of one shard,
const BYTES_MAX: usize = 256 << 20;
/// and for a pipeline, whose commands can go to their values one by one instead.
const PIPELINE_BYTES_MAX: usize = 1 << 20;

pub(super) const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs keys of several shards, and more than 256 MB of one that this node does not hold. Give \
     the keys one {tag}, or send it to a node that QUORATE SHARDS names",
);

/// By shard.
#[derive(Default)]
pub(super) struct Excerpts(BTreeMap<usize, Keyspace>);

impl Excerpts {
    /// Of `shards`, which hold these keys for it.
    pub(super) async fn of(
        work: &Work,
        shards: &BTreeSet<usize>,
        keys: &Keys,
        all: Option<All>,
    ) -> Result<Self, Stop> {
        let (replicas, division) = (work.node.shards.opened(), work.node.shards.division());
        let each = shards.iter().filter(|shard| replicas[**shard].is_guest()).map(async |shard| {
            let elements: Vec<_> = work.elements().collect();
            let keys = keys.iter().filter(|key| division.shard_of(key) == *shard).map(|key| key.to_vec());
            let bytes_max = if elements.len() > 1 { PIPELINE_BYTES_MAX } else { BYTES_MAX };
            let wanted =
                Excerpt::new(&elements, (all != Some(All::Loaded)).then(|| keys.collect()), bytes_max);
            let fetched = work.in_time(replicas[*shard].excerpt(wanted)).await.flatten();
            Ok((*shard, restore(&replicas[*shard], fetched).await?))
        });
        Ok(Self(try_join_all(each).await?.into_iter().collect()))
    }

    /// Of a shard that gets keys.
    pub(super) async fn for_move(node: &Node, to: Option<usize>) -> Result<Self, Stop> {
        let Some(to) = to.filter(|to| node.shards.opened()[*to].is_guest()) else {
            return Ok(Self::default());
        };
        let shard = &node.shards.opened()[to];
        Ok(Self([(to, restore(shard, shard.excerpt(Excerpt::for_move()).await).await?)].into()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The node may have given up one of these shards since they were fetched.
    pub(super) fn check(&self, node: &Node, shards: impl IntoIterator<Item = usize>) -> Result<(), Stop> {
        let lacks = |shard: usize| node.shards.opened()[shard].is_guest() && !self.0.contains_key(&shard);
        if shards.into_iter().any(lacks) { Err(AGAIN) } else { Ok(()) }
    }

    /// Looks at a shard, or at what was fetched of it.
    pub(super) fn with<R>(&self, node: &Node, shard: usize, f: impl FnOnce(&Keyspace) -> R) -> R {
        match self.0.get(&shard) {
            Some(excerpt) => f(excerpt),
            None => node.shards.opened()[shard].with_keyspace(f),
        }
    }
}

async fn restore(shard: &Replica, fetched: Result<Option<Bytes>, CommandError>) -> Result<Keyspace, Stop> {
    let snapshot = fetched.map_err(Stop::Failed)?.ok_or(Stop::Failed(TOO_LARGE))?;
    let restored = shard.look(move |_| Keyspace::from_snapshot(&snapshot)).await;
    restored
        .map_err(|error| Stop::Failed(CommandError::new(format!("ERR the command was not applied: {error}"))))
}

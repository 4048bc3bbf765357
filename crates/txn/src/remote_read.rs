//! What a transaction gets from the shards that this node does not host: the small values of its keys, and
//! the answers of their leaders to commands on the large ones (see [`RemoteKeys`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_env::Instant;
use quorate_keyspace::{AllKeys, CommandError, Keyspace, Listing, ListingQuery, RemoteKeys, RemoteRead};
use quorate_replica::Replica;

use crate::gateway::Gateway;
use crate::request::{Keys, Request};
use crate::two_phase_commit::{CONFLICT, TxnError};

/// The most bytes fetched from one shard at once.
const BYTES_MAX: usize = 256 << 20;
/// The most bytes fetched from one shard for a pipeline. Beyond it, the commands are sent to their shards one
/// by one.
const PIPELINE_BYTES_MAX: usize = 1 << 20;
/// A round trip with a further run costs about as much as fetching this many bytes.
const ROUND_BYTES: usize = 32 << 10;
/// Fetching a byte takes about this long.
const NS_PER_BYTE: u128 = 10;
/// No request is made to fetch more because of so few rounds.
const FREE_ROUNDS: usize = 16;

pub(crate) const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs keys of several shards, and more than 256 MB of one that this \
     node does not hold. Give the keys one {tag}, or send it to a node that QUORATE SHARDS names",
);
const TOO_MANY_ROUNDS: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs more round trips to the nodes of other shards than fit into \
     write-timeout. Give the keys one {tag}, or declare them",
);

/// The fetched keys, as one partial keyspace per shard, and the keys that were too large for that.
#[derive(Default)]
pub struct RemoteReads {
    parts: BTreeMap<usize, Keyspace>,
    /// The keys that were asked for.
    fetched: Keys,
    /// The shards whose keys are all fetched.
    complete: BTreeSet<usize>,
    pub(crate) large: RemoteKeys,
    /// The round trips so far.
    rounds: usize,
    /// When the first of them began.
    since: Option<Instant>,
}

impl RemoteReads {
    /// Fetches those of `keys` that are new, from the non-hosted shards among `shards`. The request must have
    /// locked them.
    pub(crate) async fn fetch(
        &mut self,
        request: &Request,
        shards: &BTreeSet<usize>,
        keys: &Keys,
        all: Option<AllKeys>,
        time_ms: u64,
    ) -> Result<(), TxnError> {
        debug_assert!(
            self.complete.iter().all(|shard| self.parts.contains_key(shard)),
            "a shard is skipped only if its keys were fetched"
        );
        let replicas = request.node.shards.opened();
        let slot_map = request.node.shards.slot_map();

        // A shard that has become hosted keeps its part, which must then get the new keys too.
        let is_remote = |shard: &&usize| replicas[**shard].is_non_hosting() || self.parts.contains_key(shard);
        let remote = shards.iter().filter(is_remote).filter(|shard| !self.complete.contains(shard));
        let mut wanted: BTreeMap<usize, Vec<Vec<u8>>> = remote.map(|shard| (*shard, Vec::new())).collect();
        if all == Some(AllKeys::Loaded) {
            self.large = RemoteKeys::default();
            self.complete.extend(wanted.keys());
            return self.fetch_whole(request, wanted.into_keys().map(|shard| (shard, None)).collect()).await;
        }

        for key in keys.difference(&self.fetched.clone()) {
            if let Some(of_shard) = wanted.get_mut(&slot_map.shard_of(key)) {
                of_shard.push(key.to_vec());
                self.fetched.insert(key.clone());
            }
        }
        // A shard without keys is fetched once too, because `check` requires a part of each.
        wanted.retain(|shard, keys| !keys.is_empty() || !self.parts.contains_key(shard));
        if wanted.is_empty() {
            return Ok(());
        }

        self.count_round(request)?;
        if wanted.keys().all(|shard| answers_calls(&replicas[*shard])) {
            return self.fetch_small(request, wanted, time_ms).await;
        }
        // At an older cluster version, no leader executes commands on large values for this node.
        self.fetch_whole(request, wanted.into_iter().map(|(shard, keys)| (shard, Some(keys))).collect()).await
    }

    /// Fetches the small values among these keys, and records the other keys as large.
    async fn fetch_small(
        &mut self,
        request: &Request,
        wanted: BTreeMap<usize, Vec<Vec<u8>>>,
        time_ms: u64,
    ) -> Result<(), TxnError> {
        let replicas = request.node.shards.opened();
        let value_max = request.node.config.fetch_value_max();
        let each = wanted.into_iter().map(async |(shard, keys)| {
            let read = replicas[shard].read_small(remote_read_for(request, Some(keys)), value_max, time_ms);
            let fetched = request.with_timeout(read).await.flatten().map_err(TxnError::Failed)?;
            Ok((shard, fetched.ok_or(TxnError::Failed(TOO_LARGE))?))
        });
        for (shard, (snapshot, large)) in try_join_all(each).await? {
            self.add_part(&request.node, shard, snapshot).await?;
            self.large.add(large);
        }
        Ok(())
    }

    /// Fetches keys whatever their size. `None` stands for all keys of a shard.
    async fn fetch_whole(
        &mut self,
        request: &Request,
        wanted: BTreeMap<usize, Option<Vec<Vec<u8>>>>,
    ) -> Result<(), TxnError> {
        let each = wanted.into_iter().map(async |(shard, keys)| {
            let read = request.node.shards.opened()[shard].remote_read(remote_read_for(request, keys));
            let snapshot = request.with_timeout(read).await.flatten().map_err(TxnError::Failed)?;
            Ok((shard, snapshot.ok_or(TxnError::Failed(TOO_LARGE))?))
        });
        for (shard, snapshot) in try_join_all(each).await? {
            self.add_part(&request.node, shard, snapshot).await?;
        }
        Ok(())
    }

    /// Adds the keys of a remote read to those that were fetched from its shard before.
    pub(crate) async fn add_part(
        &mut self,
        node: &Gateway,
        shard: usize,
        snapshot: Bytes,
    ) -> Result<(), TxnError> {
        let earlier = self.parts.remove(&shard);
        let restore = move |_: &Keyspace| {
            Keyspace::from_snapshot(&snapshot).map(|mut part| {
                if let Some(earlier) = earlier {
                    part.add_earlier_read(earlier);
                }
                part
            })
        };

        let part = node.shards.opened()[shard].with_keyspace_on_executor(restore).await.map_err(|error| {
            TxnError::Failed(CommandError::new(format!("ERR the command was not applied: {error}")))
        })?;
        self.parts.insert(shard, part);
        Ok(())
    }

    /// Gets what the last run has lacked: the large values that it needs whole, a listing, and the answers to
    /// its calls.
    pub(crate) async fn complete_run(&mut self, request: &Request) -> Result<(), TxnError> {
        self.count_round(request)?;
        // A script that calls again and again is served sooner by the values.
        if self.rounds > FREE_ROUNDS {
            self.large.need_whole_up_to(self.bytes_worth_fetching());
        }

        let mut whole = BTreeMap::<usize, Option<Vec<Vec<u8>>>>::new();
        for (shard, key) in self.large.take_keys_to_fetch() {
            whole.entry(shard).or_default().get_or_insert_default().push(key);
        }
        self.fetch_whole(request, whole).await?;

        if let Some(query) = self.large.take_listing_query() {
            let shards = request.node.shards.all();
            let answers =
                try_join_all(shards.iter().map(|shard| list_keys(request, shard, query.clone()))).await?;
            self.large.record_listing(query, answers);
        }

        let each = self.large.requests().into_iter().map(async |(shard, calls)| {
            let answers = request.with_timeout(request.node.shards.opened()[shard].answer_calls(calls)).await;
            Ok((shard, answers.flatten().map_err(TxnError::Failed)?))
        });
        for (shard, answers) in try_join_all(each).await? {
            self.large.record(shard, answers);
        }
        Ok(())
    }

    /// Counts a round trip. Fails if there have been many, and the request's time is up.
    fn count_round(&mut self, request: &Request) -> Result<(), TxnError> {
        self.rounds += 1;
        self.since.get_or_insert_with(Instant::now);
        let is_late = self.rounds > FREE_ROUNDS && request.time_left().is_zero();
        if is_late { Err(TxnError::Failed(TOO_MANY_ROUNDS)) } else { Ok(()) }
    }

    /// As many bytes as the rounds so far have cost. Fetching them at most doubles the cost of the request.
    fn bytes_worth_fetching(&self) -> usize {
        // Each round repeats the earlier commands, so those of a long transaction get slower.
        let by_time = self.since.map_or(0, |since| since.elapsed().as_nanos() / NS_PER_BYTE);
        let by_time = usize::try_from(by_time).unwrap_or(usize::MAX);
        let by_rounds = self.rounds * ROUND_BYTES;
        by_rounds.max(by_time).min(BYTES_MAX / 4)
    }

    /// Whether a script that finds one key after the other is served sooner by all keys of the non-hosted
    /// shards.
    pub(crate) fn are_all_keys_worth_fetching(&self, node: &Gateway) -> bool {
        let bytes =
            node.shards.sum(|shard| if shard.is_non_hosting() { shard.shard_size().bytes } else { 0 });
        self.rounds > FREE_ROUNDS && bytes <= self.bytes_worth_fetching() as u64
    }

    /// Fetches what a slot migration needs from its target shard, unless this node hosts that shard.
    pub async fn for_migration(node: &Gateway, to: Option<usize>) -> Result<Self, TxnError> {
        let mut reads = Self::default();
        if let Some(to) = to.filter(|to| node.shards.opened()[*to].is_non_hosting()) {
            let read = node.shards.opened()[to].remote_read(RemoteRead::for_migration()).await;
            let snapshot = read.map_err(TxnError::Failed)?.ok_or(TxnError::Failed(TOO_LARGE))?;
            reads.add_part(node, to, snapshot).await?;
        }
        Ok(reads)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Fails with a retry if this node has stopped hosting one of `shards` since the fetch.
    pub fn check(&self, node: &Gateway, shards: impl IntoIterator<Item = usize>) -> Result<(), TxnError> {
        let lacks =
            |shard: usize| node.shards.opened()[shard].is_non_hosting() && !self.parts.contains_key(&shard);
        if shards.into_iter().any(lacks) { Err(CONFLICT) } else { Ok(()) }
    }

    /// Calls `f` with the fetched keyspace of a shard, or else with the local replica's.
    pub fn with<R>(&self, node: &Gateway, shard: usize, f: impl FnOnce(&Keyspace) -> R) -> R {
        match self.parts.get(&shard) {
            Some(remote_read) => f(remote_read),
            None => node.shards.opened()[shard].with_keyspace(f),
        }
    }
}

/// Asks one shard for key names.
async fn list_keys(request: &Request, shard: &Replica, query: ListingQuery) -> Result<Listing, TxnError> {
    let listing = if shard.is_non_hosting() {
        request.with_timeout(shard.list_keys(query, BYTES_MAX)).await.flatten().map_err(TxnError::Failed)?
    } else {
        // If the node stops hosting the shard meanwhile, `RemoteReads::check` fails before the next run.
        shard.with_keyspace_on_executor(move |k| k.list_keys(&query, usize::MAX)).await
    };
    listing.ok_or(TxnError::Failed(TOO_LARGE))
}

/// Whether the leader of a shard knows remote calls, and checks the keys of a read without locks.
pub(crate) fn answers_calls(shard: &Replica) -> bool {
    shard.with_keyspace(|k| k.level().answers_remote_calls)
}

/// A remote read of these keys, or of all keys.
pub(crate) fn remote_read_for(request: &Request, keys: Option<Vec<Vec<u8>>>) -> RemoteRead {
    let elements: Vec<_> = request.elements().collect();
    RemoteRead::new(&elements, keys, if elements.len() > 1 { PIPELINE_BYTES_MAX } else { BYTES_MAX })
}

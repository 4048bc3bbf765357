//! What a transaction gets from the shards that this node does not host: the small values of its keys, and
//! the answers of their leaders to commands on the large ones (see [`RemoteKeys`]).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_env::Instant;
use quorate_keyspace::{
    AllKeys, COPIES_TOO_LARGE, CommandError, Keyspace, LargeValue, Listing, ListingQuery, RemoteKeys,
    RemoteRead,
};
use quorate_replica::Replica;

use crate::execute::keys_to_lock;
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
/// An answer briefly takes twice its memory: the listings of the shards are copied into one, and a keyspace
/// is built from a snapshot.
const ANSWER_COPIES: u64 = 2;

pub(crate) const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs keys of several shards, and more than 256 MB of one that this \
     node does not hold. Give the keys one {tag}, or send it to a node that QUORATE SHARDS names",
);
pub(crate) const TOO_MANY_ROUNDS: CommandError = CommandError::fixed(
    "ERR the command was not applied: it needs more round trips to the nodes of other shards than fit into \
     write-timeout. Give the keys one {tag}, or declare them",
);

/// Which values a remote read returns.
#[derive(Clone, Copy)]
enum Values {
    /// Those up to `fetch-value-max`. The other keys are listed as large, as of the time of the transaction.
    Small {
        time_ms: u64,
    },
    Whole,
}

/// The fetched keys, as one partial keyspace per shard, and the keys that were too large for that.
#[derive(Default)]
pub struct RemoteReads {
    parts: BTreeMap<usize, Keyspace>,
    /// The keys that were asked for.
    fetched: Keys,
    /// The shards whose keys are all fetched.
    complete: BTreeSet<usize>,
    pub(crate) large: RemoteKeys,
    /// The size of the listings in `large`.
    listed_bytes: u64,
    /// The charge for the values in `parts`.
    fetched_bytes: u64,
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
            self.listed_bytes = 0;
            if !wanted.is_empty() {
                // The new values replace those that were fetched before.
                self.fetched_bytes = 0;
            }
            self.complete.extend(wanted.keys());
            let wanted = wanted.into_keys().map(|shard| (shard, None)).collect();
            return self.fetch_values(request, wanted, Values::Whole).await;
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
            // A script may also find the keys of hosted shards one by one, while all shards are locked.
            let is_rerun = all.is_some() && !self.is_empty();
            return if is_rerun { self.count_round(request) } else { Ok(()) };
        }

        self.count_round(request)?;
        // At an older cluster version, no leader executes commands on large values for this node.
        let has_calls = wanted.keys().all(|shard| answers_calls(&replicas[*shard]));
        let values = if has_calls { Values::Small { time_ms } } else { Values::Whole };
        let wanted = wanted.into_iter().map(|(shard, keys)| (shard, Some(keys))).collect();
        self.fetch_values(request, wanted, values).await
    }

    /// Fetches keys. `None` stands for all keys of a shard. A read with an undeclared key is charged.
    async fn fetch_values(
        &mut self,
        request: &Request,
        wanted: BTreeMap<usize, Option<Vec<Vec<u8>>>>,
        values: Values,
    ) -> Result<(), TxnError> {
        let declared = keys_to_lock(request);
        let (free, charged): (Vec<_>, Vec<_>) = wanted.into_iter().partition(|(_, keys)| {
            let are_declared =
                keys.as_ref().is_some_and(|keys| keys.iter().all(|key| declared.contains(key.as_slice())));
            are_declared || request.job_failure.get().is_some()
        });

        let each =
            free.into_iter().map(|(shard, keys)| read_values(request, shard, keys, values, usize::MAX));
        for (shard, snapshot, large) in try_join_all(each).await? {
            self.add_part(&request.node, shard, snapshot).await?;
            self.large.add(large);
        }

        // One after the other, so that each may take all the room that is left.
        for (shard, keys) in charged {
            let (_, snapshot, large) =
                read_values(request, shard, keys, values, self.answer_room(request)).await?;
            self.add_charged_part(&request.node, shard, snapshot).await?;
            self.large.add(large);
        }
        Ok(())
    }

    /// As [`Self::add_part`], and the keys count against [`Self::room`].
    pub(crate) async fn add_charged_part(
        &mut self,
        node: &Gateway,
        shard: usize,
        snapshot: Bytes,
    ) -> Result<(), TxnError> {
        let bytes = self.add_part(node, shard, snapshot).await?;
        self.fetched_bytes += bytes;
        Ok(())
    }

    /// Adds the keys of a remote read to those that were fetched from its shard before. Returns their memory.
    async fn add_part(&mut self, node: &Gateway, shard: usize, snapshot: Bytes) -> Result<u64, TxnError> {
        let earlier = self.parts.remove(&shard);
        let restore = move |_: &Keyspace| {
            Keyspace::from_snapshot(&snapshot).map(|mut part| {
                let bytes = part.fetched_bytes();
                if let Some(earlier) = earlier {
                    part.add_earlier_read(earlier);
                }
                (part, bytes)
            })
        };

        let restored = node.shards.opened()[shard].with_keyspace_on_executor(restore).await;
        let (part, bytes) = restored.map_err(|error| {
            TxnError::Failed(CommandError::new(format!("ERR the command was not applied: {error}")))
        })?;
        self.parts.insert(shard, part);
        Ok(bytes)
    }

    /// Gets what the last run has lacked: the large values that it needs whole, a listing, and the answers to
    /// its calls.
    pub(crate) async fn complete_run(&mut self, request: &Request) -> Result<(), TxnError> {
        self.count_round(request)?;
        // A script that calls again and again is served sooner by the values.
        if self.rounds > FREE_ROUNDS {
            // Half of the limit is left for what the request cannot do without.
            let spare = self.room(request).saturating_sub(request.copy_bytes_max() / 2) / ANSWER_COPIES;
            let spare = usize::try_from(spare).unwrap_or(usize::MAX);
            self.large.need_whole_up_to(self.bytes_worth_fetching(), spare);
        }

        let mut whole = BTreeMap::<usize, Option<Vec<Vec<u8>>>>::new();
        for (shard, key) in self.large.take_keys_to_fetch() {
            whole.entry(shard).or_default().get_or_insert_default().push(key);
        }
        self.fetch_values(request, whole, Values::Whole).await?;

        if let Some(query) = self.large.take_listing_query() {
            let listed = list_keys(request, &query, self.answer_room(request)).await;
            if let Err(TxnError::Failed(error)) = &listed
                && [COPIES_TOO_LARGE, TOO_LARGE].contains(error)
                && self.large.try_smaller_listings()
            {
                return Ok(());
            }

            let answers = listed?;
            self.listed_bytes += answers.iter().map(Listing::bytes).sum::<usize>() as u64;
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

    /// The memory that the listings and the fetched values leave for further ones, and for copies of keys.
    pub(crate) fn room(&self, request: &Request) -> u64 {
        request.copy_bytes_max().saturating_sub(self.listed_bytes + self.fetched_bytes)
    }

    /// The most that the next listing or remote read may take.
    pub(crate) fn answer_room(&self, request: &Request) -> usize {
        usize::try_from(self.room(request) / ANSWER_COPIES).unwrap_or(usize::MAX)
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
    pub(crate) fn are_all_keys_worth_fetching(&self, request: &Request) -> bool {
        if self.is_empty() || self.rounds <= FREE_ROUNDS {
            return false;
        }
        let shards = &request.node.shards;
        let bytes = shards.sum(|shard| if shard.is_non_hosting() { shard.shard_size().bytes } else { 0 });
        bytes <= self.bytes_worth_fetching() as u64 && request.has_room_for_all_keys()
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

/// A remote read whose values may take `room` bytes. Returns the shard, the snapshot and the large keys.
async fn read_values(
    request: &Request,
    shard: usize,
    keys: Option<Vec<Vec<u8>>>,
    values: Values,
    room: usize,
) -> Result<(usize, Bytes, Vec<LargeValue>), TxnError> {
    let replica = &request.node.shards.opened()[shard];
    let wanted = remote_read_for(request, keys, room);
    let fetched = match values {
        Values::Small { time_ms } => {
            let read = replica.read_small(wanted, request.node.config.fetch_value_max(), time_ms);
            request.with_timeout(read).await.flatten().map_err(TxnError::Failed)?
        }
        Values::Whole => {
            let read = replica.remote_read(wanted);
            let snapshot = request.with_timeout(read).await.flatten().map_err(TxnError::Failed)?;
            snapshot.map(|snapshot| (snapshot, Vec::new()))
        }
    };

    let (snapshot, large) = fetched.ok_or_else(|| too_large(room))?;
    Ok((shard, snapshot, large))
}

/// The error for an answer of another node that has exceeded `room`, or else the limit of a message.
fn too_large(room: usize) -> TxnError {
    TxnError::Failed(if room < BYTES_MAX { COPIES_TOO_LARGE } else { TOO_LARGE })
}

/// Asks all shards for key names. Their answers may take `room` bytes together.
async fn list_keys(
    request: &Request,
    query: &ListingQuery,
    mut room: usize,
) -> Result<Vec<Listing>, TxnError> {
    let shards = request.node.shards.all();
    let (remote, hosted): (Vec<&Replica>, Vec<&Replica>) =
        shards.iter().partition(|shard| shard.is_non_hosting());

    let mut answers = Vec::new();
    for shard in hosted {
        let query = query.clone();
        // If the node stops hosting the shard meanwhile, `RemoteReads::check` fails before the next run.
        let listing = shard.with_keyspace_on_executor(move |k| k.list_keys(&query, room)).await;
        let listing = listing.ok_or(TxnError::Failed(COPIES_TOO_LARGE))?;
        room -= listing.bytes();
        answers.push(listing);
    }

    // The other shards answer at the same time, so each gets an equal share.
    let share = room / remote.len().max(1);
    let each = remote.iter().map(|shard| list_remote_keys(request, shard, query, share));
    let within_share = try_join_all(each).await?;
    room = room.saturating_sub(within_share.iter().flatten().map(Listing::bytes).sum());

    // A shard that needs more gets what the others have left.
    for (shard, mut listing) in remote.into_iter().zip(within_share) {
        if listing.is_none() && room.min(BYTES_MAX) > share {
            listing = list_remote_keys(request, shard, query, room).await?;
            room = room.saturating_sub(listing.as_ref().map_or(0, Listing::bytes));
        }
        answers.push(listing.ok_or_else(|| too_large(room))?);
    }
    Ok(answers)
}

/// Asks a non-hosted shard for key names. `None` if they exceed `room`, or the limit of a message.
async fn list_remote_keys(
    request: &Request,
    shard: &Replica,
    query: &ListingQuery,
    room: usize,
) -> Result<Option<Listing>, TxnError> {
    let listing = request.with_timeout(shard.list_keys(query.clone(), room.min(BYTES_MAX))).await;
    listing.flatten().map_err(TxnError::Failed)
}

/// Whether the leader of a shard knows remote calls, and checks the keys of a read without locks.
pub(crate) fn answers_calls(shard: &Replica) -> bool {
    shard.with_keyspace(|k| k.level().answers_remote_calls)
}

/// A remote read of these keys, or of all keys, whose values may take at most `room` bytes.
pub(crate) fn remote_read_for(request: &Request, keys: Option<Vec<Vec<u8>>>, room: usize) -> RemoteRead {
    let elements: Vec<_> = request.elements().collect();
    let bytes_max = if elements.len() > 1 { PIPELINE_BYTES_MAX } else { BYTES_MAX };
    RemoteRead::new(&elements, keys, bytes_max.min(room))
}

//! Unsafe recovery (`quorate recover`): forces a new cluster from the data directory of a stopped node, after
//! a majority of the voters is permanently lost (R8). [`inspect`] only inspects the directory.
//! [`accept_loss`] makes it the only voter of a new cluster.
//!
//! # Why the new cluster cannot mix with the old one
//!
//! Raft would never allow the forced membership: the old members may have elected a leader and committed
//! entries that this directory lacks. So the directory first gets a new cluster ID, durably, and only then is
//! its log changed. From that point both sides reject every connection between it and an old member, so
//! neither can elect, replicate to or truncate the other. After a crash at any step, the directory is either
//! unchanged or belongs to its own cluster, in which it cannot lead yet. Running the recovery again completes
//! it. If it drops entries, a [marker](super::unfinished) keeps the node from starting until then.
//!
//! The new membership is the last log entry, in a term above any that the directory has seen, and the node
//! votes for itself in that term. When the node starts, it is the only voter, becomes leader and commits its
//! whole log. That includes entries that the old cluster never acknowledged.
//!
//! That term starts a new *timeline*: a branch of the log's history. The term encodes the wall clock, so that
//! the later of two recoveries wins. The timeline's *ancestry* lists the part of the old log that it keeps.
//! Its [`Predecessor`] is the old cluster, whose nodes stop when they learn of the new one.
//!
//! # Several shards
//!
//! The shards' logs end at different times. Each is truncated before its first entry that depends on an entry
//! missing from another shard ([`ConsistentCut`]), and gets the forced membership. The node then commits or
//! aborts the transactions that still have locks, as after any restart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_env::{Env, wall_ms};
use quorate_keyspace::{INITIAL_VOTERS_PREFIX, Keyspace, TxnId};
use quorate_log::{Durability, Log, Options, Recovery, ShardId};

use super::data_directory::{shard_count, snapshot_dir, snapshots_of};
use super::point_in_time::merge::merge_error;
use super::point_in_time::{self, RecoveryPoint, RecoveryTarget};
use super::predecessor::Predecessor;
use super::repair::snapshots::damage_that_needs_a_peer;
use super::rewind::lost_writes::History;
use super::unfinished::Unfinished;
use crate::codec::{EntryKind, decode_entry, decode_vote, encode_entry, v5};
use crate::dropped::DroppedData;
use crate::durable::durable;
use crate::identity::timeline::fork_term;
use crate::identity::{Identity, IdentityFile, start_records};
use crate::raft::regions::terms_of;
use crate::raft::shard_bootstrap::init_log;
use crate::raft::timelines::logged_level;
use crate::snapshot::SnapshotStore;
use crate::transport::messages::LogDoubts;
use crate::types::{
    Entry, Member, Membership, NodeId, Role, SnapshotMeta, Vote, log_id, members_of, shared_members, term_of,
};

/// The shard that defines the membership.
pub(crate) const SHARD: ShardId = ShardId(0);
/// How many bytes of log are read at once.
const READ_BYTES: usize = 1 << 20;
const NO_DATA: &str = "it holds no data: neither log entries nor a snapshot";
/// The maximum number of keys reported per transaction.
const KEYS_NAMED_MAX: usize = 16;
/// The size of the new log segment. It gets only the forced memberships, and the next start opens another
/// segment.
pub(crate) const SEGMENT_BYTES: u64 = 1 << 20;

/// Corruption in a part of the log that was known to be durable (R6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// The damaged file.
    pub file: PathBuf,
    /// The byte offset of the damage.
    pub offset: u64,
    /// A description of the damage.
    pub reason: String,
}

/// The result of inspecting the data directory of a stopped node.
#[derive(Debug, Clone)]
pub struct Inspection {
    /// The node ID.
    pub node_id: NodeId,
    /// The cluster ID.
    pub cluster: u64,
    /// The random ID of the data directory (R5).
    pub incarnation: u64,
    /// The start count.
    pub starts: u64,
    /// The term and the candidate of the last vote.
    pub vote: Option<(u64, NodeId)>,
    /// Term and index of the last entry, in the log or covered by the snapshot.
    pub last: (u64, u64),
    /// The last index that later writes prove to be durable. Entries above it are present too, but only a
    /// clean shutdown could have proved them durable.
    pub durable: Option<u64>,
    /// The last entry that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Why the log may lack acknowledged entries.
    pub doubts: LogDoubts,
    /// Why the node has stopped, if its history contradicts that of its cluster.
    pub contradiction: Option<String>,
    /// Whether the node was shut down cleanly.
    pub clean: bool,
    /// Whether `appendfsync` was `everysec` in its last run.
    pub everysec: bool,
    /// The size of a torn write after the last entry.
    pub torn_tail_bytes: u64,
    /// Corruption that a crash cannot explain. The log is readable up to it.
    pub damage: Option<LogDamage>,
    /// The voters of the last membership; two sets for a joint configuration.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members of the last membership.
    pub members: BTreeMap<NodeId, Member>,
}

impl Inspection {
    /// Whether the log has every entry that this node ever acknowledged.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        self.doubts.is_trusted() && self.damage.is_none()
    }
}

/// The cluster that a restore or an unsafe recovery has created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The cluster ID.
    pub cluster: u64,
    /// The only voter.
    pub node_id: NodeId,
    /// Term and index of the new membership entry.
    pub last: (u64, u64),
    /// The damage at which the log was truncated, if any.
    pub cut: Option<LogDamage>,
}

/// A consistent cut through the logs of several shards. Empty for a single shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsistentCut {
    /// The cut in each shard.
    pub shards: Vec<ShardCut>,
    /// The number of other shards that shard 0 lists at the cut, whether or not they have been created.
    named: u32,
    /// Transactions that may remain partly applied, because a snapshot cannot be truncated.
    pub partial: Vec<PartialTransaction>,
}

/// The cut in one shard's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardCut {
    /// Term and index of the last entry before the cut is made.
    pub last: (u64, u64),
    /// The last index that is kept.
    pub kept: u64,
    /// The log's time at that index, in Unix milliseconds.
    pub time_ms: u64,
}

impl ShardCut {
    /// Whether the cut removes entries from the log.
    #[must_use]
    pub fn drops_entries(&self) -> bool {
        let (_, last_index) = self.last;
        self.kept < last_index
    }
}

/// A transaction that other shards may have committed, but one shard never will.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartialTransaction {
    /// The transaction ID.
    pub tid: TxnId,
    /// The shard that lacks its writes.
    pub shard: usize,
    /// Some of its keys, if known.
    pub keys: Vec<Vec<u8>>,
}

/// Computes what [`accept_loss`] keeps of each shard. With several shards, this loads all data into memory.
/// Blocks, and changes nothing.
///
/// # Errors
/// If a log does not reach back to a snapshot or to `point`, or if a slot belongs to no shard or to two.
pub fn consistent_cut(env: &Env, dir: &Path, point: Option<RecoveryPoint>) -> io::Result<ConsistentCut> {
    let log = point_in_time::open_log_read_only(env, dir)?;
    let is_single_log = shard_count(&log) == 1;

    // An interrupted attempt may have removed the entry of the point. It had already cut all other logs.
    let is_resumed = Unfinished::to(env, dir, point)?.is_some();
    let point = point.map(|point| match is_resumed && lacks_entry(&log, point) {
        true => RecoveryPoint { command: 1, ..point },
        false => point,
    });

    if is_single_log {
        check_snapshots(env, dir, &log, point)?;
    }
    if let Some(point) = point {
        point_in_time::check_start_after_rollback(env, dir, &log, point)?;
    }

    if is_single_log { Ok(ConsistentCut::default()) } else { cut_by_replay(env, dir, &log, point) }
}

/// Whether the log ends before the entry of `point`.
fn lacks_entry(log: &Log, point: RecoveryPoint) -> bool {
    log.state(log.shard_id(point.shard as u32)).last.is_none_or(|(last, _)| last < point.entry)
}

/// Refuses a single log that depends on a damaged snapshot. After the recovery, no peer can supply a snapshot
/// any more.
fn check_snapshots(env: &Env, dir: &Path, log: &Log, point: Option<RecoveryPoint>) -> io::Result<()> {
    let end = point.map_or(u64::MAX, |point| point.entry);
    let Some(damage) = damage_that_needs_a_peer(env, dir, log, SHARD, end)? else { return Ok(()) };

    let damage = damage.to_string();
    let why = format!(
        "{}. Use the data directory of another node, or restore a backup",
        damage.trim_end_matches(['.', ' '])
    );
    Err(refused(dir, &why))
}

/// Replays several logs together, and returns where each one has stopped.
fn cut_by_replay(
    env: &Env,
    dir: &Path,
    log: &Log,
    point: Option<RecoveryPoint>,
) -> io::Result<ConsistentCut> {
    let target = point.map_or(RecoveryTarget::Newest, RecoveryTarget::Before);
    let mut shards = point_in_time::replay_dir(env, dir, log, target)?;

    let mut ends = ConsistentCut::default();
    for (shard, state) in (0..).zip(shards.states()) {
        let last = ShardData::read(env, dir, log, log.shard_id(shard))?.map_or((0, 0), |data| data.last);
        ends.shards.push(ShardCut { last, kept: state.index(), time_ms: state.time_ms() });
    }
    for (tid, shard) in shards.partial_transactions() {
        let keys = shards.states().flat_map(|state| state.keys_of_txn(tid)).take(KEYS_NAMED_MAX).collect();
        ends.partial.push(PartialTransaction { tid, shard, keys });
    }
    let names = shards.states().take(1).flat_map(|first| first.metadata().keys());
    ends.named = names.filter(|name| name.starts_with(INITIAL_VOTERS_PREFIX)).count() as u32;

    // At the cut, each slot must belong to exactly one shard.
    shards.resolve_locks(|_, _, _| {});
    Keyspace::check_slots(&shards.states().collect::<Vec<_>>()).map_err(|error| merge_error(&error))?;
    Ok(ends)
}

/// Locks the data directory until the process exits. Fails with `ResourceBusy` if a node is running on it.
pub fn lock(env: &Env, dir: &Path) -> io::Result<()> {
    // Check this first, so that a mistyped path gets no lock file.
    if env.disk.len(&Identity::path(dir))?.is_none() {
        let text = format!("{} is not the data directory of a node: it has no identity file", dir.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    env.disk.lock(dir)
}

/// Inspects the data directory of a stopped node without changing its contents. Blocks.
///
/// # Errors
/// If there is nothing to recover (the node never joined, or has no data), or a file cannot be read.
pub fn inspect(env: &Env, dir: &Path) -> io::Result<Inspection> {
    let stored = identity(env, dir)?;
    let (log, recovery) = Log::open_read_only(env.disk.clone(), &dir.join("log"), Options::default())
        .map_err(io::Error::other)?;
    if recovery.fresh {
        return Err(refused(dir, "it has an identity file but no log, so its data is lost"));
    }

    let data = ShardData::read(env, dir, &log, SHARD)?.ok_or_else(|| refused(dir, NO_DATA))?;
    let damage = damage_of(&recovery);
    let durable = recovery.durable.iter().find(|(shard, _)| *shard == SHARD).map(|(_, index)| *index);

    Ok(Inspection {
        node_id: stored.node_id,
        cluster: stored.cluster,
        incarnation: stored.incarnation,
        starts: stored.start,
        vote: data.vote.map(|vote| (vote.leader_id.term, vote.leader_id.voted_for)),
        last: data.last,
        durable,
        snapshot: data.snapshot,
        doubts: LogDoubts::of(&recovery),
        contradiction: stored.contradiction.as_ref().map(|it| it.cause.describe()),
        clean: recovery.clean,
        everysec: recovery.durability == Durability::EverySecond,
        torn_tail_bytes: recovery.torn_tail_bytes,
        damage,
        voters: data.membership.voter_sets().clone(),
        members: members_of(&data.membership),
    })
}

/// Makes this directory's node the only voter of a new cluster, with the data in the directory. Later writes
/// on other nodes are lost, and a damaged log is truncated at the damage. With `point`, everything from that
/// point on is discarded too. The caller must have locked the directory. It is safe to interrupt and repeat
/// this.
///
/// # Errors
/// As for [`inspect`] and [`Predecessor::find`], or if a log does not reach back to a snapshot, to its
/// beginning, or to `point`.
pub async fn accept_loss(env: &Env, dir: &Path, point: Option<RecoveryPoint>) -> io::Result<NewCluster> {
    accept_loss_replacing(env, dir, point, Predecessor::find(env, dir).await?.predecessor()).await
}

/// Makes this directory's node the only voter of a new cluster that replaces `predecessor`. Without one, the
/// result is a separate database. [`accept_loss`] describes what is lost, and the errors.
pub async fn accept_loss_replacing(
    env: &Env,
    dir: &Path,
    point: Option<RecoveryPoint>,
    predecessor: Option<Predecessor>,
) -> io::Result<NewCluster> {
    // Run all checks, and copy what will be dropped, before the identity or the log changes.
    let before = inspect(env, dir)?;
    let ends = consistent_cut(env, dir, point)?;
    // Each attempt keeps a copy. Earlier releases ignore the marker, and may have accepted writes since.
    let copy = keep_dropped(env, dir, &before, &ends, point).await?;
    let unfinished = match (Unfinished::to(env, dir, point)?, copy) {
        (None, Some(copy)) => Some(Unfinished::begin(env, dir, &copy, point)?),
        (earlier, _) => earlier,
    };

    // Leave the old cluster before the log changes, so that no old member ever sees a forced log.
    let identity = Identity::open(env, dir)?;
    let old = identity.timeline();
    let cluster = new_cluster_id(env, before.cluster);
    let predecessor = predecessor.unwrap_or_default();
    let term = next_fork_term(env, dir, old.rank().max(old.promised), before.node_id)?;
    // The successor's timeline has no peers, so a recovered cluster has no standby region (R154).
    identity.move_to_cluster(cluster, predecessor.successor(term), predecessor.keeps_running)?;

    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, recovery) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    let damage = damage_of(&recovery);
    if damage.is_some() {
        durable(|done| log.discard_damaged(done)).await?;
    }
    truncate_to_cut(env, dir, &log, &ends, point).await?;
    if let Some((point, unfinished)) = point.zip(unfinished.as_ref())
        && point.command > 1
        && lacks_entry(&log, point)
    {
        point_in_time::finish_roll_back(env, &unfinished.copy, &log, point).await?;
    }
    identity.update_timeline(|new| new.ancestry = old.ancestry_with(terms_of(&log)))?;

    let node_id = before.node_id;
    let me = (node_id, identity.incarnation());
    let last = force_all_shards(env, dir, &log, ends.named, me, term).await?;

    // The log may record a later start of this node than its identity file. If the snapshot is unreadable,
    // the next start reports that.
    identity.continue_after_start(recorded_start(env, dir, &log, node_id).unwrap_or(0))?;
    close_trusted(&log).await?;
    if unfinished.is_some() {
        Unfinished::finish(env, dir)?;
    }
    Ok(NewCluster { cluster, node_id, last, cut: damage })
}

/// A random cluster ID that is neither 0 nor `old`.
fn new_cluster_id(env: &Env, old: u64) -> u64 {
    loop {
        let cluster = env.random.next_u64() | 1;
        if cluster != old {
            return cluster;
        }
    }
}

/// Truncates each log after the last entry that the cut keeps, and the log of `point` at that point.
async fn truncate_to_cut(
    env: &Env,
    dir: &Path,
    log: &Log,
    ends: &ConsistentCut,
    point: Option<RecoveryPoint>,
) -> io::Result<()> {
    for (shard, end) in ends.shards.iter().enumerate() {
        if point.is_none_or(|point| point.shard != shard) {
            let first_dropped = RecoveryPoint { shard, entry: end.kept + 1, command: 1 };
            point_in_time::roll_back(env, dir, log, first_dropped).await?;
        }
    }

    // Truncate at the point itself last, so that a retry after an interruption finds the same cut.
    if let Some(point) = point {
        point_in_time::roll_back(env, dir, log, point).await?;
    }
    Ok(())
}

/// Makes a node the only voter of shard 0 and of the `named` other shards, and empties any further shard.
/// Returns the term and index of the new entry of shard 0.
async fn force_all_shards(
    env: &Env,
    dir: &Path,
    log: &Log,
    named: u32,
    me: (NodeId, u64),
    term: u64,
) -> io::Result<(u64, u64)> {
    let (id, incarnation) = me;
    for number in named + 1..shard_count(log) {
        clear_shard(env, dir, log, log.shard_id(number), id).await?;
    }

    for number in 1..=named {
        let shard = log.shard_id(number);
        // A shard that was about to be created would wait for its old founders.
        init_log(log, shard, only_voter(id, &Membership::default(), incarnation)?).await?;
        force_only_voter(env, dir, log, shard, me, term).await?;
    }

    force_only_voter(env, dir, log, SHARD, me, term).await
}

/// The last start of a node that its own snapshot and log record, or 0.
fn recorded_start(env: &Env, dir: &Path, log: &Log, id: NodeId) -> io::Result<u64> {
    let snapshots = snapshots_of(env, dir, log, SHARD)?;
    let (meta, file) = snapshots.newest()?.unzip();
    let covered = meta.and_then(|meta| meta.last_log_id).map_or(0, |last| last.index);

    let runs = start_records::on_disk(&snapshots, file.as_ref(), log, covered)?;
    Ok(runs.get(&id).map_or(0, |(start, _)| *start))
}

/// The term of a timeline that starts from this directory now. It exceeds `used`, and every term that a shard
/// has seen.
fn next_fork_term(env: &Env, dir: &Path, mut used: u64, id: NodeId) -> io::Result<u64> {
    let log = point_in_time::open_log_read_only(env, dir)?;
    for shard in (0..shard_count(&log)).map(|number| log.shard_id(number)) {
        used = used.max(ShardData::read(env, dir, &log, shard)?.map_or(0, |data| data.term()));
    }
    Ok(fork_term(used, wall_ms(), id, logged_level(&log, SHARD)?))
}

/// Copies the files if the recovery drops entries, and saves the writes behind the damage of a single log
/// (R196). Returns the directory of the copy.
async fn keep_dropped(
    env: &Env,
    dir: &Path,
    found: &Inspection,
    ends: &ConsistentCut,
    point: Option<RecoveryPoint>,
) -> io::Result<Option<PathBuf>> {
    let truncates_shard = ends.shards.iter().any(ShardCut::drops_entries);
    let clears_shard = ends.shards.len() > ends.named as usize + 1;
    let drops_entries = point.is_some() || found.damage.is_some() || truncates_shard || clears_shard;
    if !drops_entries {
        return Ok(None);
    }

    let (_, last_index) = found.last;
    let (log, recovery) = Log::open_read_only(env.disk.clone(), &dir.join("log"), Options::default())
        .map_err(io::Error::other)?;
    let origin = format!(
        "node {} was recovered after {} starts of its log, at entry {last_index}",
        found.node_id, recovery.starts
    );
    let copy = DroppedData::of(env, dir, origin, 1)?;
    if !copy.copy_files().await? {
        let advice = match Unfinished::to(env, dir, point)? {
            Some(earlier) => format!(
                "Free space, and repeat the command. An interrupted attempt may have changed the data: keep \
                 {}, which has the original",
                earlier.copy.display()
            ),
            None => "Free space, or run `quorate restore` from it into a directory on another disk; nothing \
                 was changed"
                .to_owned(),
        };
        let text = format!(
            "{} needs twice the size of its log and snapshots free, for a copy of what the recovery drops. \
             {advice}",
            dir.display()
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }

    // The lost-writes file covers one log. Writes after `point` are dropped on purpose.
    let is_single_log = ends.shards.is_empty();
    if point.is_none() && is_single_log {
        History::read(env, dir, &log, &recovery, false)?.save_after(last_index, &copy)?;
    }
    Ok(Some(copy.path()))
}

/// Makes a node the only voter of a shard, after the last entry that its directory has.
async fn force_only_voter(
    env: &Env,
    dir: &Path,
    log: &Log,
    shard: ShardId,
    me: (NodeId, u64),
    term: u64,
) -> io::Result<(u64, u64)> {
    let data = ShardData::read(env, dir, log, shard)?.ok_or_else(|| refused(dir, NO_DATA))?;
    let (last_term, last_index) = data.last;

    if log.state(shard).last.is_none_or(|(index, _)| index < last_index) {
        // A snapshot beyond the end of the log replaces the whole log.
        durable(|done| log.reset(shard, (last_index, last_term), done)).await?;
    }
    append_only_voter(log, shard, me, &data.membership, (term, last_index)).await
}

/// Empties a shard that was created after the recovery point. It can be created again with other founders.
async fn clear_shard(env: &Env, dir: &Path, log: &Log, shard: ShardId, id: NodeId) -> io::Result<()> {
    let Some(data) = ShardData::read(env, dir, log, shard)? else { return Ok(()) };
    snapshots_of(env, dir, log, shard)?.remove_from(0)?;

    // Its last vote may say that this node is the leader.
    durable(|done| log.save_vote(shard, v5::encode(&Vote::new(data.term() + 1, id)), done)).await?;
    durable(|done| log.truncate(shard, 0, done)).await
}

/// Appends a membership in which the given node is the only voter. `index` is the last index, and `term` that
/// of the new timeline. Returns the term and index of the new entry.
pub(crate) async fn append_only_voter(
    log: &Log,
    shard: ShardId,
    (id, incarnation): (NodeId, u64),
    old: &Membership,
    (term, index): (u64, u64),
) -> io::Result<(u64, u64)> {
    let index = index + 1;
    let entry = Entry::new(log_id(term, index), EntryPayload::Membership(only_voter(id, old, incarnation)?));

    durable(|done| log.save_vote(shard, v5::encode(&Vote::new(term, id)), done)).await?;
    durable(|done| log.append(shard, vec![encode_entry(&entry)], done)).await?;
    Ok((term, index))
}

/// Closes the log of a single voter and marks it as trusted, because no other node can have a better log.
pub(crate) async fn close_trusted(log: &Log) -> io::Result<()> {
    durable(|done| log.clear_suspicion(done)).await?;
    durable(|done| log.close_clean(done)).await
}

/// The membership in which `id` is the only voter and the only member.
pub(crate) fn only_voter(id: NodeId, old: &Membership, incarnation: u64) -> io::Result<Membership> {
    let known = old.member(id).map(|known| Member::clone(known)).unwrap_or_default();
    let member = Member { incarnation, role: Role::Data, ..known };
    Membership::new(vec![BTreeSet::from([id])], shared_members([(id, member)].into()))
        .map_err(io::Error::other)
}

/// Reads the identity file, and checks that the directory can be recovered.
fn identity(env: &Env, dir: &Path) -> io::Result<IdentityFile> {
    let stored = Identity::stored_in(env, dir)?;
    match stored {
        Some(stored) if stored.witness => {
            Err(refused(dir, "a witness has no data: use the data directory of another node"))
        }
        Some(stored) if stored.node_id != 0 && stored.initialized => Ok(stored),
        _ => Err(refused(dir, "it never joined a cluster: start it with `quorate server`")),
    }
}

fn refused(dir: &Path, why: &str) -> io::Error {
    let text = format!("there is nothing to recover in {}: {why}", dir.display());
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// The corruption in a log. An invalid tail that a crash explains is none.
fn damage_of(recovery: &Recovery) -> Option<LogDamage> {
    let damage = recovery.damage.as_ref().filter(|damage| damage.below_durable)?;
    Some(LogDamage { file: damage.file.clone(), offset: damage.offset, reason: damage.reason.clone() })
}

/// The combined state of a shard's log and snapshot.
struct ShardData {
    vote: Option<Vote>,
    /// Term and index of the last entry.
    last: (u64, u64),
    /// The last index that the newest snapshot covers.
    snapshot: Option<u64>,
    membership: Membership,
}

impl ShardData {
    /// Returns `None` if the shard has neither entries nor a snapshot.
    fn read(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Option<Self>> {
        let vote = log.vote(shard).map(|bytes| decode_vote(&bytes)).transpose()?;
        let snapshot = newest_snapshot(env, dir, log, shard)?;
        let covered = snapshot.as_ref().and_then(|meta| meta.last_log_id).map(|id| (term_of(&id), id.index));

        let state = log.state(shard);
        let has_gap = state.purged.is_some_and(|(purged, _)| covered.is_none_or(|(_, index)| index < purged));
        if has_gap {
            return Err(refused(
                dir,
                "there is a gap between its newest snapshot and the start of its log, so the earlier state \
                 is lost. Use the data directory of another node",
            ));
        }

        // A received snapshot may lie beyond the end of the log.
        let in_log = state.last.map(|(index, term)| (term, index));
        let last = in_log.into_iter().chain(covered).max_by_key(|(_, index)| *index);
        let Some(last) = last else { return Ok(None) };
        let (_, last_index) = last;

        // A membership in the log after the snapshot replaces that of the snapshot.
        let base = snapshot.map(|meta| meta.last_membership.membership().clone()).unwrap_or_default();
        let after_snapshot = covered.map_or(0, |(_, index)| index + 1);
        let log_start = state.purged.map_or(0, |(index, _)| index + 1);
        let membership =
            last_membership(log, shard, after_snapshot.max(log_start), last_index)?.unwrap_or(base);

        Ok(Some(Self { vote, last, snapshot: covered.map(|(_, index)| index), membership }))
    }

    /// The greatest term that the data directory has seen.
    fn term(&self) -> u64 {
        let (last_term, _) = self.last;
        self.vote.map_or(0, |vote| vote.leader_id.term).max(last_term)
    }
}

/// The metadata of a shard's newest snapshot. Opening the store creates its directory, so this first checks
/// that a snapshot exists.
fn newest_snapshot(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Option<SnapshotMeta>> {
    let snapshots = snapshot_dir(dir, shard);
    if !env.disk.list(&snapshots)?.iter().any(|name| name.ends_with(".snap")) {
        return Ok(None);
    }
    Ok(SnapshotStore::open(env, snapshots, log.clone())?.newest()?.map(|(meta, _)| meta))
}

/// The last membership among the entries `from..=to`.
fn last_membership(log: &Log, shard: ShardId, mut from: u64, to: u64) -> io::Result<Option<Membership>> {
    let mut found = None;
    while from <= to {
        let entries = log.read(shard, from..to + 1, READ_BYTES)?;
        let Some(end) = entries.last().map(|entry| entry.index + 1) else { break };
        from = end;

        for record in entries.into_iter().filter(|entry| entry.kind == EntryKind::Membership as u8) {
            if let EntryPayload::Membership(membership) = decode_entry(record)?.payload {
                found = Some(membership);
            }
        }
    }
    Ok(found)
}

//! What an operator does with the data folder of a stopped node when a majority of the voters is gone for good (R8):
//! [`survey`] looks and changes nothing, [`accept_loss`] makes the folder the only voter of a new cluster.
//!
//! # Why the new cluster cannot mix with the old one
//!
//! The forged membership is one that Raft would never allow: the old members may have elected a leader, and may have
//! committed entries that this folder lacks. So the folder first gets another cluster number, durably, and only then
//! its log is changed. From the first moment on every connection between it and an old member is refused by both
//! sides, so neither can elect, feed or truncate the other. Whatever step a crash interrupts, the folder is either as
//! it was, or belongs to a cluster of its own in which it cannot lead yet; doing it again finishes it.
//!
//! The new membership is the last entry of the log, in a term above all that the folder has seen; the vote for that
//! term is the node's own. When the node starts, it is the only voter, leads, and thereby commits all that its log
//! holds: also entries that the old cluster had not acknowledged.
//!
//! # Several shards
//!
//! Their logs end at different moments. Each is cut before its first entry that needs what another one lacks ([`Ends`]), and gets such a
//! membership. The node then finishes or drops the transactions that hold something, as after any start.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use openraft::{EntryPayload, entry::RaftEntry};
use quorate_env::{Completion, Env};
use quorate_keyspace::{FOUNDERS_PREFIX, Keyspace, Tid};
use quorate_log::{Durability, Log, Options, Recovery, ShardId};
use tokio::sync::oneshot;

use crate::birth::begin_log;
use crate::identity::{Identity, Stored};
use crate::snapshot::SnapshotStore;
use crate::storage::{Kind, decode_entry, decode_vote, encode_entry};
use crate::types::{Entry, Member, Membership, NodeId, Role, Vote, log_id, term_of};
use crate::undo::shards::misfit;
use crate::undo::{self, Moment, Point};
use crate::unsure::Doubts;
use crate::wire5;

/// The shard that says who the members are.
const SHARD: ShardId = ShardId(0);
/// How much of the log is read at once.
const READ_BYTES: usize = 1 << 20;
const NO_DATA: &str = "it holds no data: neither entries nor a snapshot";
/// So many keys of a transaction are named.
const KEYS_NAMED_MAX: usize = 16;
/// The segment that is begun holds one entry; the next start begins another.
pub(crate) const SEGMENT_BYTES: u64 = 1 << 20;

/// Where a log is damaged below what was once on disk for certain (R6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDamage {
    /// The file.
    pub file: PathBuf,
    /// Bytes from its start.
    pub offset: u64,
    /// What is wrong there.
    pub reason: String,
}

/// What the data folder of a stopped node holds.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The node's number.
    pub node_id: NodeId,
    /// The number of its cluster.
    pub cluster: u64,
    /// The folder's own number (R5).
    pub incarnation: u64,
    /// How often it was started.
    pub starts: u64,
    /// The term of its last vote, and for whom it was.
    pub vote: Option<(u64, NodeId)>,
    /// Term and index of the last entry, in the log or covered by the snapshot.
    pub last: (u64, u64),
    /// The last entry of the log that is on disk for certain, judged by what was written behind it. What is above is
    /// there as well, but only a clean stop could have proved it durable.
    pub durable: Option<u64>,
    /// The last entry that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// Why the log may lack what the node acknowledged.
    pub doubts: Doubts,
    /// Whether the node was stopped cleanly.
    pub clean: bool,
    /// Whether `appendfsync` was `everysec` in its last run.
    pub everysec: bool,
    /// Bytes of an unfinished write behind the last entry.
    pub torn_tail_bytes: u64,
    /// Damage that no crash explains; the log is readable up to there.
    pub damage: Option<LogDamage>,
    /// Who votes by the last membership; two sets if a change was under way.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members by it.
    pub members: BTreeMap<NodeId, Member>,
}

impl Survey {
    /// Whether everything that this node ever acknowledged is in its log.
    #[must_use]
    pub fn is_sure(&self) -> bool {
        self.doubts.is_sure() && self.damage.is_none()
    }
}

/// What [`accept_loss`] has made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// Its number.
    pub cluster: u64,
    /// The only voter.
    pub node_id: NodeId,
    /// Term and index of the entry that says so.
    pub last: (u64, u64),
    /// Where the log was cut because it was damaged there.
    pub cut: Option<LogDamage>,
}

/// Where the logs of several shards fit together. Empty if there is one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ends {
    /// Of each shard.
    pub shards: Vec<End>,
    /// How many others the first one names then, born or not.
    named: u32,
    /// Transactions that may be left half done, because a snapshot cannot be cut.
    pub halved: Vec<Halved>,
}

/// Where the log of a shard ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// Term and index of its last entry.
    pub last: (u64, u64),
    /// The last entry that stays.
    pub kept: u64,
    /// The time of that, in milliseconds since 1970.
    pub time_ms: u64,
}

/// A transaction that other shards may have carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Halved {
    /// Which.
    pub tid: Tid,
    /// The shard that never will.
    pub shard: usize,
    /// Some of its keys, as far as they are known.
    pub keys: Vec<Vec<u8>>,
}

/// How many shards a log knows of.
pub(crate) fn shard_count(log: &Log) -> u32 {
    log.shards().iter().map(|shard| shard.0 + 1).max().unwrap_or(1)
}

fn snapshot_folder(dir: &Path, shard: ShardId) -> PathBuf {
    match shard {
        SHARD => dir.join("snapshots"),
        ShardId(number) => dir.join("shards").join(number.to_string()).join("snapshots"),
    }
}

/// The snapshots of a shard in the folder of a stopped node.
pub(crate) fn snapshots_of(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<SnapshotStore> {
    SnapshotStore::open(env, snapshot_folder(dir, shard), log.clone())
}

/// What [`accept_loss`] keeps of each shard. With several it reads all data into memory. Blocks, and changes nothing.
///
/// Errors: a log that does not go back to a snapshot, or to `point`; slots that none of the shards has, or two.
pub fn ends(env: &Env, dir: &Path, point: Option<Point>) -> io::Result<Ends> {
    let (log, mut ends) = (undo::look(env, dir)?, Ends::default());
    if shard_count(&log) == 1 {
        return point.map_or(Ok(()), |point| undo::check(env, dir, &log, point)).map(|()| ends);
    }
    let mut shards = undo::in_folder(env, dir, &log, point.map_or(Moment::Newest, Moment::Before))?;
    for (shard, state) in (0..).zip(shards.states()) {
        let last = Data::read(env, dir, &log, ShardId(shard))?.map_or((0, 0), |data| data.last);
        ends.shards.push(End { last, kept: state.index(), time_ms: state.time_ms() });
    }
    for (tid, shard) in shards.doubts() {
        let keys = shards.states().flat_map(|state| state.keys_of(tid)).take(KEYS_NAMED_MAX).collect();
        ends.halved.push(Halved { tid, shard, keys });
    }
    let names = shards.states().take(1).flat_map(|first| first.directory().keys());
    ends.named = names.filter(|name| name.starts_with(FOUNDERS_PREFIX)).count() as u32;
    shards.conclude(|_, _, _| {});
    Keyspace::check_slots(&shards.states().collect::<Vec<_>>()).map_err(|error| misfit(&error))?;
    Ok(ends)
}

/// Takes the lock of the folder, until the process ends. `ResourceBusy`: a node runs on it.
pub fn lock(env: &Env, dir: &Path) -> io::Result<()> {
    if env.disk.len(&Identity::path(dir))?.is_none() {
        let text = format!("{} is not the data folder of a node: it has no identity", dir.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    env.disk.lock(dir)
}

/// Looks at the folder of a stopped node and changes nothing of what it holds. Blocks.
///
/// Errors: nothing to recover from (the folder never joined, or holds no data), or files that cannot be read.
pub fn survey(env: &Env, dir: &Path) -> io::Result<Survey> {
    let stored = identity(env, dir)?;
    let (log, recovery) =
        Log::look(env.disk.clone(), &dir.join("log"), Options::default()).map_err(io::Error::other)?;
    if recovery.fresh {
        return Err(refused(dir, "it has an identity and no log: its data are lost"));
    }
    let data = Data::read(env, dir, &log, SHARD)?.ok_or_else(|| refused(dir, NO_DATA))?;
    let damage = damage_of(&recovery);
    let durable = recovery.durable.iter().find(|(shard, _)| *shard == SHARD).map(|(_, index)| *index);
    Ok(Survey {
        node_id: stored.node_id,
        cluster: stored.cluster,
        incarnation: stored.incarnation,
        starts: stored.start,
        vote: data.vote.map(|vote| (vote.leader_id.term, vote.leader_id.voted_for)),
        last: data.last,
        durable,
        snapshot: data.snapshot,
        doubts: Doubts::of(&recovery),
        clean: recovery.clean,
        everysec: recovery.durability == Durability::EverySecond,
        torn_tail_bytes: recovery.torn_tail_bytes,
        damage,
        voters: data.membership.get_joint_config().clone(),
        members: data.membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
    })
}

/// Makes the node of this folder the only voter of a new cluster, with the data that the folder holds. Whatever other
/// nodes have beyond that is given up, and a damaged log is cut where the damage begins. The caller has locked the
/// folder. Safe to interrupt and to repeat. `point`: what the folder holds from there on is given up as well.
///
/// Errors: as [`survey`]; a log that does not go back to a snapshot or to the beginning, or to `point`.
pub async fn accept_loss(env: &Env, dir: &Path, point: Option<Point>) -> io::Result<NewCluster> {
    // Whatever can be refused is refused before anything is changed.
    let before = survey(env, dir)?;
    let ends = ends(env, dir, point)?;
    let identity = Identity::open(env, dir)?;
    // Never 0, which is no cluster's, nor the old one.
    let cluster = std::iter::repeat_with(|| env.random.next_u64() | 1).find(|c| *c != before.cluster);
    let cluster = cluster.expect("the source of random numbers never ends");
    identity.adopt(before.node_id, cluster, identity.is_founder())?;

    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, recovery) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    let cut = damage_of(&recovery);
    if cut.is_some() {
        completed(|done| log.discard_damaged(done)).await?;
    }
    let behind = |(shard, end): (usize, &End)| Point { shard, entry: end.kept + 1, command: 1 };
    let others = ends.shards.iter().enumerate().map(behind);
    // The point itself goes last: who is interrupted finds the same moment again.
    for point in others.filter(|end| point.is_none_or(|point| point.shard != end.shard)).chain(point) {
        undo::go_back(env, dir, &log, point).await?;
    }
    let me = (before.node_id, identity.incarnation());
    for shard in (ends.named + 1..shard_count(&log)).map(ShardId) {
        forget(env, dir, &log, shard, me.0).await?;
    }
    for shard in (1..=ends.named).map(ShardId) {
        // One that was about to begin would wait for its old founders.
        begin_log(&log, shard, only_voter(me.0, &Membership::default(), me.1)?).await?;
        take_over(env, dir, &log, shard, me).await?;
    }
    let last = take_over(env, dir, &log, SHARD, me).await?;
    close_trusted(&log).await?;
    Ok(NewCluster { cluster, node_id: me.0, last, cut })
}

/// Makes a node the only voter of a shard, behind all that its folder has of that.
async fn take_over(
    env: &Env,
    dir: &Path,
    log: &Log,
    shard: ShardId,
    me: (NodeId, u64),
) -> io::Result<(u64, u64)> {
    let data = Data::read(env, dir, log, shard)?.ok_or_else(|| refused(dir, NO_DATA))?;
    if log.state(shard).last.is_none_or(|(index, _)| index < data.last.1) {
        // A snapshot that reaches beyond the log replaces all of it.
        completed(|done| log.reset(shard, (data.last.1, data.last.0), done)).await?;
    }
    go_on_alone(log, shard, me, &data.membership, (data.term(), data.last.1)).await
}

/// Empties the log of a shard that came after the moment at which the folder goes on. It may begin again, with other founders.
async fn forget(env: &Env, dir: &Path, log: &Log, shard: ShardId, id: NodeId) -> io::Result<()> {
    let Some(data) = Data::read(env, dir, log, shard)? else { return Ok(()) };
    snapshots_of(env, dir, log, shard)?.remove_from(0)?;
    // Its last vote may say that it leads.
    completed(|done| log.save_vote(shard, wire5::encode(&Vote::new(data.term() + 1, id)), done)).await?;
    completed(|done| log.truncate(shard, 0, done)).await
}

/// Makes a node, with the incarnation of its folder, the only voter behind an entry with this term and index, or a greater term that
/// the folder has seen. Returns term and index of the entry that says so.
pub(crate) async fn go_on_alone(
    log: &Log,
    shard: ShardId,
    (id, incarnation): (NodeId, u64),
    old: &Membership,
    (term, index): (u64, u64),
) -> io::Result<(u64, u64)> {
    let (term, index) = (term + 1, index + 1);
    let entry = Entry::new(log_id(term, index), EntryPayload::Membership(only_voter(id, old, incarnation)?));
    completed(|done| log.save_vote(shard, wire5::encode(&Vote::new(term, id)), done)).await?;
    completed(|done| log.append(shard, vec![encode_entry(&entry)], done)).await?;
    Ok((term, index))
}

/// Closes the log of an only voter: there is nobody else whose log could be better.
pub(crate) async fn close_trusted(log: &Log) -> io::Result<()> {
    completed(|done| log.trust(done)).await?;
    completed(|done| log.close_clean(done)).await
}

/// The membership in which `id` is the only voter and the only member.
pub(crate) fn only_voter(id: NodeId, old: &Membership, incarnation: u64) -> io::Result<Membership> {
    let known = old.get_node(&id).cloned().unwrap_or_default();
    let member = Member { incarnation, role: Role::Data, ..known };
    Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)])).map_err(io::Error::other)
}

/// Who the folder belongs to.
fn identity(env: &Env, dir: &Path) -> io::Result<Stored> {
    let stored = Identity::stored_in(env, dir)?;
    match stored {
        Some(stored) if stored.witness => {
            Err(refused(dir, "a witness has no data: take the folder of another node"))
        }
        Some(stored) if stored.node_id != 0 && stored.initialized => Ok(stored),
        _ => Err(refused(dir, "it never joined a cluster: start it with `quorate server`")),
    }
}

fn refused(dir: &Path, why: &str) -> io::Error {
    let text = format!("there is nothing to recover in {}: {why}", dir.display());
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

fn damage_of(recovery: &Recovery) -> Option<LogDamage> {
    let damage = recovery.damage.as_ref().filter(|damage| damage.below_durable)?;
    Some(LogDamage { file: damage.file.clone(), offset: damage.offset, reason: damage.reason.clone() })
}

/// What log and snapshot together hold.
struct Data {
    vote: Option<Vote>,
    /// Term and index.
    last: (u64, u64),
    snapshot: Option<u64>,
    membership: Membership,
}

impl Data {
    /// `None`: nothing.
    fn read(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Option<Self>> {
        let vote = log.vote(shard).map(|bytes| decode_vote(&bytes)).transpose()?;
        let snapshots = snapshot_folder(dir, shard);
        let has_snapshot = env.disk.list(&snapshots)?.iter().any(|name| name.ends_with(".snap"));
        let snapshot = if has_snapshot {
            SnapshotStore::open(env, snapshots, log.clone())?.newest()?.map(|s| s.0)
        } else {
            None
        };
        let covered = snapshot.as_ref().and_then(|meta| meta.last_log_id).map(|id| (term_of(&id), id.index));
        let state = log.state(shard);
        if state.purged.is_some_and(|(purged, _)| covered.is_none_or(|(_, index)| index < purged)) {
            return Err(refused(
                dir,
                "its log begins behind what a snapshot covers: the state before is lost. Use another node's folder",
            ));
        }
        let in_log = state.last.map(|(index, term)| (term, index));
        let last = in_log.into_iter().chain(covered).max_by_key(|(_, index)| *index);
        let Some(last) = last else { return Ok(None) };
        let base = snapshot.map(|meta| meta.last_membership.membership().clone()).unwrap_or_default();
        let from =
            covered.map_or(0, |(_, index)| index + 1).max(state.purged.map_or(0, |(index, _)| index + 1));
        let membership = last_membership(log, shard, from, last.1)?.unwrap_or(base);
        Ok(Some(Self { vote, last, snapshot: covered.map(|(_, index)| index), membership }))
    }

    /// The greatest term that the folder has seen.
    fn term(&self) -> u64 {
        self.vote.map_or(0, |vote| vote.leader_id.term).max(self.last.0)
    }
}

/// The last membership among the entries `from..=to`.
fn last_membership(log: &Log, shard: ShardId, mut from: u64, to: u64) -> io::Result<Option<Membership>> {
    let mut found = None;
    while from <= to {
        let entries = log.read(shard, from..to + 1, READ_BYTES)?;
        let Some(end) = entries.last().map(|entry| entry.index + 1) else { break };
        from = end;
        for record in entries.into_iter().filter(|entry| entry.kind == Kind::Membership as u8) {
            if let EntryPayload::Membership(membership) = decode_entry(record)?.payload {
                found = Some(membership);
            }
        }
    }
    Ok(found)
}

/// Runs a log operation and waits for its end.
pub(crate) async fn completed(operation: impl FnOnce(Completion)) -> io::Result<()> {
    let (tx, rx) = oneshot::channel();
    operation(Box::new(move |result| {
        let _ = tx.send(result);
    }));
    rx.await.map_err(|_| io::Error::other("the log was closed"))?
}

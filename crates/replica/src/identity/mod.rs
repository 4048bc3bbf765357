//! Node identity. A member is a specific data directory, not just a node ID, so emptied, copied and outdated
//! directories are detected (R5).
//!
//! The *incarnation* is a random ID that a data directory gets when it is created. A *run* is one process
//! lifetime on a directory, identified by a start counter and a random nonce.
//!
//! This file has the identity file and the state that the modules share.
//!
//! - `acknowledgements`: rejects a run that lacks entries which an earlier run has acknowledged.
//! - `contradiction`: what a node stores when its history contradicts that of other members.
//! - `known_losses`: lost writes that no member has.
//! - `members`: the members and their runs, and the check of their credentials.
//! - `position`: the identity of a position in a log.
//! - `credentials`: what a node presents in a handshake.
//! - `refusals`: what a node does when a member rejects it.
//! - `scrub`: rewrites a damaged identity file while the node runs.
//! - `secrets`: the checksums of the cluster secret.
//! - `start_records`: the replicated record of each member's latest run.
//! - `timeline`: which fork of the history the node follows.

mod acknowledgements;
pub(crate) mod contradiction;
pub(crate) mod credentials;
mod known_losses;
mod members;
pub(crate) mod position;
mod refusals;
mod scrub;
mod secrets;
pub(crate) mod start_records;
pub(crate) mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_bus::secret::Secret;
use quorate_env::{Env, Instant};
use quorate_inject::inject;
use quorate_keyspace::level;
use quorate_log::{ShardId, correct_one_byte};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::codec::unsupported_version::other_version;
use crate::integrity::Integrity;
use crate::types::{Member, NodeId};
use acknowledgements::LogPositions;
use contradiction::{Cause, Contradiction, RunHistory};
use credentials::HelloExtension;
use timeline::Timeline;

pub(crate) use refusals::copy_message;

/// The name of the identity file in the data directory.
const FILE: &str = "identity";
/// Frozen, because release 9da9938 treats any other format as damage. Add new fields with a default instead.
const FORMAT: u32 = 1;
/// The format while the file has a contradiction. Earlier releases would ignore that field and vote, but they
/// refuse this format.
const FORMAT_STOPPED: u32 = 1001;
/// The identity file has only a few lines, so a larger file is invalid.
const FILE_BYTES_MAX: usize = 64 << 10;

/// The contents of the identity file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdentityFile {
    format: u32,
    pub(crate) node_id: NodeId,
    pub(crate) cluster: u64,
    pub(crate) incarnation: u64,
    pub(crate) start: u64,
    /// Whether this data directory bootstrapped its cluster. No other directory may ever initialize one
    /// (R19).
    founder: bool,
    /// Whether Raft was ever started on this directory. From then on the log must exist.
    pub(crate) initialized: bool,
    /// Checksum of the cluster secret in the data directory.
    #[serde(default)]
    secret: Option<u32>,
    /// Checksum of the secret that replaces it, during a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next_secret: Option<u32>,
    /// Checksum of the secret that the last rotation has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_secret: Option<u32>,
    /// The location at the last start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    place: Option<Location>,
    /// Whether the directory belongs to a witness, which has no data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) witness: bool,
    #[serde(default, skip_serializing_if = "Timeline::is_first")]
    pub(crate) timeline: Timeline,
    /// Whether `backup-to` still names the location of the cluster that this one was copied from.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_foreign_backups: bool,
    #[serde(default)]
    runs: RunHistory,
    /// Whether the log may lack acknowledged entries, so that the node is a recovering voter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_distrusted: bool,
    /// Why this node cannot continue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) contradiction: Option<Contradiction>,
    /// The other members that cannot continue.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    stopped_members: BTreeMap<NodeId, Cause>,
}

/// Where a data directory was stored, and the bus address of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Location {
    /// Identifies the files on their file system; see `quorate_env::Disk`.
    file: String,
    bus: String,
}

/// This node's identity, and what it knows about the identities of the other members.
///
/// Each shard has its own instance. The instances share everything except the state about that shard's logs
/// (R49).
pub struct Identity {
    env: Env,
    path: PathBuf,
    /// The random value that identifies this run.
    nonce: u64,
    /// Whether the directory had no identity file before this run.
    new: bool,
    shard: ShardId,
    /// The highest cluster version that this binary supports.
    max_level: Arc<AtomicU16>,
    stored: Arc<Mutex<IdentityFile>>,
    /// The cluster ID that handshakes compare. Connections read it without the lock of `stored`.
    bus_cluster: Arc<AtomicU64>,
    /// The lowest term in which this node may propose writes.
    proposal_floor: Arc<AtomicU64>,
    known: Arc<Mutex<KnownMembers>>,
    /// Log positions in this shard.
    logs: Mutex<LogPositions>,
    /// Notified when the latest run of a member changes.
    runs: Arc<Notify>,
    /// Notified when another member reports that this data directory is outdated or a copy.
    distrusted: Arc<Notify>,
    /// The notifier of every shard. All shards share one log, so the first report affects them all.
    all_distrusted: Arc<Mutex<Vec<Arc<Notify>>>>,
    /// When this run was first and last told that it is no longer a member.
    expelled: Arc<Mutex<Option<refusals::Expulsion>>>,
    /// Set when another member reports that this directory is a copy of a running node.
    copied: Arc<watch::Sender<Option<String>>>,
    recovering: Arc<Mutex<Recovering>>,
    integrity: Arc<Integrity>,
}

/// Which nodes know that their logs may be short. A leader accepts such a node even if it lacks entries that
/// it has acknowledged (R143).
#[derive(Default)]
struct Recovering {
    /// Crash recovery has made this node a recovering voter.
    has_doubts: bool,
    /// Crash recovery has cut a damaged tail off the log, which it took for an interrupted write.
    has_cut_tail: bool,
    /// When a member has last reported that this data directory cannot be trusted.
    distrusted_at: Option<Instant>,
    /// The runs of other members that have declared themselves recovering.
    others: BTreeMap<NodeId, RunId>,
}

/// One process lifetime on a data directory: the start count and the nonce of that start.
pub(crate) type RunId = (u64, u64);

/// What this node knows about the members and their runs.
#[derive(Default)]
struct KnownMembers {
    members: BTreeMap<NodeId, Member>,
    /// Nodes that this node has seen removed from the membership.
    former: BTreeSet<NodeId>,
    /// The nodes in the memberships that this run has applied.
    listed: BTreeSet<NodeId>,
    /// The latest run of each member in the replicated record.
    starts: BTreeMap<NodeId, RunId>,
    /// Runs read from disk at startup, kept until the state machine catches up. They are only used to reject
    /// older runs.
    stored: BTreeMap<NodeId, RunId>,
    /// Runs that this node has seen and that are not in the replicated record yet.
    seen: BTreeMap<NodeId, RunId>,
    /// Runs that were admitted although it was unknown whether the member's previous run is still alive.
    undecided: BTreeMap<NodeId, RunId>,
    /// When each node has last shown another history without either node stopping. The two logs store that
    /// conflict.
    open_conflicts: BTreeMap<NodeId, Instant>,
    losses: known_losses::KnownLosses,
    /// The highest cluster version that each peer reported in its handshake.
    newest: BTreeMap<NodeId, u16>,
}

impl Identity {
    /// Reads or creates the identity of a data directory, and increments its start count. Blocks; call it
    /// only at startup.
    pub fn open(env: &Env, dir: &Path) -> io::Result<Arc<Self>> {
        let found = Self::stored_in(env, dir)?;
        let new = found.is_none();
        let mut stored = found.unwrap_or_else(|| IdentityFile {
            format: FORMAT,
            incarnation: env.random.next_u64() | 1,
            ..IdentityFile::default()
        });
        stored.start += 1;
        inject!(RestartForgetsRefusal => stored.forget_refusal());

        let identity = Self::of_file(env, dir, stored, new);
        let run = identity.run();
        identity.stored().runs.push(run);

        // Saving replaces a corrected byte, so look for the damage first.
        let is_damaged = !new && !has_valid_checksum(&env.disk.read(&identity.path, 0, FILE_BYTES_MAX)?);
        identity.save()?;
        if is_damaged {
            identity.integrity.repaired(identity.path.display(), "its checksum has corrected one byte");
        }

        identity.repair_secret()?;
        identity.load_losses()?;
        Ok(Arc::new(identity))
    }

    /// The identity with this file. Writes nothing.
    pub(crate) fn of_file(env: &Env, dir: &Path, stored: IdentityFile, new: bool) -> Self {
        let nonce = env.random.next_u64();
        let distrusted = Arc::<Notify>::default();
        Self {
            env: env.clone(),
            path: Self::path(dir),
            nonce,
            new,
            shard: ShardId(0),
            max_level: Arc::new(level::NEWEST.into()),
            proposal_floor: Arc::new(stored.timeline.proposal_floor().into()),
            bus_cluster: Arc::new(stored.bus_cluster().into()),
            stored: Arc::new(Mutex::new(stored)),
            known: Arc::default(),
            logs: Mutex::default(),
            runs: Arc::default(),
            all_distrusted: Arc::new(Mutex::new(vec![distrusted.clone()])),
            distrusted,
            expelled: Arc::default(),
            copied: Arc::default(),
            recovering: Arc::default(),
            integrity: Arc::default(),
        }
    }

    /// The same node's identity for another shard.
    pub(crate) fn of_shard(&self, shard: ShardId) -> Arc<Self> {
        let distrusted = Arc::<Notify>::default();
        self.all_distrusted.lock().expect("not poisoned").push(distrusted.clone());
        Arc::new(Self {
            env: self.env.clone(),
            path: self.path.clone(),
            nonce: self.nonce,
            new: self.new,
            shard,
            max_level: self.max_level.clone(),
            stored: self.stored.clone(),
            proposal_floor: self.proposal_floor.clone(),
            bus_cluster: self.bus_cluster.clone(),
            known: self.known.clone(),
            logs: Mutex::default(),
            runs: self.runs.clone(),
            distrusted,
            all_distrusted: self.all_distrusted.clone(),
            expelled: self.expelled.clone(),
            copied: self.copied.clone(),
            recovering: self.recovering.clone(),
            integrity: self.integrity.clone(),
        })
    }

    /// What was found and repaired in the data directory.
    pub fn integrity(&self) -> &Arc<Integrity> {
        &self.integrity
    }

    /// Records the result of crash recovery: whether this node starts as a recovering voter, and whether its
    /// log has lost a damaged tail.
    pub fn set_recovery(&self, has_doubts: bool, has_cut_tail: bool) {
        let recovering = &mut *self.recovering();
        recovering.has_doubts = has_doubts;
        recovering.has_cut_tail = has_cut_tail;
    }

    /// Records whether a member's run has declared itself recovering in a handshake. Call it before
    /// [`Self::check`].
    pub(crate) fn note_recovering(&self, id: NodeId, run: RunId, extension: Option<HelloExtension>) {
        let is_member = self.known().members.contains_key(&id);
        if is_member && extension.is_some_and(|extension| extension.flags & HelloExtension::RECOVERING != 0) {
            self.recovering().others.insert(id, run);
        }
    }

    fn recovering(&self) -> std::sync::MutexGuard<'_, Recovering> {
        self.recovering.lock().expect("not poisoned")
    }

    /// The shard that this instance is for.
    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    /// Writes a member identity and the cluster secret to a data directory that has no identity. A node may
    /// start on the directory from then on, so the data and the log must already be there. Blocks.
    pub(crate) fn create_member(
        env: &Env,
        dir: &Path,
        (node_id, incarnation): (NodeId, u64),
        (cluster, timeline): (u64, Timeline),
        secret: &Secret,
    ) -> io::Result<()> {
        // The identity file comes last, because a node may start as soon as it exists.
        secret.store(env, dir)?;

        let member = IdentityFile {
            format: FORMAT,
            node_id,
            cluster,
            incarnation,
            initialized: true,
            secret: Some(secret.checksum()),
            timeline,
            ..IdentityFile::default()
        };
        member.save(env, &Self::path(dir))
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The path of the identity file.
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join(FILE)
    }

    /// Reads the identity file of a data directory, if it exists. Blocks.
    pub(crate) fn stored_in(env: &Env, dir: &Path) -> io::Result<Option<IdentityFile>> {
        let path = Self::path(dir);
        match env.disk.len(&path)? {
            None => Ok(None),
            // The file is replaced atomically, so no crash leaves it empty (R193).
            Some(0) => Err(damaged(&path, "it is empty")),
            Some(n) if n as usize > FILE_BYTES_MAX => Err(damaged(&path, "it is too large")),
            Some(n) => parse(&path, &env.disk.read(&path, 0, n as usize)?).map(Some),
        }
    }

    /// Whether the data directory had no identity before this start.
    pub fn is_new(&self) -> bool {
        self.new
    }

    /// Whether a data directory has no identity file. Blocks.
    pub fn is_missing(env: &Env, dir: &Path) -> io::Result<bool> {
        Ok(env.disk.len(&Self::path(dir))?.is_none())
    }

    /// Whether a data directory belongs to a cluster member. Blocks.
    pub fn is_member(env: &Env, dir: &Path) -> io::Result<bool> {
        Ok(Self::stored_in(env, dir)?.is_some_and(|stored| stored.node_id != 0))
    }

    /// Whether the data directory looks like a copy: both its file IDs and the node's address differ from the
    /// last start. Either change alone is normal, because file systems may renumber files at each mount and
    /// hosts get new addresses.
    #[must_use]
    pub fn looks_copied(&self, file: &str, bus: &str) -> bool {
        let stored = self.stored();
        let has_other_address = stored.place.as_ref().is_some_and(|before| before.bus != bus);
        has_other_address && stored.ran_on_other_files(file)
    }

    /// Durably records the current location. Blocks; call it before the node serves.
    pub fn record_location(&self, file: &str, bus: &str) -> io::Result<()> {
        let now = Some(Location { file: file.to_owned(), bus: bus.to_owned() });
        let before = std::mem::replace(&mut self.stored().place, now.clone());
        if before == now {
            return Ok(());
        }
        self.save()
    }

    /// Advice for the operator of a copied data directory.
    #[must_use]
    pub fn copy_advice(&self) -> String {
        let dir = self.path.parent().expect("the file is in the data directory").display();
        format!(
            "To inspect the copy, or to continue with it alone, turn it into a separate database: quorate \
             recover --data-dir {dir} --accept-loss --node-id {} --separate. If it replaces the original, \
             which must never run again, start it once with --moved",
            self.node_id()
        )
    }

    /// The node ID, or 0 until one is assigned.
    pub fn node_id(&self) -> NodeId {
        self.stored().node_id
    }

    /// The random cluster ID, or 0 until the node belongs to a cluster.
    pub fn cluster(&self) -> u64 {
        self.stored().cluster
    }

    /// The random ID of the data directory.
    pub fn incarnation(&self) -> u64 {
        self.stored().incarnation
    }

    /// The start count of the data directory, including this start.
    pub fn start(&self) -> u64 {
        self.stored().start
    }

    /// The current run.
    pub(crate) fn run(&self) -> RunId {
        (self.start(), self.nonce)
    }

    /// The highest cluster version that this binary supports.
    pub fn max_level(&self) -> u16 {
        self.max_level.load(Ordering::Relaxed)
    }

    /// Pretends to be an older binary. For tests.
    pub fn set_max_level(&self, level: u16) {
        self.max_level.store(level, Ordering::Relaxed);
    }

    /// This node's handshake extension.
    pub(crate) fn hello_extension(&self) -> HelloExtension {
        let Recovering { has_doubts, has_cut_tail, distrusted_at, .. } = *self.recovering();

        // A short log without such a cause is an older copy, whose vote may be outdated too.
        let is_recovering = has_doubts || (has_cut_tail && (distrusted_at.is_some() || self.is_distrusted()));

        let mut flags = HelloExtension::flags_of(self.shard);
        if is_recovering {
            flags |= HelloExtension::RECOVERING;
        }
        HelloExtension { newest: self.max_level(), flags }
    }

    /// Records the cluster version that a peer reported in its handshake.
    pub(crate) fn record_max_level(&self, id: NodeId, extension: Option<HelloExtension>) {
        self.known().newest.insert(id, extension.map_or(level::OLDEST, |extension| extension.newest));
    }

    /// The highest cluster version that another node supports, or the oldest version if it has not reported
    /// one yet.
    pub fn max_level_of(&self, id: NodeId) -> u16 {
        self.known().newest.get(&id).copied().unwrap_or(level::OLDEST)
    }

    /// Whether this node is a witness.
    pub fn is_witness(&self) -> bool {
        self.stored().witness
    }

    /// Sets whether this node is a witness. The role is persisted when the node becomes a member, and cannot
    /// change afterwards.
    pub fn set_witness(&self, witness: bool) -> io::Result<()> {
        let mut stored = self.stored();
        if stored.node_id != 0 && stored.witness != witness {
            let kind = if stored.witness { "a witness" } else { "a node with data" };
            let with = if stored.witness { "with" } else { "without" };
            let dir = self.dir().display();
            let id = stored.node_id;
            return Err(io::Error::other(format!(
                "{dir} is the data directory of {kind}: start it {with} --role witness. To change its role, \
                 run QUORATE NODE REMOVE {id}, empty the directory, and start the node with --join"
            )));
        }

        stored.witness = witness;
        Ok(())
    }

    /// Whether this data directory bootstrapped its cluster.
    pub fn is_founder(&self) -> bool {
        self.stored().founder
    }

    /// Whether Raft was ever started on this data directory.
    pub fn is_initialized(&self) -> bool {
        self.stored().initialized
    }

    /// Durably records that Raft was started on this data directory. Blocks.
    pub fn mark_initialized(&self) -> io::Result<()> {
        let was_initialized = std::mem::replace(&mut self.stored().initialized, true);
        if was_initialized {
            return Ok(());
        }
        self.save()
    }

    /// Durably becomes member `node_id` of `cluster`. Blocks; call it before the node serves.
    pub fn adopt(&self, node_id: NodeId, cluster: u64, founder: bool) -> io::Result<()> {
        {
            let mut stored = self.stored();
            stored.founder = founder;
            stored.node_id = node_id;
            stored.cluster = cluster;
            stored.place = None;
            self.bus_cluster.store(stored.bus_cluster(), Ordering::SeqCst);
        }
        self.save()
    }

    /// Whether this instance is for shard 0, which alone records the members and their runs.
    pub(crate) fn is_shard_zero(&self) -> bool {
        self.shard == ShardId(0)
    }

    fn stored(&self) -> std::sync::MutexGuard<'_, IdentityFile> {
        self.stored.lock().expect("not poisoned")
    }

    fn known(&self) -> std::sync::MutexGuard<'_, KnownMembers> {
        self.known.lock().expect("not poisoned")
    }

    /// Lock order: take `known` before this lock.
    fn logs(&self) -> std::sync::MutexGuard<'_, LogPositions> {
        self.logs.lock().expect("not poisoned")
    }

    fn save(&self) -> io::Result<()> {
        self.stored().save(&self.env, &self.path)
    }
}

impl IdentityFile {
    /// Undoes what a refusal has stored. Only an injected bug does that.
    fn forget_refusal(&mut self) {
        self.is_distrusted = false;
        self.contradiction.take_if(|it| it.cause == Cause::OlderCopy);
    }

    /// Replaces the file atomically and durably. Blocks.
    fn save(&self, env: &Env, path: &Path) -> io::Result<()> {
        let format = if self.contradiction.is_some() { FORMAT_STOPPED } else { FORMAT };
        let text =
            serde_json::to_string(&Self { format, ..self.clone() }).expect("encoding to memory cannot fail");
        let content = format!("{text}\n{:08x}\n", crc32c::crc32c(text.as_bytes()));

        quorate_env::replace::replace_file(&*env.disk, path, &path.with_extension("new"), &content.into())
    }
}

/// The JSON text of an identity file, if it matches the checksum on the next line.
fn checked_json(bytes: &[u8]) -> Option<&str> {
    let mut lines = std::str::from_utf8(bytes).ok()?.lines();
    let json = lines.next()?;
    let crc = lines.next()?;
    (u32::from_str_radix(crc, 16) == Ok(crc32c::crc32c(json.as_bytes()))).then_some(json)
}

fn has_valid_checksum(bytes: &[u8]) -> bool {
    checked_json(bytes).is_some()
}

/// Parses an identity file, in which one byte may be wrong.
fn parse(path: &Path, bytes: &[u8]) -> io::Result<IdentityFile> {
    let corrected =
        if has_valid_checksum(bytes) { None } else { correct_one_byte(bytes, has_valid_checksum) };
    let json = checked_json(corrected.as_deref().unwrap_or(bytes))
        .ok_or_else(|| damaged(path, "its checksum does not match"))?;

    // The format is read alone first, so that a file of another version is not reported as damaged.
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }

    let not_json = |e: serde_json::Error| damaged(path, &e.to_string());
    match serde_json::from_str::<Head>(json).map_err(not_json)?.format {
        FORMAT | FORMAT_STOPPED => serde_json::from_str(json).map_err(not_json),
        found => {
            Err(other_version(format!("{} has format {found}, this version reads {FORMAT}", path.display())))
        }
    }
}

fn damaged(path: &Path, why: &str) -> io::Error {
    let text = format!(
        "{} is damaged: {why}. Without it the node cannot prove which member it is: if other nodes have the \
         data, remove the member from the cluster (QUORATE NODE REMOVE) and join again with an empty data \
         directory. Otherwise keep the directory, and restore a backup, or put the file back from a copy and \
         run `quorate recover`",
        path.display()
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

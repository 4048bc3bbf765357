//! Node identity. A member is a specific data directory, not just a node ID, so emptied, copied and outdated
//! directories are detected (R5).
//!
//! The *incarnation* is a random ID that a data directory gets when it is created. A *run* is one process
//! lifetime on a directory, identified by a start counter and a random nonce.
//!
//! - `contradiction`: what a node stores when its history contradicts that of other members.
//! - `known_losses`: lost writes that no member has.
//! - `position`: the identity of a position in a log.
//! - `credentials`: what a node presents in a handshake.
//! - `scrub`: rewrites a damaged identity file while the node runs.
//! - `start_records`: the replicated record of each member's latest run.
//! - `timeline`: which fork of the history the node follows.

pub(crate) mod contradiction;
pub(crate) mod credentials;
mod known_losses;
pub(crate) mod position;
mod scrub;
pub(crate) mod start_records;
pub(crate) mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_bus::secret::{self, Secret};
use quorate_env::{Env, Instant, Op};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::level;
use quorate_log::{ShardId, correct_one_byte};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::codec::unsupported_version::other_version;
use crate::integrity::Integrity;
use crate::types::{Member, NodeId};
use contradiction::{Cause, Contradiction, RunHistory};
use credentials::{Credentials, HelloExtension, Refusal, ShardPrefix};
use timeline::Timeline;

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
    /// This and the following fields are described in [`contradiction`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_distrusted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) contradiction: Option<Contradiction>,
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
    nonce: u64,
    new: bool,
    shard: ShardId,
    /// The highest cluster version that this binary supports.
    max_level: Arc<AtomicU16>,
    stored: Arc<Mutex<IdentityFile>>,
    bus_cluster: Arc<AtomicU64>,
    /// See [`Self::proposal_floor`].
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
    expelled: Arc<Mutex<Option<(Instant, Instant)>>>,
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

/// What this node knows about the logs of one shard.
#[derive(Default)]
struct LogPositions {
    /// The term in which this node leads or last led, and each member's last acknowledged index in that term,
    /// with its run.
    acknowledged: (u64, BTreeMap<NodeId, (u64, RunId)>),
    /// The first result of `position`.
    opened: (u64, u64),
    /// When a member was last rejected for missing log entries, and the message.
    lacking: Option<(Instant, String)>,
    /// When a run was last found to have lost acknowledged entries.
    short_run: Option<(Instant, RunId)>,
    /// Returns this node's last log index and the term of its vote.
    position: Option<Box<dyn Fn() -> (u64, u64) + Send>>,
}

impl KnownMembers {
    /// The latest run of a member that this node has admitted or read from the record.
    fn newest(&self, id: NodeId) -> Option<RunId> {
        self.starts.get(&id).copied().max(self.seen.get(&id).copied())
    }

    fn check_run(&self, id: NodeId, run: RunId) -> Result<(), String> {
        if self.former.contains(&id) && !self.members.contains_key(&id) {
            return Err(not_a_member_message(id));
        }
        if self.newest(id).is_some_and(|newest| is_older(run, newest)) && !is_injected(Bug::ReusedIdentity) {
            return Err(format!(
                "node {id} was restarted elsewhere: messages from its earlier run are rejected"
            ));
        }
        Ok(())
    }
}

/// The rejection sent to a removed node. Do not reword it: [`Identity::note_denied`] compares the text, also
/// on released versions.
fn not_a_member_message(id: NodeId) -> String {
    format!(
        "node {id} is not a member of the cluster: to join it anew, empty its folder and start it with --join"
    )
}

/// The prefix of the rejection sent to a copy of a running node. Do not reword it: the receiver matches it,
/// also on released versions.
const COPY_PREFIX: &str = "this folder is a copy of that of node ";

/// The full rejection sent to such a copy.
pub(crate) fn copy_message(id: NodeId, member: &Member) -> String {
    format!("{COPY_PREFIX}{id}, which runs, and is reached at {}", member.addr)
}

/// Whether `run` is superseded by `newest`: it is an earlier start, or another copy with the same start
/// count.
fn is_older(run: RunId, newest: RunId) -> bool {
    run.0 < newest.0 || run.0 == newest.0 && run.1 != newest.1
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
        if is_injected(Bug::RestartForgetsRefusal) {
            stored.is_distrusted = false;
            stored.contradiction.take_if(|it| it.cause == Cause::OlderCopy);
        }
        let identity = Self::of_file(env, dir, stored, new);
        let run = identity.run();
        identity.stored().runs.push(run);
        let is_damaged = !new && !has_valid_checksum(&env.disk.read(&identity.path, 0, FILE_BYTES_MAX)?);
        identity.save()?;
        if is_damaged {
            identity.integrity.repaired(identity.path.display(), "its checksum has corrected one byte");
        }
        identity.repair_secret()?;
        identity.load_losses();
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

    /// Corrects one wrong byte in the stored cluster secret.
    fn repair_secret(&self) -> io::Result<()> {
        let is_valid = |file: &[u8]| Secret::parse(file).is_ok_and(|secret| self.matches_secret(&secret));
        let path = Secret::path(self.dir());
        let file =
            secret::read(&self.env, &path)?.filter(|file| self.stored().secret.is_some() && !is_valid(file));
        if let Some(Ok(secret)) =
            file.and_then(|file| correct_one_byte(&file, is_valid)).map(|file| Secret::parse(&file))
        {
            secret.store(&self.env, self.dir())?;
            self.integrity.repaired(path.display(), "its checksum has corrected one byte");
        }
        Ok(())
    }

    /// What was found and repaired in the data directory.
    pub fn integrity(&self) -> &Arc<Integrity> {
        &self.integrity
    }

    /// Records the result of crash recovery: whether this node starts as a recovering voter, and whether its
    /// log has lost a damaged tail.
    pub fn set_recovery(&self, has_doubts: bool, has_cut_tail: bool) {
        let recovering = &mut *self.recovering();
        (recovering.has_doubts, recovering.has_cut_tail) = (has_doubts, has_cut_tail);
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
        secret.store(env, dir)?;
        let secret = Some(secret.checksum());
        let member = IdentityFile {
            format: FORMAT,
            node_id,
            cluster,
            incarnation,
            initialized: true,
            ..IdentityFile::default()
        };
        IdentityFile { secret, timeline, ..member }.save(env, &Self::path(dir))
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
        let Some(before) = &stored.place else { return false };
        before.bus != bus && before.file != file && !before.file.is_empty() && !file.is_empty()
    }

    /// Durably records the current location. Blocks; call it before the node serves.
    pub fn record_location(&self, file: &str, bus: &str) -> io::Result<()> {
        let now = Some(Location { file: file.to_owned(), bus: bus.to_owned() });
        if std::mem::replace(&mut self.stored.lock().expect("not poisoned").place, now.clone()) == now {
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

    pub(crate) fn credentials(&self) -> Credentials {
        let s = self.stored().clone();
        let (last, term) = self.logs().position.as_ref().map_or((0, 0), |position| position());
        Credentials { incarnation: s.incarnation, start: s.start, nonce: self.nonce, last, term }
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
        let is_recovering = has_doubts || has_cut_tail && (distrusted_at.is_some() || self.is_distrusted());
        let flags =
            HelloExtension::flags_of(self.shard) | if is_recovering { HelloExtension::RECOVERING } else { 0 };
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
            let (kind, with) =
                if stored.witness { ("a witness", "with") } else { ("a node with data", "without") };
            let (dir, id) = (self.dir().display(), stored.node_id);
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
        if std::mem::replace(&mut self.stored.lock().expect("not poisoned").initialized, true) {
            return Ok(());
        }
        self.save()
    }

    /// Whether a secret read from the data directory matches a recorded checksum.
    pub fn matches_secret(&self, secret: &Secret) -> bool {
        let (stored, checksum) = (self.stored(), Some(secret.checksum()));
        stored.secret.is_none() || stored.secret == checksum || stored.next_secret == checksum
    }

    /// Whether this is the node's current secret, or the previous or next one of a rotation.
    pub fn knows_secret(&self, secret: &Secret) -> bool {
        let stored = self.stored();
        [stored.previous_secret, stored.secret, stored.next_secret].contains(&Some(secret.checksum()))
    }

    /// Durably records the secrets of a running node. Blocks, but without holding the lock that the Raft side
    /// takes.
    pub(crate) fn record_secrets(&self, current: &Secret, next: Option<&Secret>) -> io::Result<()> {
        let old = self.stored().clone();
        let (secret, next_secret) = (Some(current.checksum()), next.map(Secret::checksum));
        let previous_secret = if secret == old.secret { old.previous_secret } else { old.secret };
        let new = IdentityFile { secret, next_secret, previous_secret, ..old.clone() };
        if new != old {
            new.save(&self.env, &self.path)?;
            let stored = &mut *self.stored();
            (stored.secret, stored.next_secret, stored.previous_secret) =
                (secret, next_secret, previous_secret);
        }
        Ok(())
    }

    /// Durably stores the cluster secret in the data directory. Blocks; call it before the node serves.
    pub fn store_secret(&self, secret: &Secret) -> io::Result<()> {
        let dir = self.path.parent().expect("the file is in the data directory");
        if Secret::stored_in(&self.env, dir).ok().flatten().as_ref() != Some(secret) {
            secret.store(&self.env, dir)?;
        }
        let checksum = Some(secret.checksum());
        if self.stored().next_secret == checksum {
            // The rotation was completed while the node was down.
            return self.record_secrets(secret, None);
        }
        if std::mem::replace(&mut self.stored.lock().expect("not poisoned").secret, checksum) == checksum {
            return Ok(());
        }
        self.save()
    }

    /// Durably becomes member `node_id` of `cluster`. Blocks; call it before the node serves.
    pub fn adopt(&self, node_id: NodeId, cluster: u64, founder: bool) -> io::Result<()> {
        {
            let mut s = self.stored.lock().expect("not poisoned");
            s.founder = founder;
            s.node_id = node_id;
            s.cluster = cluster;
            s.place = None;
            self.bus_cluster.store(s.bus_cluster(), Ordering::SeqCst);
        }
        self.save()
    }

    /// Updates the members from the latest membership.
    pub fn set_members(&self, members: BTreeMap<NodeId, Member>) {
        let mut known = self.known();
        let before = std::mem::replace(&mut known.members, members);
        let gone: Vec<NodeId> = before.into_keys().filter(|id| !known.members.contains_key(id)).collect();
        known.former.extend(gone);
    }

    /// Sets the function that returns this node's last log index and the term of its vote.
    pub(crate) fn set_position(&self, position: impl Fn() -> (u64, u64) + Send + 'static) {
        let mut logs = self.logs();
        logs.opened = position();
        logs.position = Some(Box::new(position));
    }

    /// The prefix of this shard's control messages. Shard 0 has none.
    pub(crate) fn shard_prefix(&self) -> Option<ShardPrefix> {
        (!self.is_shard_zero()).then(|| ShardPrefix { shard: self.shard.0, opened: self.logs().opened })
    }

    /// Whether this instance is for shard 0, which alone records the members and their runs.
    pub(crate) fn is_shard_zero(&self) -> bool {
        self.shard == ShardId(0)
    }

    /// Handles a rejection by a member, which may mean that this node was removed from the cluster.
    pub(crate) fn note_denied(&self, why: &str) {
        if why == not_a_member_message(self.node_id()) {
            let now = Instant::now();
            let mut expelled = self.expelled.lock().expect("not poisoned");
            *expelled = Some((expelled.map_or(now, |(first, _)| first), now));
        }
    }

    /// How long ago this node was first and last told that it is no longer a member.
    #[must_use]
    pub fn expelled(&self) -> Option<(Duration, Duration)> {
        let expelled = *self.expelled.lock().expect("not poisoned");
        expelled.map(|(first, last)| (first.elapsed(), last.elapsed()))
    }

    /// Handles a member's report that this data directory is an older copy, lacks acknowledged entries, or is
    /// a copy of a running node.
    pub(crate) fn set_distrusted(&self, why: &str) {
        if why.starts_with(COPY_PREFIX) {
            self.copied.send_replace(Some(why.to_owned()));
        }
        self.recovering().distrusted_at = Some(Instant::now());
        if self.is_distrusted() {
            self.distrusted.notify_one();
        } else {
            self.store_distrust(true);
            self.all_distrusted.lock().expect("not poisoned").iter().for_each(|shard| shard.notify_one());
        }
    }

    /// Whether any shard has received such a report within this time.
    pub(crate) fn was_distrusted_within(&self, time: Duration) -> bool {
        self.recovering().distrusted_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Waits until a member reports that this data directory is a copy of a running node. Returns the message
    /// to exit with.
    pub(crate) async fn wait_for_copy_report(&self) -> String {
        let mut copied = self.copied.subscribe();
        let why = copied.wait_for(Option::is_some).await.expect("`self` owns the sender").clone();
        format!("{}. {}", why.unwrap_or_default(), self.copy_advice())
    }

    /// Returns the member that the credentials claim to be, if they name its data directory but not the run
    /// that this node knows.
    pub(crate) fn conflicting_member(&self, id: NodeId, it: &Credentials) -> Option<Member> {
        let known = self.known();
        let member = known.members.get(&id)?;
        let is_known = known.newest(id) == Some(it.run());
        (!is_known && member.incarnation == it.incarnation).then(|| member.clone())
    }

    /// Records that it is unknown whether this run is the real member, so that the check is not repeated.
    pub(crate) fn note_undecided(&self, id: NodeId, run: RunId) {
        self.known().undecided.insert(id, run);
    }

    /// Whether this run was recorded as undecided.
    pub(crate) fn is_undecided(&self, id: NodeId, run: RunId) -> bool {
        self.known().undecided.get(&id) == Some(&run)
    }

    /// Whether `addr` is the member's bus address in the membership.
    pub(crate) fn is_member_address(&self, id: NodeId, addr: &str) -> bool {
        self.known().members.get(&id).is_some_and(|member| member.bus == addr)
    }

    /// Waits for the next report that this data directory cannot be trusted. A report since the last call
    /// counts.
    pub(crate) async fn distrusted(&self) {
        self.distrusted.notified().await;
    }

    /// Records that a run of member `id` acknowledged the log up to `index`. Call it before the leader of
    /// `term` counts the acknowledgement.
    ///
    /// # Errors
    /// If a later run of the member was admitted meanwhile. That run was checked against the acknowledgements
    /// up to then, so the disk of the earlier run no longer counts.
    pub(crate) fn record_acknowledged(
        &self,
        term: u64,
        id: NodeId,
        run: RunId,
        index: u64,
    ) -> Result<(), String> {
        let known = self.known();
        known.check_run(id, run)?;
        let mut logs = self.logs();
        if term > logs.acknowledged.0 {
            logs.acknowledged = (term, BTreeMap::new());
        }
        if term == logs.acknowledged.0 {
            let last = logs.acknowledged.1.entry(id).or_default();
            *last = (index.max(last.0), run);
        }
        Ok(())
    }

    /// Checks that `run` is the latest run of member `id` that this node has admitted.
    ///
    /// # Errors
    /// If it is superseded, or the member was removed.
    pub(crate) fn check_run(&self, id: NodeId, run: RunId) -> Result<(), String> {
        self.known().check_run(id, run)
    }

    /// Waits until a later run of member `id` is admitted.
    pub(crate) async fn superseded(&self, id: NodeId, run: RunId) {
        loop {
            let change = self.runs.notified();
            if self.check_run(id, run).is_err() {
                return;
            }
            change.await;
        }
    }

    /// Forgets the acknowledgements because this node does not lead in `term`. Another leader may have
    /// truncated those entries.
    pub(crate) fn forget_acknowledged(&self, term: u64) {
        let mut logs = self.logs();
        if logs.acknowledged.0 <= term {
            logs.acknowledged = (term, BTreeMap::new());
        }
    }

    /// Every node ID that was ever in use, as far as this node knows.
    pub fn used_ids(&self) -> Vec<NodeId> {
        let known = self.known();
        known.members.keys().chain(known.starts.keys()).copied().collect()
    }

    /// The IDs that no new member may get. The log may list a removed node whose start was never recorded. A
    /// node that catches up would take a new member with that ID for a copy.
    pub fn reserved_ids(&self) -> BTreeSet<NodeId> {
        let mut ids = self.known().listed.clone();
        ids.extend(self.used_ids());
        ids
    }

    /// Notes the nodes of an applied membership.
    pub(crate) fn note_applied_members(&self, ids: impl Iterator<Item = NodeId>) {
        self.known().listed.extend(ids);
    }

    /// Sets the members' latest runs as read from the snapshot and the log on disk.
    pub(crate) fn set_stored_starts(&self, runs: BTreeMap<NodeId, RunId>) {
        self.known().stored = runs;
    }

    /// Applies a member's latest run from the replicated record.
    ///
    /// # Errors
    /// If the record is about this node and names a run that this data directory lacks. Then the directory is
    /// an older copy. A node that had only just started, and did not know the record yet, may have admitted
    /// it (R5).
    pub fn set_known_start(&self, id: NodeId, start: u64, nonce: u64) -> io::Result<()> {
        if !self.is_shard_zero() {
            return Ok(());
        }
        let is_older_copy = id == self.node_id() && self.run_history().lacks((start, nonce));
        if is_older_copy && !is_injected(Bug::ReusedIdentity) {
            let addresses = self.member_addresses();
            return Err(self.store_contradiction(Contradiction {
                cause: Cause::OlderCopy,
                common: None,
                addresses,
            }));
        }
        let mut known = self.known();
        known.starts.insert(id, (start, nonce));
        self.runs.notify_waiters();
        if known.seen.get(&id).is_some_and(|s| s.0 <= start) {
            known.seen.remove(&id);
        }
        if known.stored.get(&id).is_some_and(|s| s.0 <= start) {
            known.stored.remove(&id);
        }
        Ok(())
    }

    /// The runs that are not in the replicated record yet. The leader proposes them.
    pub fn unrecorded_starts(&self) -> Vec<(NodeId, u64, u64)> {
        if !self.is_shard_zero() {
            return Vec::new();
        }
        let mut known = self.known();
        let (me, mine) = (self.node_id(), (self.start(), self.nonce));
        if me != 0 && known.starts.get(&me).is_none_or(|s| s.0 < mine.0) {
            known.seen.insert(me, mine);
        }
        known.seen.iter().map(|(id, (start, nonce))| (*id, *start, *nonce)).collect()
    }

    /// Checks another node's credentials. The error tells that node's operator what to do.
    ///
    /// An unknown node is admitted: this node's log may be too short to list it, and it may be the only node
    /// that can extend that log. Raft's rules on votes and logs limit what an unknown node can do.
    ///
    /// `is_certain` means that no earlier run can still be alive. Without it, a new run is admitted but does
    /// not supersede the earlier one (R90).
    pub(crate) fn check(&self, id: NodeId, it: &Credentials, is_certain: bool) -> Result<(), Refusal> {
        // A witness learns of starts outside its log, so it may know starts of members that its log does not
        // list yet.
        let starts_follow_log = !self.is_witness();
        let mut known = self.known();
        let was_heard_of = known.former.contains(&id) || starts_follow_log && known.starts.contains_key(&id);
        if was_heard_of && !known.members.contains_key(&id) {
            return Err(not_a_member_message(id).into());
        }
        if let Some(member) = known.members.get(&id)
            && member.incarnation != it.incarnation
        {
            return Err(format!(
                "node {id} is a member with another data directory: if its disk is lost, run QUORATE NODE \
                 REMOVE {id} on any member and start the new node with --join and without --node-id; \
                 otherwise start it on its own data directory"
            )
            .into());
        }
        if is_injected(Bug::ReusedIdentity) {
            return Ok(());
        }
        let newest = known.newest(id);
        let mut runs = newest.iter().chain(known.stored.get(&id));
        if let Some((later, _)) = runs.find(|run| is_older(it.run(), **run)) {
            let why = format!(
                "the data directory of node {id} is an older copy: its start count is {}, but the cluster \
                 has seen start {later}. It may lack writes that it acknowledged. If the cluster has a \
                 leader, run QUORATE NODE REMOVE {id} and start the node with --join on an empty directory",
                it.start
            );
            return Err(Refusal { why, distrust: true });
        }
        if !self.is_shard_zero() {
            return self.check_log(id, it.run(), (it.last, it.term));
        }
        if newest != Some(it.run()) {
            self.check_log(id, it.run(), (it.last, it.term))?;
        }
        if is_certain && newest.is_none_or(|(start, _)| start < it.start) && known.members.contains_key(&id) {
            known.seen.insert(id, (it.start, it.nonce));
            self.runs.notify_waiters();
        }
        Ok(())
    }

    /// Checks that a run of a member still has the entries that its earlier runs acknowledged in this shard,
    /// given its last index and vote term.
    pub(crate) fn check_log(&self, id: NodeId, run: RunId, (last, term): (u64, u64)) -> Result<(), Refusal> {
        let mut logs = self.logs();
        // A run cannot lose entries, but the position that it reports may predate its latest acknowledgement.
        let lacking = logs.acknowledged.1.get(&id).filter(|(index, by)| *by != run && last < *index);
        let Some((acknowledged, _)) = lacking else { return Ok(()) };
        let is_recovering = self.recovering().others.get(&id) == Some(&run);
        if is_recovering || !self.is_shard_zero() && is_injected(Bug::OnlyFirstLogIsChecked) {
            return Ok(());
        }
        let of =
            if self.is_shard_zero() { String::new() } else { format!(" of shard {}", self.shard.number()) };
        let why = format!(
            "node {id} comes back with less than it acknowledged: its log{of} ends at index {last}, but it \
             had index {acknowledged} on disk. Its data directory is an older copy or was damaged. If the \
             cluster serves, run QUORATE NODE REMOVE {id} and start the node with --join on an empty \
             directory. Otherwise follow the runbook \"Volume restore\""
        );
        logs.lacking = Some((Instant::now(), why.clone()));
        // The leader of a later term may have truncated the log legitimately.
        let distrust = term <= logs.acknowledged.0;
        if distrust {
            logs.short_run = Some((Instant::now(), run));
        }
        Err(Refusal { why, distrust })
    }

    /// The run that [`Self::check_log`] has last distrusted, if that happened within `within`.
    pub(crate) fn recent_short_run(&self, within: Duration) -> Option<RunId> {
        self.logs().short_run.filter(|(at, _)| at.elapsed() < within).map(|(_, run)| run)
    }

    /// The message of the last rejection for missing acknowledged entries in this shard, if it happened
    /// within `within`.
    #[must_use]
    pub fn recent_log_rejection(&self, within: Duration) -> Option<String> {
        self.logs().lacking.clone().filter(|(at, _)| at.elapsed() < within).map(|(_, why)| why)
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
    fn save(&self, env: &Env, path: &Path) -> io::Result<()> {
        let format = if self.contradiction.is_some() { FORMAT_STOPPED } else { FORMAT };
        let text =
            serde_json::to_string(&Self { format, ..self.clone() }).expect("encoding to memory cannot fail");
        let content = format!("{text}\n{:08x}\n", crc32c::crc32c(text.as_bytes()));
        let new: Arc<Path> = path.with_extension("new").into();
        let dir = path.parent().expect("the file is in the data directory").to_path_buf();
        env.disk.run(vec![
            Op::Create { path: new.to_path_buf(), len: 0 },
            Op::Write { path: new.clone(), offset: 0, bufs: vec![content.into()] },
            Op::Sync { path: new.clone() },
            Op::Close { path: new.clone() },
            Op::Rename { from: new.to_path_buf(), to: path.to_path_buf() },
            Op::SyncDir { path: dir },
        ])
    }
}

/// The JSON text of an identity file, if it matches the checksum on the next line.
fn checked_json(bytes: &[u8]) -> Option<&str> {
    let mut lines = std::str::from_utf8(bytes).ok()?.lines();
    let (json, crc) = (lines.next()?, lines.next()?);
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

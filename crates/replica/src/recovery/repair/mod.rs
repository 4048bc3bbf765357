//! Repairs a damaged log or snapshot when a node starts, before it takes part in Raft.
//!
//! The rules follow Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018):
//!
//! - A damaged entry is replaced in place by a peer's copy, so that the node forgets nothing. No leader is
//!   needed.
//! - Failing that, the log is cut at the damage, but only while the other nodes certainly have every
//!   committed entry (R141). The node is then a [recovering voter](crate::raft::recovering_voter).
//! - A lost snapshot is replaced by one that covers at least as much as the node has acknowledged (R142).
//! - Neither happens if another node has a different history, which `history` checks.
//!
//! A node that waits for a good copy serves its own intact data meanwhile, so all nodes can be damaged at
//! once. This file repairs the log. `snapshots` repairs the snapshots, `peers` talks to the other nodes, and
//! `quarantine` keeps what a repair drops.

mod history;
mod peers;
mod quarantine;
pub(super) mod snapshots;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use quorate_bus::secret::Secret;
use quorate_env::{Env, Listener, LocalBoxFuture};
use quorate_inject::inject;
use quorate_log::{Damage, DamagedEntry, Log, Options, Patch, Recovery, Remedy};

use crate::durable::durable;
use crate::identity::Identity;
use crate::raft::history::uncompared::Uncompared;
use crate::transport::repair::{Download, RepairRequest};
use peers::RepairPeers;

/// How the peers allow a damaged log to be repaired.
enum Method {
    /// With an entry from the peer at this address.
    Patch(Patch, String),
    /// By cutting the log at the damage. The value is set if no peer could confirm this node's history.
    Cut(Option<Uncompared>),
}

/// Opens the log of a starting node, and repairs its data directory if necessary.
pub struct Repair {
    env: Env,
    identity: Arc<Identity>,
    peers: RepairPeers,
}

impl Repair {
    /// `join` are bus addresses to try besides the recorded ones. The node listens on `bus` only if it needs
    /// its peers.
    #[must_use]
    pub fn new(
        env: &Env,
        identity: &Arc<Identity>,
        secret: &Secret,
        bus: SocketAddr,
        join: &[String],
    ) -> Self {
        let peers = RepairPeers::new(env.clone(), identity.clone(), secret.clone(), bus, join.to_vec());
        Self { env: env.clone(), identity: identity.clone(), peers }
    }

    /// The listener of the cluster bus, if a repair has opened it.
    #[must_use]
    pub fn into_listener(self) -> Option<Box<dyn Listener>> {
        self.peers.into_listener()
    }

    /// Waits until the log and the snapshots are intact, and returns the open log. A node without peers does
    /// not wait: damage that it cannot repair alone is then in the report, or fails the loading of the
    /// snapshot.
    pub fn open_log(&mut self, options: Options) -> LocalBoxFuture<'_, io::Result<(Log, Recovery)>> {
        Box::pin(async move {
            let (log, recovery) = self.repair_log(options).await?;
            if log.is_writable() {
                for shard in snapshots::shards(&self.env, self.identity.dir(), &log)? {
                    self.repair_snapshots(&log, shard, recovery.discarded).await?;
                }
            }
            Ok((log, recovery))
        })
    }

    /// Repairs one damaged record after the other, until the log opens intact or has been cut.
    async fn repair_log(&mut self, options: Options) -> io::Result<(Log, Recovery)> {
        let disk = self.env.disk.clone();
        let dir = self.identity.dir().join("log");
        let open = if self.identity.is_initialized() { Log::open_existing } else { Log::open_if_intact };

        loop {
            let (log, recovery) = open(disk.clone(), &dir, options.clone()).map_err(io::Error::other)?;
            let Some(damage) = recovery.corruption().cloned() else { return Ok((log, recovery)) };

            let entry = match damage.remedy(&*disk)? {
                Some(Remedy::Correct(patch)) => {
                    patch.apply_after_recovery(&*disk, &recovery)?;
                    self.identity.integrity().repaired(&damage, "its checksum has corrected one byte");
                    continue;
                }
                Some(Remedy::Fetch(entry)) => Some(entry),
                None => None,
            };

            // Without its vote the node must ask all voters for their terms, and a shortened log may not name
            // them all.
            let may_discard = !recovery.vote_lost;
            let attempt =
                async |peers: &peers::Client| find_method(peers, &log, entry.as_ref(), may_discard).await;

            match self.peers.wait_for(&damage, attempt).await?.transpose()? {
                // The node has no peers.
                None => return Ok((log, recovery)),
                Some(Method::Patch(patch, peer)) => {
                    patch.apply_after_recovery(&*disk, &recovery)?;
                    self.identity
                        .integrity()
                        .repaired(&damage, format_args!("the entry was copied from {peer}"));
                }
                Some(Method::Cut(uncompared)) => {
                    if let Some(uncompared) = uncompared {
                        uncompared.keep_before_repair(&self.env, &self.identity).await?;
                    }
                    return self.discard(&dir, options, &damage).await;
                }
            }
        }
    }

    /// Cuts the log at the damage.
    async fn discard(&self, dir: &Path, options: Options, damage: &Damage) -> io::Result<(Log, Recovery)> {
        let disk = &*self.env.disk;
        let reserve = 2 * options.segment_bytes;
        // The other nodes have every committed entry (R141), so a full disk need not prevent the repair.
        if let Err(error) =
            quarantine::keep_cut_segments(disk, self.identity.dir(), &damage.file, reserve).await
        {
            tracing::warn!(%error, "only the other nodes keep the entries that are cut off the log");
        }

        let (log, recovery) = Log::open(self.env.disk.clone(), dir, options).map_err(io::Error::other)?;
        durable(|done| log.discard_damaged(done)).await?;
        self.identity
            .integrity()
            .repaired(damage, "the log was cut there, and the leader sends the rest again");

        // `discarded` makes the node a recovering voter, because it has forgotten acknowledged entries.
        let mut recovery = Recovery { damage: None, discarded: true, ..recovery };
        inject!(DiscardedLogIsTrusted => recovery.discarded = false);
        Ok((log, recovery))
    }
}

/// Asks the peers once how the log can be repaired. `None` means that they allow no repair yet.
async fn find_method(
    peers: &peers::Client,
    log: &Log,
    entry: Option<&DamagedEntry>,
    may_discard: bool,
) -> Option<io::Result<Method>> {
    // A patch comes first, because it loses nothing.
    if let Some((patch, peer)) = fetch_entry(peers, entry).await {
        return Some(Ok(Method::Patch(patch, peer)));
    }

    if !may_discard || !others_have_everything(peers, &[]).await {
        return None;
    }
    let checked = match peers.check_all_histories(log).await {
        Ok(checked) => checked,
        Err(error) => return Some(Err(error)),
    };

    // A peer that has not shown its history may have other entries, so the rest must suffice.
    let may_cut = others_have_everything(peers, &checked.silent).await;
    may_cut.then_some(Ok(Method::Cut(checked.uncompared)))
}

/// Whether each shard has a node with all its committed entries (R141). All shards share the log, so a cut
/// affects all of them.
async fn others_have_everything(peers: &peers::Client, excluded: &[String]) -> bool {
    // By shard number. Different peers may cover different shards.
    let is_covered = RefCell::new(Vec::new());
    let receive = async |mut download: Download| {
        // The answer has one byte for each shard.
        let answer = download.next().await?.unwrap_or_default();
        let mut is_covered = is_covered.borrow_mut();
        let mut shards = is_covered.len().max(answer.len());
        is_covered.resize(shards, false);
        for (is_covered, has_all) in is_covered.iter_mut().zip(&answer) {
            *is_covered |= *has_all == 1;
        }

        inject!(DiscardAsksOnlyLogZero => shards = 1);
        let are_all_covered = !is_covered.is_empty() && !is_covered[..shards].contains(&false);
        Ok(are_all_covered.then_some(()))
    };

    peers.first_except(excluded, RepairRequest::MayDiscard, receive).await.is_some()
}

/// The patch for a damaged entry, and the address of the peer that had it.
async fn fetch_entry(peers: &peers::Client, damaged: Option<&DamagedEntry>) -> Option<(Patch, String)> {
    let damaged = damaged?;
    let (index, term) = damaged.entry;
    let request = RepairRequest::Entry { shard: damaged.shard.0, index, term };
    let receive = async |download: Download| Ok(damaged.patch(download.into_bytes().await?));
    peers.first(request, receive).await
}

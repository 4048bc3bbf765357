//! Decides where the shipper continues a chain, and leaves a chain that has another history.
//!
//! | the end of the files | consequence |
//! |---|---|
//! | is in the cluster's history | the log continues there |
//! | is not | a new chain begins under a new cluster ID, and the old files stay |
//! | cannot be compared any more | a new base backup, at which the log of every shard resumes |
//! | records no identity | a new base backup. The log up to it is shipped, and a restore checks whether it fits the older files |

use std::collections::BTreeMap;

use quorate_replica::backup::log_archive::Name;
use quorate_replica::backup::position::PositionId;

use super::{ShardCursor, Shipper};
use crate::chain::{is_log, start_of};
use crate::history::{ChainEnds, End, Relation, compare, describe_fork, identify};
use crate::listing::{Listing, read_head};
use crate::positions::{self, Position};
use crate::progress::WarningKind;
use crate::source::Source;

impl Shipper<'_, '_> {
    /// Resumes shipping where the files in the location end. Returns false if the node cannot tell yet
    /// whether it may, or has left the chain.
    pub(super) async fn resume(&mut self, source: &mut impl Source) -> anyhow::Result<bool> {
        let mut listing = Listing::read(&self.saver.store, Some(&self.cluster))?;
        let ends = ChainEnds::compare(&self.saver.store, &listing, source).await?;
        if let Some(position) = ends.find(Relation::Foreign) {
            self.leave_chain(source, position).await?;
            return Ok(false);
        }
        if ends.find(Relation::Pending).is_some() {
            return Ok(false);
        }

        if self.saver.is_full() && source.has_current_policy() {
            // The first write would fail before a check could free space.
            self.saver.apply_retention(&mut listing, self.is_cancelled);
        }

        let shards = listing.files.last_key_value().map_or(1, |(name, _)| name.shard + 1);
        self.cursors.resize_with(shards.max(source.shards().await?), ShardCursor::default);
        self.compared_head.clone_from(&listing.heads);
        self.tracks_idle_logs = source.tracks_idle_logs();
        self.shipped_ms = listing.complete_ms.get(&self.cluster).copied();
        self.check_listing(listing, &[]);
        if ends.base.is_empty() {
            // The cursors wait for the positions of the first base backup.
            return Ok(true);
        }

        if !ends.is_identified {
            tracing::info!("the newest backup files do not identify their history: starting a base backup");
            self.require_base();
        }
        self.place_cursors(source, &ends).await?;
        Ok(true)
    }

    /// Places the cursor of each shard where its files end. If one shard cannot continue there, all wait for
    /// a new base backup.
    async fn place_cursors(&mut self, source: &mut impl Source, ends: &ChainEnds) -> anyhow::Result<()> {
        for shard in 0..self.cursors.len() {
            let Some(cursor) = self.cursor_at_end(source, ends, shard).await? else {
                // If the other shards continued, a restore could combine their entries with another history
                // of this one.
                self.cursors.fill_with(ShardCursor::default);
                self.break_chain(&format!(
                    "the node has discarded the log of shard {shard} where the files end"
                ));
                break;
            };
            self.cursors[shard] = cursor;
        }
        Ok(())
    }

    /// The cursor after the last log file of a shard, or else after a later base backup. `None` if the log
    /// may continue from neither.
    async fn cursor_at_end(
        &mut self,
        source: &mut impl Source,
        ends: &ChainEnds,
        shard: usize,
    ) -> anyhow::Result<Option<ShardCursor>> {
        let log = ends.logs.get(&shard).cloned();
        let base = ends.base.get(&shard).map(|end| (end.position.mark(&self.cluster), *end));
        if log.is_none() && base.is_none() {
            return Ok(Some(ShardCursor::after(start_of(shard, &self.cluster), PositionId::START)));
        }

        let shipped = log.as_ref().map_or(0, |(name, _)| name.last);
        let base = base.filter(|(name, _)| name.last >= shipped);
        if base.as_ref().is_some_and(|(name, end)| name.last > shipped && end.relation != Relation::Own) {
            // No later log file vouches for the newest base backup.
            self.require_base();
        }

        // The end of the log comes first, because continuing there leaves no gap.
        for (name, End { position, relation }) in log.into_iter().chain(base) {
            if relation == Relation::Own {
                return Ok(Some(ShardCursor::after(name, position.id)));
            }
            if position.id.is_known() {
                continue;
            }

            // The file records no identity. The log continues from the node's own position at that index.
            let own = identify(source, &name).await?;
            if own.is_known() {
                self.require_base();
                return Ok(Some(ShardCursor::after(name, own)));
            }
        }
        Ok(None)
    }

    /// Looks for another history among the files that another process has added. A running copy of the
    /// cluster writes such files, and a virtual machine that was reverted with its memory finds its own.
    pub(super) async fn find_foreign_file(
        &self,
        source: &mut impl Source,
        files: impl Iterator<Item = &Name>,
    ) -> anyhow::Result<Option<Position>> {
        let added = Vec::from_iter(files.filter(|name| !self.sizes.contains_key(name)));
        // Later names replace earlier ones, so each shard keeps its last log file and its last base or mark.
        let newest = BTreeMap::from_iter(added.iter().map(|name| ((name.shard, is_log(name)), name)));
        let mut ends = Vec::from_iter(newest.into_values().map(|name| Position::at(name, name.ends)));
        // The name of a base backup has no identity.
        for base in added.iter().filter(|name| name.is_backup()) {
            ends.extend(positions::read(&self.saver.store, base)?.unwrap_or_default());
        }

        for position in ends {
            match compare(source, position).await? {
                Relation::Foreign => return Ok(Some(position)),
                Relation::Pending => anyhow::bail!(
                    "log {} has no majority, or this node lags behind its files in the location",
                    position.shard
                ),
                Relation::Own | Relation::Unknown => {}
            }
        }
        Ok(None)
    }

    /// Looks for another history in the head file, before an upload. That takes one request, while a listing
    /// can take hundreds.
    pub(super) async fn find_foreign_head(
        &mut self,
        source: &mut impl Source,
    ) -> anyhow::Result<Option<Position>> {
        // A failed read must not stop shipping. The next check of the location reports it.
        let Ok(head) = read_head(&self.saver.store, &self.cluster) else { return Ok(None) };
        if head == self.compared_head {
            return Ok(None);
        }

        let foreign = self.find_foreign_file(source, head.iter()).await?;
        self.compared_head = head;
        Ok(foreign)
    }

    /// Gives the cluster's backups a new ID, because `foreign` is not in its history. Nothing more is written
    /// under the old one.
    pub(super) async fn leave_chain(
        &mut self,
        source: &mut impl Source,
        foreign: Position,
    ) -> anyhow::Result<()> {
        self.saver.writable()?;
        self.require_base();
        self.cursors.clear();
        source.leave_chain(&self.cluster).await?;

        let warning = describe_fork(&self.cluster, &source.cluster().await?, foreign);
        tracing::warn!("{warning}");
        self.saver.progress.update(|stats| stats.chain_breaks += 1);
        self.saver.progress.warn(WarningKind::Chain, Some(warning));
        Ok(())
    }
}

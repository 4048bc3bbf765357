//! Changes of the region table, and the end of a region that the others have removed.

use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::queue::Job;
use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};

use super::NO_GROUP;
use crate::command::routing::resolve_any;
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::Capture;
use crate::state::regions::changeset::{Changeset, Header, parse_body};
use crate::state::regions::conflicts::{Conflict, LostValue, Reason};
use crate::state::regions::effect::{Effect, Origin};
use crate::state::regions::note::NOTE_DB;
use crate::state::regions::progress::Progress;
use crate::state::regions::table::{
    Member, Placement, REGIONS_MAX, RegionId, RegionSet, SLOTS, Table, TableId, slot_of,
};
use crate::state::regions::{LAST_UNKNOWN, Phase, Regions};
use crate::state::storage::key::Key;

/// The most prefixes in the table, and the longest one.
const PREFIXES_MAX: usize = 256;
const PREFIX_BYTES_MAX: usize = 1024;
/// A takeover from the primary region skips the IDs that the primary may have given out unnoticed.
const SKIPPED_IDS: u32 = 2 * SLOTS;

/// A cluster that becomes a region.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewRegion {
    /// Its name.
    pub name: String,
    /// Its cluster ID.
    pub cluster: u64,
    /// Its client addresses.
    pub addresses: Vec<String>,
}

/// A change of the region table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Adds a region that writes nothing yet.
    Add {
        /// The new region.
        region: NewRegion,
        /// This cluster. If it is no region yet, it founds a group as its primary.
        primary: NewRegion,
    },
    /// Sets the writers of a prefix. Without writers, the prefix is removed.
    Writers(Vec<u8>, Vec<String>),
    /// Hands the primary role, and the prefixes that the primary writes alone, to this region.
    Switch(String),
    /// Removes a region that writes nothing.
    Remove(String),
    /// Removes regions without their consent. The region that does this becomes the home of their keys.
    Takeover(Vec<String>),
}

fn refusal(text: impl std::fmt::Display) -> CommandError {
    CommandError::new(format!("ERR {text}"))
}

impl Table {
    fn id_of(&self, name: &str) -> Result<RegionId, CommandError> {
        let member = self.members.iter().find(|member| member.name == name);
        member
            .map(|member| member.id)
            .ok_or_else(|| refusal(format_args!("there is no region {}", name.escape_debug())))
    }

    fn set_of(&self, names: &[String]) -> Result<RegionSet, CommandError> {
        names.iter().map(|name| self.id_of(name)).collect::<Result<Vec<_>, _>>().map(RegionSet::of)
    }

    fn add(&mut self, NewRegion { name, cluster, addresses }: NewRegion) -> Result<RegionId, CommandError> {
        if self.id_of(&name).is_ok() {
            return Err(refusal(format_args!(
                "there is already a region {name}: choose another name, or first remove that region with \
                 QUORATE REGION TAKEOVER or REMOVE"
            )));
        }
        if self.members.len() >= REGIONS_MAX {
            return Err(refusal(format_args!("a group has at most {REGIONS_MAX} regions")));
        }
        let taken = RegionSet::of(self.members.iter().map(|member| member.id));
        let id = (self.next_id..).find(|id| !taken.contains(*id)).expect("there are more slots than members");
        self.members.push(Member { id, name, cluster, addresses });
        self.next_id = id + 1;
        Ok(id)
    }

    /// Removes regions from the members and the writers. `heir` gets the prefixes that have no other writer.
    fn remove(&mut self, regions: RegionSet, heir: RegionId) {
        self.members.retain(|member| !regions.contains(member.id));
        for (_, writers) in &mut self.rules.0 {
            *writers = Some(RegionSet(writers.0 & !regions.0))
                .filter(|left| left.0 != 0)
                .unwrap_or(RegionSet::of([heir]));
        }
    }
}

impl Progress {
    /// Checks that all members but `except` have confirmed the table.
    fn check_settled(&self, me: RegionId, except: Option<RegionId>) -> Result<(), CommandError> {
        self.unconfirmed(me).find(|region| Some(*region) != except).map_or(Ok(()), |region| {
            Err(CommandError::new(format!(
                "TRYAGAIN region {} has not confirmed the last change of the region table. Nothing was \
                 changed",
                self.peers[&region].name
            )))
        })
    }

    /// The table after a change that region `me` makes, and the ID of a new region.
    fn changed_table(&self, me: RegionId, change: Change) -> Result<(Table, RegionId), CommandError> {
        let (mut table, mut added) = (self.table.clone(), 0);
        let takes_primary =
            matches!(&change, Change::Takeover(names) if table.set_of(names)?.contains(table.primary));
        if table.primary != me && !takes_primary {
            return Err(refusal(format_args!(
                "region {} is the primary: send this to one of its nodes",
                self.peers[&table.primary].name
            )));
        }
        if self.is_settled(me) {
            table.previous.clear();
        }
        table.previous.push(table.rules.clone());
        match change {
            Change::Add { region, .. } => {
                self.check_settled(me, None)?;
                added = table.add(region)?;
            }
            Change::Writers(prefix, names) => {
                table.rules.set(&prefix, table.set_of(&names)?);
                if prefix.is_empty() && names.is_empty() {
                    return Err(refusal("the empty prefix needs a writer"));
                }
                if table.rules.0.len() > PREFIXES_MAX || prefix.len() > PREFIX_BYTES_MAX {
                    return Err(refusal(format_args!(
                        "the table has at most {PREFIXES_MAX} prefixes, each of at most {PREFIX_BYTES_MAX} \
                         bytes"
                    )));
                }
                self.check_settled(me, None)?;
            }
            Change::Switch(name) => {
                table.primary = table.id_of(&name)?;
                let homed = table.rules.0.iter_mut().filter(|(_, writers)| *writers == RegionSet::of([me]));
                homed.for_each(|(_, writers)| *writers = RegionSet::of([table.primary]));
                self.check_settled(me, None)?;
            }
            Change::Remove(name) => {
                let region = table.id_of(&name)?;
                if region == me {
                    return Err(refusal(format_args!(
                        "region {name} is the primary: use QUORATE REGION SWITCH first"
                    )));
                }
                // Only an operator's takeover takes keys from a region that may still serve them (R176).
                if table.previous.iter().any(|rules| rules.names(region))
                    && !is_injected(Bug::RemovalTakesHomedKeys)
                {
                    return Err(refusal(format_args!(
                        "region {name} may still write keys: take it out of QUORATE REGION WRITERS first, or \
                         use TAKEOVER if it is lost"
                    )));
                }
                self.check_settled(me, Some(region))?;
                table.remove(RegionSet::of([region]), me);
            }
            Change::Takeover(names) => {
                let regions = table.set_of(&names)?;
                if regions.contains(me) {
                    return Err(refusal("send TAKEOVER to a region that stays"));
                }
                table.remove(regions, me);
                if takes_primary {
                    // Two regions that take over at once choose different epochs.
                    table.id.epoch =
                        (table.id.epoch / u64::from(SLOTS) + 1) * u64::from(SLOTS) + u64::from(slot_of(me));
                    (table.primary, table.next_id) = (me, table.next_id + SKIPPED_IDS);
                }
            }
        }
        table.id.version += 1;
        Ok((table, added))
    }
}

impl Regions {
    /// The state of a cluster that founds a group.
    fn founded(primary: NewRegion, now_ms: u64) -> Result<Self, CommandError> {
        let (mut regions, mut table) =
            (Self::default(), Table { id: TableId { epoch: 0, version: 1 }, next_id: 1, ..Table::default() });
        (regions.core.group, regions.core.addresses) = (primary.cluster ^ now_ms, primary.addresses.clone());
        table.primary = table.add(primary)?;
        table.rules.set(b"", RegionSet::of([table.primary]));
        regions.core.me = table.primary;
        regions
            .live
            .progress
            .learn(&table, &Header { region: table.primary, closed_ms: now_ms, ..Header::default() });
        regions.refresh();
        Ok(regions)
    }
}

impl Keyspace {
    /// The ID of the cluster that joined the group as this region, while that is a member.
    #[must_use]
    pub fn region_cluster(&self) -> Option<u64> {
        let regions = self.regions()?;
        Some(regions.live.progress.table.member(regions.core.me)?.cluster)
    }

    fn active_regions(&self) -> Result<&Regions, CommandError> {
        let regions = self.regions().ok_or(NO_GROUP)?;
        regions
            .placement
            .is_active()
            .then_some(regions)
            .ok_or_else(|| refusal("this region is still joining, or was removed"))
    }

    /// Changes the table, and sends it in a changeset of its own. Returns the ID of a new region.
    pub(super) fn change_table(&mut self, change: Change) -> Result<RegionId, CommandError> {
        let founded = match &change {
            Change::Add { .. } if self.slot_map.is_some() => {
                return Err(refusal("active-active regions need a cluster with one log"));
            }
            Change::Add { primary, .. } if self.regions().is_none() => {
                Some(Regions::founded(primary.clone(), self.time_ms())?)
            }
            _ => None,
        };
        let regions = founded.as_ref().map_or_else(|| self.active_regions(), Ok)?;
        let (progress, is_takeover) = (&regions.live.progress, matches!(change, Change::Takeover(_)));
        if let Change::Add { region, .. } = &change
            && let Some(member) = progress
                .table
                .members
                .iter()
                .find(|member| (&member.name, member.cluster) == (&region.name, region.cluster))
            && progress.peers[&member.id].received.0 == 0
        {
            // It repeats an interrupted copy.
            return Ok(member.id);
        }
        let (table, added) = progress.changed_table(regions.core.me, change)?;
        if let Some(mut founded) = founded {
            founded.follows_merge_rules = self.level().follows_merge_rules;
            self.observers.regions = Some(Box::new(founded));
            self.meta.sessions.take_last_dropped();
        }
        if is_takeover && !is_injected(Bug::TakeoverReusesTokens) {
            self.skip_tokens_of_lost_region();
        }
        if is_takeover && self.level().follows_merge_rules {
            // Clients retry void requests, which the replay of the lost writes must then skip.
            self.meta.sessions.begin_fork(self.meta.last_token, true);
        }
        let regions = self.observers.regions.as_mut().ok_or(NO_GROUP)?;
        (regions.live.progress.table, regions.core.has_config_changed) = (table, true);
        regions.table_changed();
        self.close_changeset();
        Ok(added)
    }

    /// Stops this region for good. Its changesets after `last` are void.
    pub(super) fn accept_removal(
        &mut self,
        identity: (u64, RegionId),
        last: u64,
    ) -> Result<(), CommandError> {
        self.regions().filter(|regions| regions.identity() == identity).ok_or(NO_GROUP)?;
        self.close_changeset();
        self.install_next(usize::MAX);
        let is_open = |regions: &&mut Box<Regions>| {
            // A removed region gives up listing its void writes if it lacks some.
            regions.exchanges()
                || (regions.has_forked() || regions.is_removed() && last == LAST_UNKNOWN)
                    && regions.follows_merge_rules
        };
        let regions = self.observers.regions.as_mut().filter(is_open).ok_or(NO_GROUP)?;
        if matches!(regions.core.phase, Phase::Active) {
            regions.at_removal = Some(Box::new((regions.live.keys.clone(), regions.checkpoint.clone())));
        }
        regions.core.phase = Phase::Removed { next_void: last.saturating_add(1) };
        regions.discarded.extend(regions.checkpoint.take().into_iter().chain(regions.rebuild.take()));
        regions.discarded.push(crate::state::regions::MergeState {
            keys: std::mem::take(&mut regions.live.keys),
            ..Default::default()
        });
        self.refresh_regions();
        Ok(())
    }

    /// Called in the first entry of a timeline. It may lack changesets that this region has sent or confirmed
    /// (R206).
    pub(crate) fn end_membership_at_fork(&mut self) {
        let member =
            self.regions().filter(|regions| regions.exchanges() && !is_injected(Bug::ForkedRegionServes));
        if let Some(identity) = member.map(|regions| regions.identity()) {
            self.accept_removal(identity, LAST_UNKNOWN).expect("the region is active");
        }
    }

    /// The jobs and captures that a change of the table would stop, each as a phrase. It looks at a limited
    /// number of jobs with CALL.
    #[must_use]
    pub fn stopped_by(&self, change: &Change) -> Vec<String> {
        const JOBS_MAX: usize = 20_000;
        let Some(regions) = self.regions() else { return Vec::new() };
        let (old, progress) = (&regions.live.progress.table, &regions.live.progress);
        let Ok((new, _)) = progress.changed_table(regions.me(), change.clone()) else { return Vec::new() };
        let home = |table: &Table, key: &[u8]| {
            let writers = table.rules.writers(key);
            table.members.iter().map(|member| member.id).find(|id| writers == RegionSet::of([*id]))
        };
        let place =
            |db: usize, key: &[u8]| format!("{} in database {db}", key[..key.len().min(100)].escape_ascii());
        let mut stopped = Vec::new();
        for capture in Capture::all(&self.meta).iter() {
            let (before, after) = (home(old, &capture.key), home(&new, &capture.key));
            if before.is_some() && (after.is_none() || after != before && !regions.follows_merge_rules) {
                stopped.push(format!("the capture into {}", place(capture.db, &capture.key)));
            }
        }
        let placements = [old, &new].map(|table| Placement { table: table.clone(), ..Placement::default() });
        let mut budget = JOBS_MAX;
        for (db, key) in self.timers.keys() {
            let (Some(queue), Some(before)) = (self.queue(*db, key), home(old, key)) else { continue };
            let Some(after) = home(&new, key) else {
                stopped.push(format!("the queue {}", place(*db, key)));
                continue;
            };
            let loses_keys = |job: &&Job| {
                let words = self.job_args(&job.task.text);
                let args = Vec::from_iter(words.iter().map(Vec::as_slice));
                let scopes = resolve_any(&args)
                    .map(|command| placements.each_ref().map(|it| it.scope(command, &args)));
                scopes.is_some_and(|[old, new]| old.regions.contains(before) && !new.regions.contains(after))
            };
            let jobs = queue.jobs_from(0).filter(|job| job.task.caller.is_some() && !job.is_finished());
            if let Some(job) = jobs.take(budget).inspect(|_| budget -= 1).find(loses_keys) {
                stopped.push(format!("the job {} of the queue {}", job.id().escape_ascii(), place(*db, key)));
            }
        }
        stopped.extend(
            (budget == 0).then(|| format!("perhaps jobs beyond the {JOBS_MAX} with CALL that were checked")),
        );
        stopped
    }

    /// Lists the effects of void changesets as conflicts (R160).
    pub(super) fn list_void_writes(
        &mut self,
        changesets: impl Iterator<Item = Changeset>,
    ) -> Result<(), CommandError> {
        let Regions { core, live, conflicts, follows_merge_rules, .. } =
            self.observers.regions.as_deref_mut().ok_or(NO_GROUP)?;
        let Phase::Removed { next_void } = &mut core.phase else { return Err(NO_GROUP) };
        for changeset in changesets {
            if (changeset.region(), changeset.number()) != (core.me, *next_void) {
                continue;
            }
            *next_void += 1;
            let Some(body) = live.buffers.complete(&changeset) else { continue };
            let origin = std::sync::Arc::new(Origin { region: core.me, ..Origin::default() });
            for (db, key, time_ms, bytes) in parse_body(&body).1.filter(|(db, ..)| *db != NOTE_DB) {
                let loser = Effect { origin: origin.clone(), time_ms, bytes: SmallBytes::new(bytes) };
                conflicts.add(
                    Conflict {
                        db,
                        key: Key::new(key),
                        reason: Reason::Void,
                        loser,
                        writes: 1,
                        value: LostValue::None,
                        winner: None,
                    },
                    *follows_merge_rules,
                );
            }
        }
        Ok(())
    }

    pub(super) fn leave_group(&mut self) -> Result<(), CommandError> {
        let regions = self.regions().ok_or(NO_GROUP)?;
        if matches!(regions.core.phase, Phase::Active)
            && regions.live.progress.table.members.iter().any(|member| member.id != regions.core.me)
        {
            return Err(refusal(
                "this region is a member of a group with other regions: remove it, or them, first",
            ));
        }
        if regions.is_joining() {
            self.unrecorded(Self::flush_all);
        }
        self.forget_regions();
        Ok(())
    }
}

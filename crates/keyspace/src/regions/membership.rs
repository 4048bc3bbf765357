//! Changes of the region table.

use quorate_data::error::CommandError;
use quorate_data::types::queue::Job;
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::NO_GROUP;
use super::config::Config;
use crate::command::routing::resolve_any;
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::Capture;
use crate::state::regions::Regions;
use crate::state::regions::changeset::Header;
use crate::state::regions::progress::Progress;
use crate::state::regions::table::{
    Member, Placement, REGIONS_MAX, RegionId, RegionSet, SLOTS, Table, TableId, slot_of,
};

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

/// A key in a message. A long one is cut off.
fn describe_key(db: usize, key: &[u8]) -> String {
    format!("{} in database {db}", key[..key.len().min(100)].escape_ascii())
}

pub(super) fn refusal(text: impl std::fmt::Display) -> CommandError {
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
            let left = writers.without(regions);
            *writers = if left.is_empty() { RegionSet::of([heir]) } else { left };
        }
    }

    /// The only writer of a key, if it has just one.
    fn home_of(&self, key: &[u8]) -> Option<RegionId> {
        let writers = self.rules.writers(key);
        self.members.iter().map(|member| member.id).find(|id| writers == RegionSet::of([*id]))
    }

    fn set_writers(&mut self, prefix: &[u8], names: &[String]) -> Result<(), CommandError> {
        self.rules.set(prefix, self.set_of(names)?);

        if prefix.is_empty() && names.is_empty() {
            return Err(refusal("the empty prefix needs a writer"));
        }
        if self.rules.0.len() > PREFIXES_MAX || prefix.len() > PREFIX_BYTES_MAX {
            return Err(refusal(format_args!(
                "the table has at most {PREFIXES_MAX} prefixes, each of at most {PREFIX_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }

    /// Hands the primary role, and the prefixes that the primary writes alone, to another region.
    fn switch_primary(&mut self, new: RegionId) {
        let old = std::mem::replace(&mut self.primary, new);
        for (_, writers) in &mut self.rules.0 {
            if *writers == RegionSet::of([old]) {
                *writers = RegionSet::of([new]);
            }
        }
    }

    /// Checks that the primary may remove a region without a takeover.
    fn check_removable(&self, region: RegionId, name: &str) -> Result<(), CommandError> {
        if region == self.primary {
            return Err(refusal(format_args!(
                "region {name} is the primary: use QUORATE REGION SWITCH first"
            )));
        }

        // Only an operator's takeover takes keys from a region that may still serve them (R176).
        inject!(RemovalTakesHomedKeys => return Ok(()));
        if self.previous.iter().any(|rules| rules.names(region)) {
            return Err(refusal(format_args!(
                "region {name} may still write keys: take it out of QUORATE REGION WRITERS first, or use \
                 TAKEOVER if it is lost"
            )));
        }
        Ok(())
    }

    /// Removes regions without their consent. Region `me` gets their keys, and the primary role if one had
    /// it.
    fn take_over(&mut self, regions: RegionSet, me: RegionId) -> Result<(), CommandError> {
        if regions.contains(me) {
            return Err(refusal("send TAKEOVER to a region that stays"));
        }

        self.remove(regions, me);
        if regions.contains(self.primary) {
            // The new epoch outranks every table of the old primary. Two regions that take over at once
            // choose different epochs.
            let slots = u64::from(SLOTS);
            self.id.epoch = (self.id.epoch / slots + 1) * slots + u64::from(slot_of(me));
            self.primary = me;
            self.next_id += SKIPPED_IDS;
        }
        Ok(())
    }
}

impl Progress {
    /// Checks that all members but `except` have confirmed the table.
    fn check_settled(&self, me: RegionId, except: Option<RegionId>) -> Result<(), CommandError> {
        let Some(region) = self.unconfirmed(me).find(|region| Some(*region) != except) else { return Ok(()) };
        Err(CommandError::new(format!(
            "TRYAGAIN region {} has not confirmed the last change of the region table. Nothing was changed",
            self.peers[&region].name
        )))
    }

    /// The table after a change that region `me` makes, and the ID of a new region.
    fn changed_table(&self, me: RegionId, change: Change) -> Result<(Table, RegionId), CommandError> {
        let mut table = self.table.clone();
        let takes_primary =
            matches!(&change, Change::Takeover(names) if table.set_of(names)?.contains(table.primary));
        if table.primary != me && !takes_primary {
            return Err(refusal(format_args!(
                "region {} is the primary: send this to one of its nodes",
                self.peers[&table.primary].name
            )));
        }

        // A member follows its old rules until it confirms a table, so new writers must wait for it (R174).
        if self.is_settled(me) {
            table.previous.clear();
        }
        table.previous.push(table.rules.clone());

        let mut added = 0;
        match change {
            Change::Add { region, .. } => {
                self.check_settled(me, None)?;
                added = table.add(region)?;
            }
            Change::Writers(prefix, names) => {
                table.set_writers(&prefix, &names)?;
                self.check_settled(me, None)?;
            }
            Change::Switch(name) => {
                table.switch_primary(table.id_of(&name)?);
                self.check_settled(me, None)?;
            }
            Change::Remove(name) => {
                let region = table.id_of(&name)?;
                table.check_removable(region, &name)?;
                self.check_settled(me, Some(region))?;
                table.remove(RegionSet::of([region]), me);
            }
            // It cannot wait for a confirmation, because the lost regions will send none.
            Change::Takeover(names) => table.take_over(table.set_of(&names)?, me)?,
        }

        table.id.version += 1;
        debug_assert!(table.id > self.table.id, "the other regions follow only a newer table");
        Ok((table, added))
    }

    /// The ID of this cluster if it is a member already, but has sent no changeset.
    fn unstarted_member(&self, region: &NewRegion) -> Option<RegionId> {
        let is_same = |member: &&Member| member.name == region.name && member.cluster == region.cluster;
        let member = self.table.members.iter().find(is_same)?;
        (self.peers[&member.id].received_number() == 0).then_some(member.id)
    }
}

impl Regions {
    /// The state of a cluster that founds a group.
    fn founded(primary: NewRegion, now_ms: u64) -> Result<Self, CommandError> {
        let mut regions = Self::default();
        regions.core.group = primary.cluster ^ now_ms;
        regions.core.addresses = primary.addresses.clone();

        let mut table = Table { id: TableId { epoch: 0, version: 1 }, next_id: 1, ..Table::default() };
        table.primary = table.add(primary)?;
        table.rules.set(b"", RegionSet::of([table.primary]));

        regions.core.me = table.primary;
        let carrier = Header { region: table.primary, closed_ms: now_ms, ..Header::default() };
        regions.live.progress.learn(&table, &carrier);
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
        if !regions.placement.is_active() {
            return Err(refusal("this region is still joining, or was removed"));
        }
        Ok(regions)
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
        let progress = &regions.live.progress;

        if let Change::Add { region, .. } = &change
            && let Some(id) = progress.unstarted_member(region)
        {
            // It repeats an interrupted copy.
            return Ok(id);
        }

        // Nothing has changed before this succeeds, so a refused change founds no group.
        let is_takeover = matches!(change, Change::Takeover(_));
        let (table, added) = progress.changed_table(regions.core.me, change)?;

        if let Some(mut founded) = founded {
            founded.follows_merge_rules = self.level().follows_merge_rules;
            self.observers.regions = Some(Box::new(founded));
            self.meta.sessions.take_last_dropped();
        }
        if is_takeover {
            self.skip_tokens_at_takeover();
            self.fork_sessions_at_takeover();
        }

        // Another member may have later users and functions from a lost primary. The ones of this region
        // would replace them, because they would come with a newer table.
        let is_table_only = is_takeover && self.level().takes_over_table_only;
        let table_only = if is_table_only { Config::encode_table_only(&table) } else { Vec::new() };

        let regions = self.observers.regions.as_mut().ok_or(NO_GROUP)?;
        regions.live.progress.table = table;
        regions.core.has_config_changed |= !is_table_only;
        regions.table_changed();
        self.close_changeset_with(table_only);
        Ok(added)
    }

    /// A lost region may still issue fencing tokens, which must be lower than the new ones (R157).
    fn skip_tokens_at_takeover(&mut self) {
        inject!(TakeoverReusesTokens => return);
        self.skip_tokens_of_lost_region();
    }

    /// Clients retry void requests, which the replay of the lost writes must then skip. From cluster version
    /// 8 on.
    fn fork_sessions_at_takeover(&mut self) {
        if self.level().follows_merge_rules {
            self.meta.sessions.begin_fork(self.meta.last_token, true);
        }
    }

    /// The jobs and captures that a change of the table would stop, each as a phrase. It looks at a limited
    /// number of jobs with CALL.
    #[must_use]
    pub fn stopped_by(&self, change: &Change) -> Vec<String> {
        let Some(regions) = self.regions() else { return Vec::new() };
        let progress = &regions.live.progress;
        let Ok((new, _)) = progress.changed_table(regions.me(), change.clone()) else { return Vec::new() };

        let mut stopped = Vec::new();
        for capture in Capture::all(&self.meta).iter() {
            let Some(before) = progress.table.home_of(&capture.key) else { continue };
            let after = new.home_of(&capture.key);
            // At cluster version 7, only the home has the setting of a capture.
            let goes_on = if regions.follows_merge_rules { after.is_some() } else { after == Some(before) };
            if !goes_on {
                stopped.push(format!("the capture into {}", describe_key(capture.db, &capture.key)));
            }
        }

        self.list_stopped_jobs(&progress.table, &new, &mut stopped);
        stopped
    }

    /// Lists each queue that loses its home, or else its first job whose keys the new home cannot write.
    fn list_stopped_jobs(&self, old: &Table, new: &Table, stopped: &mut Vec<String>) {
        const JOBS_MAX: usize = 20_000;
        let old_placement = Placement { table: old.clone(), ..Placement::default() };
        let new_placement = Placement { table: new.clone(), ..Placement::default() };

        let mut budget = JOBS_MAX;
        for (db, key) in self.timers.keys() {
            let Some(queue) = self.queue(*db, key) else { continue };
            let Some(before) = old.home_of(key) else { continue };
            let Some(after) = new.home_of(key) else {
                stopped.push(format!("the queue {}", describe_key(*db, key)));
                continue;
            };

            let loses_keys = |job: &Job| {
                let words = self.job_args(&job.task.text);
                let args = Vec::from_iter(words.iter().map(Vec::as_slice));
                resolve_any(&args).is_some_and(|command| {
                    old_placement.scope(command, &args).regions.contains(before)
                        && !new_placement.scope(command, &args).regions.contains(after)
                })
            };
            let jobs = queue.jobs_from(0).filter(|job| job.task.caller.is_some() && !job.is_finished());
            for job in jobs.take(budget) {
                budget -= 1;
                if loses_keys(job) {
                    let queue = describe_key(*db, key);
                    stopped.push(format!("the job {} of the queue {queue}", job.id().escape_ascii()));
                    break;
                }
            }
        }

        if budget == 0 {
            stopped.push(format!("perhaps jobs beyond the {JOBS_MAX} with CALL that were checked"));
        }
    }
}

//! The end of a membership: a removed or forked region stops, lists its void writes, and may leave its group.

use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_inject::inject;

use super::NO_GROUP;
use super::membership::refusal;
use crate::state::keyspace::Keyspace;
use crate::state::regions::changeset::{Changeset, parse_body};
use crate::state::regions::conflicts::{Conflict, LostValue, Reason};
use crate::state::regions::effect::{Effect, Origin};
use crate::state::regions::note::NOTE_DB;
use crate::state::regions::table::RegionId;
use crate::state::regions::{LAST_UNKNOWN, MergeState, Phase, Regions};
use crate::state::storage::key::Key;

impl Regions {
    /// Whether it accepts `last` as the number of its last valid changeset.
    fn accepts_last(&self, last: u64) -> bool {
        if self.exchanges() {
            return true;
        }
        // At cluster version 7, the first number is final.
        if !self.follows_merge_rules {
            return false;
        }

        // A removed region gives up listing its void writes if it lacks some.
        let gives_up = self.is_removed() && last == LAST_UNKNOWN;
        self.has_forked() || gives_up
    }
}

impl Keyspace {
    /// Stops this region for good. Its changesets after `last` are void.
    pub(super) fn accept_removal(
        &mut self,
        identity: (u64, RegionId),
        last: u64,
    ) -> Result<(), CommandError> {
        self.regions().filter(|regions| regions.identity() == identity).ok_or(NO_GROUP)?;

        // Only closed changesets are listed, and only the histories have the values of outdated keys.
        self.close_changeset();
        self.install_next(usize::MAX);

        let regions =
            self.observers.regions.as_mut().filter(|regions| regions.accepts_last(last)).ok_or(NO_GROUP)?;
        if regions.exchanges() {
            regions.at_removal = Some(Box::new((regions.live.keys.clone(), regions.checkpoint.clone())));
        }
        regions.core.phase = Phase::Removed { next_void: last.saturating_add(1) };

        // No changeset will arrive any more.
        regions.discarded.extend(regions.checkpoint.take().into_iter().chain(regions.rebuild.take()));
        let keys = std::mem::take(&mut regions.live.keys);
        regions.discarded.push(MergeState { keys, ..MergeState::default() });
        self.refresh_regions();
        Ok(())
    }

    /// Called in the first entry of a timeline. It may lack changesets that this region has sent or confirmed
    /// (R206).
    pub(crate) fn end_membership_at_fork(&mut self) {
        inject!(ForkedRegionServes => return);

        let member = self.regions().filter(|regions| regions.exchanges());
        if let Some(identity) = member.map(Regions::identity) {
            self.accept_removal(identity, LAST_UNKNOWN).expect("the region is active");
        }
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
            // Each is listed once and in order, also if the leader repeats a request.
            if changeset.region() != core.me || changeset.number() != *next_void {
                continue;
            }
            *next_void += 1;

            let Some(body) = live.buffers.complete(&changeset) else { continue };
            let (_, effects) = parse_body(&body);
            let origin = Arc::new(Origin { region: core.me, ..Origin::default() });
            for (db, key, time_ms, bytes) in effects.filter(|(db, ..)| *db != NOTE_DB) {
                let conflict = Conflict {
                    db,
                    key: Key::new(key),
                    reason: Reason::Void,
                    loser: Effect { origin: origin.clone(), time_ms, bytes: SmallBytes::new(bytes) },
                    writes: 1,
                    value: LostValue::None,
                    winner: None,
                };
                conflicts.add(conflict, *follows_merge_rules);
            }
        }
        Ok(())
    }

    /// Makes this cluster a plain one, unless other members still expect its changesets.
    pub(super) fn leave_group(&mut self) -> Result<(), CommandError> {
        let regions = self.regions().ok_or(NO_GROUP)?;
        let has_others =
            regions.live.progress.table.members.iter().any(|member| member.id != regions.core.me);
        if regions.exchanges() && has_others {
            return Err(refusal(
                "this region is a member of a group with other regions: remove it, or them, first",
            ));
        }

        // An incomplete copy is no state that any region has had.
        if regions.is_joining() {
            self.unrecorded(Self::flush_all);
            self.hide_copy_from_history();
        }
        self.forget_regions();
        Ok(())
    }
}

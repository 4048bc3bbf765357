//! Which changesets a merge state has applied, and what follows from that: the fold point, and what all
//! regions have seen.

use std::collections::BTreeMap;

use quorate_data::level::{behaviour, is_known};
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::changeset::{Changeset, Header, Vector, number_in};
use super::effect::Origin;
use super::table::{RegionId, Table};

/// A region is detached only if it lags by more than this.
pub(super) const LAG_MAX_MS: u64 = 2000;
/// An idle region closes a changeset every second. A longer interval than this is a pause.
const PAUSE_MS: u64 = 1200;
/// This many pauses of each region are remembered. Those below `LONG_PAUSE_MS` go first.
const PAUSES_MAX: usize = 64;
const LONG_PAUSE_MS: u64 = 10_000;

/// Whether the fold point waits for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Presence {
    /// It does.
    Attached,
    /// It has gone on without the region, whose further changesets need a rebuild.
    Detached,
    /// The region is no member, and all its valid changesets are applied.
    Gone,
}

/// What is applied of one region, which may be this one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) presence: Presence,
    /// Its last whole changeset. Before the first, this has the number 0 and describes the moment at which it
    /// was added.
    pub(crate) last: Header,
    /// The number and checksum of its last changeset or part.
    pub(crate) received: (u64, u64),
    /// From cluster version 8 on. A snapshot has them in an item of their own.
    #[serde(skip)]
    pub(crate) pauses: Vec<Pause>,
}

/// The first changeset after a time without any. A rollback leaves such a pause, which covers the changesets
/// that it has lost (R206).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Pause {
    pub(crate) number: u64,
    closed_ms: u64,
    length_ms: u64,
}

impl Peer {
    /// The number of its last changeset or part.
    pub(crate) fn received_number(&self) -> u64 {
        let (number, _) = self.received;
        number
    }

    /// Whether a changeset with this number and closing time belongs to another history of the region.
    pub(crate) fn contradicts(&self, (number, closed_ms): (u64, u64)) -> bool {
        // The number 0 is no changeset.
        if number == 0 || self.last.number == 0 {
            return false;
        }

        // Within one history, closing times never decrease.
        let is_out_of_order = |known_number: u64, known_ms: u64| {
            (known_number <= number && known_ms > closed_ms)
                || (known_number >= number && known_ms < closed_ms)
        };
        let mut pauses = self.pauses.as_slice();
        inject!(PausesIgnored => pauses = &[]);
        let contradicts_pause = |pause: &Pause| {
            let before = is_out_of_order(pause.number - 1, pause.closed_ms - pause.length_ms);
            before || is_out_of_order(pause.number, pause.closed_ms)
        };

        pauses.iter().any(contradicts_pause) || is_out_of_order(self.last.number, self.last.closed_ms)
    }

    /// Called with the header of the next whole changeset.
    fn note_pause(&mut self, next: &Header) {
        let length_ms = next.closed_ms.saturating_sub(self.last.closed_ms);
        if length_ms <= PAUSE_MS {
            return;
        }

        if self.pauses.len() >= PAUSES_MAX {
            let oldest_short = self.pauses.iter().position(|pause| pause.length_ms < LONG_PAUSE_MS);
            self.pauses.remove(oldest_short.unwrap_or(0));
        }
        self.pauses.push(Pause { number: self.last.number + 1, closed_ms: next.closed_ms, length_ms });
    }
}

/// The applied changesets of all regions that are or were members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) table: Table,
    pub(crate) peers: BTreeMap<RegionId, Peer>,
    /// The fold point: every effect of an attached region with an earlier time is applied.
    pub(crate) point_ms: u64,
    /// Every effect from the fold point on has seen these changesets (R170).
    pub(crate) stable: Vector,
    /// The next value of `stable`, which holds once the fold point has passed this time.
    candidate: (u64, Vector),
    /// When the rebuild last replaced this state. Any key may have expired before that.
    pub(crate) replaced_ms: u64,
}

impl Progress {
    /// The whole changesets that are applied.
    pub(crate) fn applied(&self) -> Vector {
        self.peers.iter().map(|(region, peer)| (*region, peer.last.number)).collect()
    }

    /// The last whole changeset of a region that is applied, or 0.
    pub(crate) fn number_of(&self, region: RegionId) -> u64 {
        self.peers.get(&region).map_or(0, |peer| peer.last.number)
    }

    /// The last changeset of a region that any other one is known to have applied.
    pub(crate) fn seen_by_any(&self, region: RegionId) -> u64 {
        let others = self.peers.iter().filter(|(other, _)| **other != region);
        others.map(|(_, peer)| number_in(&peer.last.seen, region)).max().unwrap_or(0)
    }

    /// Whether a key that was created after the checkpoint may outlive its deletion in another region. Such a
    /// region lacks the deletion, and shares a later changeset than the checkpoint's with the deleting
    /// region.
    pub(crate) fn may_outlive(&self, deletion: &Origin, checkpoint: &Self) -> bool {
        let of_deleter = |region| {
            if region == deletion.region { deletion.number } else { number_in(&deletion.seen, region) }
        };

        self.attached().any(|(other, last)| {
            let of_other = |region| if region == other { last.number } else { number_in(&last.seen, region) };
            let is_shared_since_checkpoint = |region: &RegionId| {
                of_other(*region).min(of_deleter(*region)) > checkpoint.number_of(*region)
            };
            let lacks_deletion = of_other(deletion.region) < deletion.number;
            lacks_deletion && self.peers.keys().any(is_shared_since_checkpoint)
        })
    }

    pub(crate) fn is(&self, region: RegionId, presence: Presence) -> bool {
        self.peers.get(&region).is_some_and(|peer| peer.presence == presence)
    }

    /// Whether a changeset directly follows the last one of its region.
    pub(crate) fn is_next(&self, header: &Header) -> bool {
        let Some(peer) = self.peers.get(&header.region) else { return false };
        let (number, checksum) = peer.received;
        // The checksum tells a changeset of another history from the one with the same number (R154).
        peer.presence != Presence::Gone && header.number == number + 1 && header.previous == checksum
    }

    /// Whether all changesets are applied that the writes of this one had seen.
    pub(crate) fn has_causes_of(&self, header: &Header) -> bool {
        header.seen.iter().all(|(region, number)| self.number_of(*region) >= *number)
    }

    /// Records that the next changeset of a region is applied.
    pub(crate) fn receive(&mut self, changeset: &Changeset) {
        let Some(peer) = self.peers.get_mut(&changeset.region()) else { return };
        debug_assert_eq!(
            changeset.number(),
            peer.received_number() + 1,
            "changesets are applied without gaps"
        );
        peer.received = (changeset.number(), changeset.checksum());

        // The effects of a large changeset count only with its last part.
        if !changeset.header.is_partial {
            if is_known(changeset.level()) && behaviour(changeset.level()).follows_merge_rules {
                peer.note_pause(&changeset.header);
            }
            peer.last.clone_from(&changeset.header);
        }
    }

    /// Learns the members of a table that came with this changeset, and follows the table if it is newer.
    /// Returns whether it is.
    ///
    /// A new member starts from a copy that contains the changeset, so its effects are later and have seen
    /// it.
    pub(crate) fn learn(&mut self, table: &Table, carrier: &Header) -> bool {
        for member in &table.members {
            self.peers.entry(member.id).or_insert_with(|| {
                let mut seen = carrier.seen.clone();
                seen.insert(carrier.region, carrier.number);
                let last = Header {
                    region: member.id,
                    closed_ms: carrier.closed_ms,
                    seen,
                    addresses: member.addresses.clone(),
                    ..Header::default()
                };
                Peer {
                    name: member.name.clone(),
                    presence: Presence::Attached,
                    last,
                    // Its first changeset names its cluster in place of a predecessor.
                    received: (0, member.cluster),
                    pauses: Vec::new(),
                }
            });
        }

        let is_newer = table.id > self.table.id;
        if is_newer {
            self.table = table.clone();
        }
        is_newer
    }

    /// The members other than `me` that have not confirmed the table.
    pub(crate) fn unconfirmed(&self, me: RegionId) -> impl Iterator<Item = RegionId> {
        let has_confirmed =
            |id: &RegionId| self.peers.get(id).is_some_and(|peer| peer.last.table >= self.table.id);
        self.table.members.iter().map(|member| member.id).filter(move |id| *id != me && !has_confirmed(id))
    }

    /// Whether all members follow the table, and all their writes under earlier tables are applied.
    pub(crate) fn is_settled(&self, me: RegionId) -> bool {
        self.unconfirmed(me).next().is_none()
    }

    fn attached(&self) -> impl Iterator<Item = (RegionId, &Header)> + Clone {
        let attached = self.peers.iter().filter(|(_, peer)| peer.presence == Presence::Attached);
        attached.map(|(region, peer)| (*region, &peer.last))
    }

    /// Advances the fold point and the stable vector.
    pub(crate) fn advance(&mut self, me: RegionId) {
        self.end_removed_regions(me);

        // No region writes an effect before the closing time of its last changeset.
        let closings = self.attached().map(|(_, last)| last.closed_ms);
        let Some(first_ms) = closings.clone().min() else { return };
        let last_ms = closings.fold(first_ms, u64::max);
        self.point_ms = self.point_ms.max(first_ms);

        // What all regions have seen is not stable at once: their effects up to `last_ms` may predate that,
        // and are still to be folded (R170).
        let (candidate_ms, _) = self.candidate;
        if self.point_ms > candidate_ms {
            let next = (last_ms, self.seen_by_all());
            (_, self.stable) = std::mem::replace(&mut self.candidate, next);
        }
        inject!(MarksDroppedEarly => self.stable = self.applied());
    }

    /// The changesets that this state and all attached regions have applied.
    fn seen_by_all(&self) -> Vector {
        let seen_of = |(region, peer): (&RegionId, &Peer)| {
            let others = self.attached().filter(|(other, _)| other != region);
            let seen = others.map(|(_, last)| number_in(&last.seen, *region));
            (*region, seen.fold(peer.last.number, u64::min))
        };
        self.peers.iter().map(seen_of).collect()
    }

    /// A removed region's last changeset is the last one that any member had seen when it confirmed the
    /// removal (R158).
    fn end_removed_regions(&mut self, me: RegionId) {
        let members = || self.table.members.iter().filter_map(|member| self.peers.get(&member.id));
        // In a rebuild, this region's own changesets arrive like those of others.
        if self.table.member(me).is_none() || members().any(|peer| peer.last.table < self.table.id) {
            return;
        }

        let is_over = |(region, peer): &(&RegionId, &Peer)| {
            self.table.member(**region).is_none()
                && peer.presence != Presence::Gone
                && members().all(|member| number_in(&member.last.seen, **region) <= peer.last.number)
        };
        for region in Vec::from_iter(self.peers.iter().filter(is_over).map(|(region, _)| *region)) {
            self.set_presence(region, Presence::Gone);
        }
    }

    pub(crate) fn set_presence(&mut self, region: RegionId, presence: Presence) {
        self.peers.entry(region).and_modify(|peer| peer.presence = presence);
    }

    /// The attached regions that hold the fold point far back, furthest first.
    pub(crate) fn laggards(&self) -> Vec<RegionId> {
        let newest_ms = self.attached().map(|(_, last)| last.closed_ms).max().unwrap_or(0);
        let mut laggards =
            Vec::from_iter(self.attached().filter(|(_, last)| last.closed_ms + LAG_MAX_MS < newest_ms));
        laggards.sort_by_key(|(_, last)| last.closed_ms);
        laggards.into_iter().map(|(region, _)| region).collect()
    }

    /// Whether changesets of a removed region may still arrive.
    pub(crate) fn has_leaving(&self) -> bool {
        self.peers
            .iter()
            .any(|(region, peer)| peer.presence != Presence::Gone && self.table.member(*region).is_none())
    }

    pub(crate) fn has_detached(&self) -> bool {
        self.peers.values().any(|peer| peer.presence == Presence::Detached)
    }
}

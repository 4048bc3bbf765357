//! The region table: the member regions, and which of them write each key prefix.

use quorate_inject::inject;
use serde::{Deserialize, Serialize};

/// Identifies a region within its group. An ID is never reused, and the IDs of members differ in their
/// [slot](slot_of).
pub type RegionId = u32;

/// The most regions in a group.
pub const REGIONS_MAX: usize = 5;
/// The number of slots.
pub(crate) const SLOTS: u32 = u8::BITS;

/// The bit of a region in a [`RegionSet`]. It is also the remainder of the fencing tokens that the region
/// issues.
pub(crate) fn slot_of(region: RegionId) -> u32 {
    region % SLOTS
}

/// A set of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegionSet(pub(crate) u8);

impl RegionSet {
    pub(crate) const ALL: Self = Self(u8::MAX);

    pub(crate) fn of(regions: impl IntoIterator<Item = RegionId>) -> Self {
        Self(regions.into_iter().fold(0, |set, region| set | (1 << slot_of(region))))
    }

    pub(crate) fn contains(self, region: RegionId) -> bool {
        (self.0 >> slot_of(region)) & 1 == 1
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }

    /// Whether it has several regions.
    pub(crate) fn is_shared(self) -> bool {
        self.0.count_ones() > 1
    }
}

/// Orders the versions of the table. A takeover from the primary region starts a new epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableId {
    /// The epoch.
    pub epoch: u64,
    /// The number of changes.
    pub version: u64,
}

/// A member region.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: RegionId,
    pub(crate) name: String,
    /// The ID of its cluster.
    pub(crate) cluster: u64,
    /// Its client addresses when it joined. Its changesets carry the current ones.
    pub(crate) addresses: Vec<String>,
}

/// Prefixes with their writers, longest first. The last prefix is empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rules(pub(crate) Vec<(Vec<u8>, RegionSet)>);

impl Rules {
    /// The writers of the longest prefix of a key.
    pub(crate) fn writers(&self, key: &[u8]) -> RegionSet {
        self.0
            .iter()
            .find(|(prefix, _)| key.starts_with(prefix))
            .map_or(RegionSet(0), |(_, writers)| *writers)
    }

    /// Sets the writers of a prefix. The empty set removes the prefix.
    pub(crate) fn set(&mut self, prefix: &[u8], writers: RegionSet) {
        self.0.retain(|(other, _)| other != prefix);
        if !writers.is_empty() {
            // The longest prefix comes first, so that the first match is the best one.
            let at = self.0.partition_point(|(other, _)| (prefix.len(), &**other) < (other.len(), prefix));
            self.0.insert(at, (prefix.to_vec(), writers));
        }
    }

    /// Whether a region writes any prefix.
    pub(crate) fn names(&self, region: RegionId) -> bool {
        self.0.iter().any(|(_, writers)| writers.contains(region))
    }
}

/// The region table. Only the primary region changes it, or the region that takes over from the primary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) id: TableId,
    pub(crate) primary: RegionId,
    /// No earlier member has an ID from this one on.
    pub(crate) next_id: RegionId,
    pub(crate) members: Vec<Member>,
    pub(crate) rules: Rules,
    /// The earlier rules that a member may still follow until it has confirmed this table.
    pub(crate) previous: Vec<Rules>,
}

impl Table {
    pub(crate) fn member(&self, id: RegionId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Whether a region serves its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Service {
    #[default]
    Joining,
    /// The table is settled once all members have confirmed it.
    Active {
        is_settled: bool,
    },
    Removed,
    /// Like `Removed`, but the other regions may not know. From cluster version 8 on, because scripts see the
    /// text of the error.
    Forked,
}

/// Decides in which region a command runs.
#[derive(Debug, Default)]
pub struct Placement {
    pub(crate) me: RegionId,
    pub(crate) table: Table,
    pub(crate) service: Service,
    /// Of several writers, only one runs the requests of a ONCE session (R208).
    pub(crate) routes_sessions: bool,
    /// In a new primary region: a member that may have later users, functions or indexes.
    pub(crate) awaited: Option<RegionId>,
}

/// The regions in which a command or a transaction may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope {
    pub(crate) regions: RegionSet,
    /// This region is among them only once the table is settled.
    pub(crate) waits: bool,
    /// The writers of one of its keys are changing.
    is_changing: bool,
    /// It changes users, functions or indexes.
    pub(crate) defines: bool,
    /// The slot of the region that has opened its ONCE session.
    session: Option<u32>,
}

impl Scope {
    /// The scope of a command without keys.
    pub const ANYWHERE: Self =
        Self { regions: RegionSet::ALL, waits: false, is_changing: false, defines: false, session: None };

    /// The scope of a command that must run in this region.
    #[must_use]
    pub fn only(region: RegionId) -> Self {
        Self { regions: RegionSet::of([region]), ..Self::ANYWHERE }
    }

    /// This scope, for a command that changes users, functions or indexes.
    pub(crate) fn defining(self) -> Self {
        Self { defines: true, ..self }
    }

    /// The scope of a request of this ONCE session.
    pub(crate) fn of_session(token: u64) -> Self {
        Self { session: Some((token % u64::from(SLOTS)) as u32), ..Self::ANYWHERE }
    }

    /// The intersection of two scopes.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            regions: RegionSet(self.regions.0 & other.regions.0),
            waits: self.waits || other.waits,
            is_changing: self.is_changing || other.is_changing,
            defines: self.defines || other.defines,
            session: self.session.or(other.session),
        }
    }
}

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// In this region.
    Here,
    /// In this region, once the former writers of its keys have confirmed that they have stopped (R174). A
    /// change of users, functions or indexes waits for the members to confirm a takeover from the primary.
    Wait,
    /// In another region.
    Region(RegionId),
    /// Its keys have no writer in common.
    Nowhere,
}

impl Placement {
    /// This region.
    #[must_use]
    pub fn me(&self) -> RegionId {
        self.me
    }

    /// The version of the table.
    #[must_use]
    pub fn table_id(&self) -> TableId {
        self.table.id
    }

    /// The scope of a read or a write of one key. Any region reads a shared key from its own copy.
    #[must_use]
    pub fn scope_of_key(&self, key: &[u8], writes: bool) -> Scope {
        let regions = self.table.rules.writers(key);
        if !writes && regions.is_shared() {
            return Scope::ANYWHERE;
        }

        // A former writer may go on at once, unless it becomes the home of a key that others may still
        // write (R174).
        let may_go_on = |before: RegionSet| {
            let becomes_home = before.is_shared() && !regions.is_shared();
            before == regions || (before.contains(self.me) && !becomes_home)
        };
        let is_changing = self.may_have_other_writers(key, regions);
        let waits = is_changing && !self.table.previous.iter().all(|rules| may_go_on(rules.writers(key)));
        Scope { regions, waits, is_changing, ..Scope::ANYWHERE }
    }

    /// Whether some member may still follow rules by which a key has other writers than these.
    fn may_have_other_writers(&self, key: &[u8], writers: RegionSet) -> bool {
        inject!(NewHomeDoesNotWait => return false);
        self.service == Service::Active { is_settled: false }
            && self.table.previous.iter().any(|rules| rules.writers(key) != writers)
    }

    /// Where a command with this scope runs. A region that does not serve refuses the command itself.
    ///
    /// A ONCE request runs in the region of its session, or else in the first one that can run it. A retry
    /// then finds its result there.
    #[must_use]
    pub fn destination(&self, scope: Scope) -> Destination {
        if !self.is_active() {
            return Destination::Here;
        }

        let able =
            || self.table.members.iter().map(|member| member.id).filter(|id| scope.regions.contains(*id));
        let chosen = match scope.session {
            Some(slot) => able().find(|id| slot_of(*id) == slot),
            None => scope.regions.contains(self.me).then_some(self.me),
        };

        match chosen.or_else(|| able().next()) {
            None => Destination::Nowhere,
            Some(region) if region != self.me => Destination::Region(region),
            Some(_) if scope.waits => Destination::Wait,
            Some(_) if scope.defines && self.awaited.is_some() => Destination::Wait,
            // The result of an earlier attempt may still be on its way from a former writer (R208).
            Some(_) if scope.is_changing && scope.session.is_some() => Destination::Wait,
            Some(_) => Destination::Here,
        }
    }

    /// Whether this region could run a command with this scope, were it not for its ONCE session.
    #[must_use]
    pub fn follows_session(&self, scope: Scope) -> bool {
        scope.session.is_some() && scope.regions.contains(self.me)
    }

    /// Whether some member cannot run a command with this scope.
    pub(crate) fn is_forwardable(&self, scope: Scope) -> bool {
        self.table.members.iter().any(|member| !scope.regions.contains(member.id))
    }

    /// Whether this region is a member that has its data.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.service, Service::Active { .. })
    }

    /// Whether this region may write a key now.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.is_active() && self.destination(self.scope_of_key(key, true)) == Destination::Here
    }

    /// Whether a key has several writers.
    pub(crate) fn is_shared(&self, key: &[u8]) -> bool {
        self.table.rules.writers(key).is_shared()
    }

    /// Whether this region is the only writer of a key now.
    pub(crate) fn is_home(&self, key: &[u8]) -> bool {
        self.may_write(key) && !self.is_shared(key)
    }
}

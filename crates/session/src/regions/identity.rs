//! Decides whether both ends of a link are the members that they claim to be (R206).
//!
//! Each end tells the other its position in the changesets of every region. A region that has not written
//! what the other has of it was rolled back or is a copy. It then ends its membership, as does a region whose
//! timeline has forked since it joined. If that is true of both ends, or if they have different histories of
//! a third region, they refuse the link, and an operator chooses one.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use quorate_env::timeout;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{LAST_UNKNOWN, Position, RegionId, Regions, Request};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_resp::Value;

use super::link::{LINK_TIMEOUT, Link, is_unknown_request};
use crate::node::Node;

/// How long a node tries to learn the latest state of its own region.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// A region is in contact with this one if a changeset of it has arrived that is at most this old.
const CONTACT_MS: u64 = 5000;
/// As the region that a caller expects.
pub(crate) const ANY_REGION: RegionId = 0;

pub(crate) const OTHER_GROUP: CommandError =
    CommandError::fixed("ERR this node is not in the caller's group of regions");
const OTHER_REGION: CommandError =
    CommandError::fixed("ERR this node belongs to another region of the group");
pub(super) const NO_MEMBER: CommandError =
    CommandError::fixed("ERR this region was removed, recovered or rolled back, and has not joined again");
const NO_QUORUM: CommandError =
    CommandError::fixed("TRYAGAIN this node cannot reach the leader of its region");

/// Ends the error for a link whose ends cannot both stay members.
pub(super) const DIVERGED: &str = "which was rolled back or copied";

/// The numbers that `MEMBER` has for each region.
pub(crate) const POSITION_WORDS: usize = 5;

fn put_position(region: RegionId, Position { received, closed }: Position) -> [u64; POSITION_WORDS] {
    [region.into(), received.0, received.1, closed.0, closed.1]
}

pub(crate) fn take_position(
    [region, number, checksum, whole, closed_ms]: [u64; POSITION_WORDS],
) -> (RegionId, Position) {
    (region as RegionId, Position { received: (number, checksum), closed: (whole, closed_ms) })
}

/// What a region knows of the region that has called it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    /// It is a member, or has joined too recently to be known.
    Member,
    /// It is removed, and the members have yet to agree on its last changeset.
    Leaving,
    /// It is removed, and the position is that of its last valid changeset.
    Removed,
}

/// What the answering region knows of one region.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Known {
    pub(crate) position: Position,
    pub(crate) is_member: bool,
    /// The caller has another history of it.
    pub(crate) differs: bool,
}

/// The reply to `MEMBER`.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// The region that answers, or [`ANY_REGION`] if it does not tell.
    pub(crate) region: RegionId,
    pub(crate) membership: Membership,
    /// Release b60eeed tells only the last changeset of a removed caller, without its checksum and its time.
    pub(crate) regions: BTreeMap<RegionId, Known>,
}

impl Answer {
    /// That of a node which knows nothing against the caller.
    fn plain(region: RegionId) -> Self {
        Self { region, membership: Membership::Member, regions: BTreeMap::new() }
    }

    pub(crate) fn of(&self, region: RegionId) -> Known {
        self.regions.get(&region).copied().unwrap_or_default()
    }

    pub(crate) fn numbers(&self) -> Vec<i64> {
        let regions = self.regions.iter().flat_map(|(region, known)| {
            put_position(*region, known.position)
                .into_iter()
                .chain([known.is_member, known.differs].map(u64::from))
        });
        [self.region.into(), self.membership as u64]
            .into_iter()
            .chain(regions)
            .map(u64::cast_signed)
            .collect()
    }

    fn parse(reply: &Value) -> Option<Self> {
        let numbers = reply.as_array()?.iter().map(|number| number.as_int().map(i64::cast_unsigned));
        let numbers = numbers.collect::<Option<Vec<_>>>()?;
        let (&[region, membership], rest) = numbers.split_first_chunk()?;
        let membership =
            *[Membership::Member, Membership::Leaving, Membership::Removed].get(membership as usize)?;
        let known = |&[position @ .., is_member, differs]: &[u64; POSITION_WORDS + 2]| {
            let (region, position) = take_position(position);
            (region, Known { position, is_member: is_member == 1, differs: differs == 1 })
        };
        Some(Self {
            region: region as RegionId,
            membership,
            regions: rest.as_chunks().0.iter().map(known).collect(),
        })
    }
}

impl Node {
    /// The term of the last recovery or restore of this cluster, or 0.
    pub(super) fn fork_term(&self) -> u64 {
        self.cluster.consensus().identity().timeline().lineage.ordered
    }

    /// Identifies this cluster and its timeline in the region table.
    pub(crate) fn timeline_id(&self) -> u64 {
        self.cluster.consensus().identity().cluster() ^ self.fork_term()
    }

    /// Whether the timeline of this cluster has forked since it joined. Below cluster version 8, apply does
    /// not notice that.
    pub(super) fn has_forked_timeline(&self) -> bool {
        self.fork_term() > 0
            && self.replica.with_keyspace(Keyspace::region_cluster).is_some_and(|id| id != self.timeline_id())
            && !is_injected(Bug::ForkedRegionServes)
    }

    /// Checks that this node may serve other regions.
    pub(crate) fn check_member(&self) -> Result<(), CommandError> {
        let is_active = self.placement().ok_or(OTHER_GROUP)?.is_active();
        if is_active && !self.has_forked_timeline() { Ok(()) } else { Err(NO_MEMBER) }
    }

    /// Makes this region refuse commands on keys until it joins again.
    pub(super) async fn end_membership(&self, cause: &str) {
        let Some((identity, true)) = self.with_regions(|regions| (regions.identity(), regions.exchanges()))
        else {
            return;
        };
        tracing::error!("this region is no member of its group any more, because {cause}");
        // After a failure, the next check finds the same cause.
        let _ = self.request_in_region(&Request::Removed { identity, last: LAST_UNKNOWN }, &[]).await;
    }

    /// Whether this region has written the changesets up to a position. True if that cannot be told any more.
    pub(super) fn has_written(&self, position: Position) -> bool {
        let (me, (number, checksum)) = (self.me(), position.received);
        let own =
            self.with_regions(|regions| (regions.received_of(me), regions.has_other_history(me, position)));
        let Some((own, false)) = own.filter(|(own, _)| position.closed.0 <= own.0) else { return false };
        if number == 0 || number >= own.0 {
            return number == 0 || (number, checksum) == own;
        }
        !self.follows_other_changeset(me, position)
    }

    /// Whether this node retains the changeset after a position, and that has another predecessor.
    fn follows_other_changeset(&self, region: RegionId, position: Position) -> bool {
        let (number, checksum) = position.received;
        self.changesets.read(region, number + 1, 1).first().is_some_and(|next| next.previous() != checksum)
    }

    /// Whether a position is known to belong to another history of a region. Cluster version 7 records no
    /// pauses, so it needs the checksums.
    fn has_other_history(&self, regions: &Regions, region: RegionId, position: Position) -> bool {
        let (own, other) = (regions.received_of(region), position.received);
        // After a JOIN, the node may still have later changesets, which are void.
        let is_stored = || regions.retained().get(&region).is_some_and(|(_, last)| other.0 < *last);
        regions.has_other_history(region, position)
            || other.0 > 0
                && (own.0 == other.0 && own != other
                    || !regions.records_pauses()
                        && is_stored()
                        && self.follows_other_changeset(region, position))
    }

    /// Whether another region has changesets of this one that it has not written. This node may lag, so it
    /// checks twice.
    async fn lacks_history(&self, position: Position) -> Result<bool, CommandError> {
        if self.has_written(position) || is_injected(Bug::LinkTrustsAddress) {
            return Ok(false);
        }
        let identity = self.with_regions(Regions::identity);
        timeout(CATCH_UP_TIMEOUT, self.replica.catch_up()).await.map_err(|_| NO_QUORUM)?;
        (self.with_regions(Regions::identity) == identity)
            .then(|| !self.has_written(position))
            .ok_or(NO_MEMBER)
    }

    /// Called when `other` has changesets of this region that it has not written. While that region is in
    /// contact with this one, the claim comes from a copy of it.
    async fn end_as_copy(&self, other: RegionId) -> CommandError {
        let position =
            self.with_regions(|regions| regions.positions().find(|(region, _)| *region == other)).flatten();
        if position.is_some_and(|(_, position)| position.closed.1 + CONTACT_MS > self.now_ms()) {
            return CommandError::new(format!(
                "TRYAGAIN the two ends have another history of one region, {DIVERGED}"
            ));
        }
        self.end_membership(
            "another region has writes of it that it lacks: it was rolled back, or is a copy",
        )
        .await;
        NO_MEMBER
    }

    /// Answers `MEMBER`. The caller expects the region `wanted`. With `is_verified`, it has found its own
    /// history in order.
    pub(crate) async fn answer_caller(
        &self,
        (group, caller): (u64, RegionId),
        wanted: RegionId,
        is_verified: bool,
        positions: &BTreeMap<RegionId, Position>,
    ) -> Result<Answer, CommandError> {
        let own = self.with_regions(|regions| (regions.identity(), regions.is_joining()));
        let ((_, me), _) =
            own.filter(|((own, _), is_joining)| *own == group && !is_joining).ok_or(OTHER_GROUP)?;
        if ![ANY_REGION, me].contains(&wanted) {
            return Err(OTHER_REGION);
        }
        // The nodes of a removed region still fetch its changesets from each other.
        if caller == me {
            return Ok(Answer::plain(me));
        }
        self.check_member()?;
        let of_caller = |region| positions.get(&region).copied().unwrap_or_default();
        let lacks_history = self.lacks_history(of_caller(me)).await?;
        // A region that has taken over stays a member, whatever the removed one has of it.
        if lacks_history
            && is_verified
            && self.with_regions(|regions| regions.was_removed(caller)) == Some(false)
        {
            return Err(self.end_as_copy(caller).await);
        }
        let answer = self.with_regions(|regions| {
            let is_leaving =
                |region| regions.was_removed(region) && regions.last_of_removed(region).is_none();
            let membership = match regions.was_removed(caller) {
                false => Membership::Member,
                true if regions.applied().into_keys().any(is_leaving) => Membership::Leaving,
                true => Membership::Removed,
            };
            let known = |(region, position)| {
                let differs = if region == me {
                    lacks_history
                } else {
                    self.has_other_history(regions, region, of_caller(region))
                };
                (region, Known { position, is_member: regions.is_member(region), differs })
            };
            Answer { region: me, membership, regions: regions.positions().map(known).collect() }
        });
        answer.ok_or(OTHER_GROUP)
    }
}

impl Link {
    /// Connects to a node of the group that belongs to `wanted`.
    pub(crate) async fn connect_to_region(
        node: &Node,
        addresses: &[String],
        wanted: RegionId,
    ) -> io::Result<(Self, Answer)> {
        Self::connect_checked(node, addresses, async |link| {
            link.ask_membership(node, wanted);
            match link.membership(node).await {
                Err(error) if is_unknown_request(&error) => link.probe_released(node, wanted).await,
                Err(_) if is_injected(Bug::LinkTrustsAddress) => Ok(Answer::plain(wanted)),
                answer => answer,
            }
        })
        .await
    }

    /// Queues `MEMBER`.
    pub(super) fn ask_membership(&mut self, node: &Node, wanted: RegionId) {
        self.send_member(node, wanted, false);
    }

    fn send_member(&mut self, node: &Node, wanted: RegionId, is_verified: bool) {
        self.asked_as = node.with_regions(Regions::identity);
        let numbers = node.with_regions(|regions| {
            let positions = Vec::from_iter(regions.positions().map(|(region, at)| put_position(region, at)));
            let head = [
                regions.group(),
                regions.me().into(),
                wanted.into(),
                is_verified.into(),
                positions.len() as u64,
            ];
            [&head, positions.as_flattened()].concat()
        });
        let addresses = if node.replica.leads() && node.check_member().is_ok() {
            node.region_addresses()
        } else {
            Vec::new()
        };
        let numbers = numbers.unwrap_or(vec![0; 5]).into_iter().map(|number| number.to_string());
        self.send_request(&Vec::from_iter(["MEMBER".to_owned()].into_iter().chain(numbers).chain(addresses)));
    }

    /// Receives the reply to `MEMBER`. Fails if it shows that either end was rolled back, unless that is
    /// known.
    pub(super) async fn membership(&mut self, node: &Node) -> io::Result<Answer> {
        let reply = self.receive_result(LINK_TIMEOUT + CATCH_UP_TIMEOUT).await?;
        let mut answer =
            Answer::parse(&reply).ok_or_else(|| io::Error::other("the reply to MEMBER is damaged"))?;
        if node.with_regions(Regions::identity) != self.asked_as {
            return Err(io::Error::other("this region has joined again meanwhile"));
        }
        for (region, known) in answer.regions.iter_mut().filter(|(region, _)| **region != answer.region) {
            known.differs |=
                node.with_regions(|it| node.has_other_history(it, *region, known.position)) == Some(true);
        }
        if node.with_regions(|regions| regions.exchanges() && !regions.was_removed(answer.region))
            == Some(true)
        {
            self.check_histories(node, &answer).await?;
        }
        Ok(answer)
    }

    async fn check_histories(&mut self, node: &Node, answer: &Answer) -> io::Result<()> {
        let (me, failed) = (node.me(), |error: CommandError| io::Error::other(error.text().to_owned()));
        let lacks_history = node.lacks_history(answer.of(me).position).await.map_err(failed)?;
        let differs = |region: &RegionId| {
            *region != me && answer.of(*region).differs && answer.membership == Membership::Member
        };
        match (lacks_history, differs(&answer.region)) {
            (true, false) => return Err(failed(node.end_as_copy(answer.region).await)),
            (false, true) => {
                self.send_member(node, answer.region, true);
                self.receive_result(LINK_TIMEOUT + CATCH_UP_TIMEOUT).await?;
            }
            _ => {}
        }
        answer.regions.keys().copied().find(differs).map_or(Ok(()), |region| {
            let name = node.with_regions(|regions| regions.name_of(region)).unwrap_or_default();
            Err(io::Error::other(format!("it has another history of region {name}, {DIVERGED}")))
        })
    }

    /// Learns what it can from a node of release b60eeed. Its `POSITION` is 0 outside of a group, and its
    /// `PULL` checks the group.
    async fn probe_released(&mut self, node: &Node, wanted: RegionId) -> io::Result<Answer> {
        self.is_released = true;
        let state =
            |regions: &Regions| (regions.identity(), regions.exchanges(), regions.applied_of(wanted).max(1));
        let ((group, me), exchanges, from) = node.with_regions(state).unwrap_or_default();
        let mut answer = Answer::plain(wanted);
        if !exchanges || wanted == ANY_REGION || self.call(&[b"POSITION"]).await?.as_int() == Some(0) {
            let numbers = [group, me.into(), wanted.into(), from].map(|number| number.to_string());
            self.send_request(&[&["PULL".to_owned()], &numbers[..]].concat());
            if let Some([Value::Int(last)]) = self.receive_result(LINK_TIMEOUT).await?.as_array() {
                answer.membership = Membership::Removed;
                answer.regions.entry(me).or_default().position.closed.0 = last.unsigned_abs();
            }
        }
        Ok(answer)
    }
}

//! Decides whether both ends of a link are the members that they claim to be (R206).
//!
//! Each end tells the other the number and the checksum of the last changeset that it has from it. A region that has not written that
//! changeset was rolled back or is a copy. It then ends its membership, as does a region whose timeline has forked since it joined.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use quorate_env::timeout;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{LAST_UNKNOWN, RegionId, Regions, Request};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_resp::Value;

use super::link::{LINK_TIMEOUT, Link, is_unknown_request};
use crate::node::Node;

/// How long a node tries to learn the latest state of its own region.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// As the region that a caller expects.
pub(crate) const ANY_REGION: RegionId = 0;

pub(crate) const OTHER_GROUP: CommandError =
    CommandError::fixed("ERR this node is not in the caller's group of regions");
const OTHER_REGION: CommandError =
    CommandError::fixed("ERR this node belongs to another region of the group");
const NO_MEMBER: CommandError =
    CommandError::fixed("ERR this region was removed, recovered or rolled back, and has not joined again");
const NO_QUORUM: CommandError =
    CommandError::fixed("TRYAGAIN this node cannot reach the leader of its region");

/// The number and the checksum of a changeset.
pub(crate) type Position = (u64, u64);

/// What a region knows of the region that has called it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Membership {
    /// It is a member, or has joined too recently to be known.
    Member,
    /// It is removed, and the members have yet to agree on its last changeset.
    Leaving,
    /// It is removed, and the position is that of its last valid changeset. The checksum is 0 if it is unknown.
    Removed,
}

/// The reply to `MEMBER`.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// The region that answers, or [`ANY_REGION`] if it does not tell.
    pub(crate) region: RegionId,
    pub(crate) membership: Membership,
    pub(crate) position: Position,
    /// For a removed caller: the last valid changeset of each region, or `u64::MAX` for a member. `None` if it does not tell.
    pub(crate) valid: Option<BTreeMap<RegionId, u64>>,
}

impl Answer {
    /// That of a node which knows nothing against the caller.
    fn plain(region: RegionId) -> Self {
        Self { region, membership: Membership::Member, position: (0, 0), valid: None }
    }

    pub(crate) fn numbers(&self) -> Vec<i64> {
        let valid = self.valid.iter().flatten().flat_map(|(region, last)| [(*region).into(), *last as i64]);
        let head =
            [self.region.into(), self.membership as i64, self.position.0 as i64, self.position.1 as i64];
        head.into_iter().chain(valid).collect()
    }

    fn parse(reply: &Value) -> Option<Self> {
        let numbers = reply.as_array()?.iter().map(Value::as_int).collect::<Option<Vec<_>>>()?;
        let (&[region, membership, number, checksum], rest) = numbers.split_first_chunk()?;
        let membership =
            *[Membership::Member, Membership::Leaving, Membership::Removed].get(membership as usize)?;
        let valid = Some(
            rest.as_chunks().0.iter().map(|&[region, last]| (region as RegionId, last as u64)).collect(),
        );
        Some(Self {
            region: region as RegionId,
            membership,
            position: (number as u64, checksum as u64),
            valid,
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

    /// Whether the timeline of this cluster has forked since it joined. Below cluster version 8, apply does not notice that.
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

    /// Whether this region has written a changeset with this number and checksum. True if that cannot be told any more.
    pub(super) fn has_written(&self, (number, checksum): Position) -> bool {
        let Some((me, own)) = self.with_regions(|regions| (regions.me(), regions.received_of(regions.me())))
        else {
            return false;
        };
        if number == 0 || number >= own.0 {
            return number == 0 || (number, checksum) == own;
        }
        let next = self.changesets.read(me, number + 1, 1);
        next.first().is_none_or(|next| next.previous() == checksum)
    }

    /// Checks what another region has of this one, and ends the membership if this one has not written that.
    async fn check_history(&self, position: Position) -> Result<(), CommandError> {
        if self.has_written(position) || is_injected(Bug::LinkTrustsAddress) {
            return Ok(());
        }
        let identity = self.with_regions(Regions::identity);
        timeout(CATCH_UP_TIMEOUT, self.replica.catch_up()).await.map_err(|_| NO_QUORUM)?;
        if self.has_written(position) {
            return Ok(());
        }
        if self.with_regions(Regions::identity) == identity {
            self.end_membership(
                "another region has writes of it that it lacks: it was rolled back, or is a copy",
            )
            .await;
        }
        Err(NO_MEMBER)
    }

    /// Answers `MEMBER`. The caller expects the region `wanted`, and has this position of it.
    pub(crate) async fn answer_caller(
        &self,
        (group, caller): (u64, RegionId),
        wanted: RegionId,
        positions: &[(RegionId, Position)],
    ) -> Result<Answer, CommandError> {
        let own = self.with_regions(|regions| (regions.identity(), regions.is_joining()));
        let ((_, me), _) =
            own.filter(|((own, _), is_joining)| *own == group && !is_joining).ok_or(OTHER_GROUP)?;
        if ![ANY_REGION, me].contains(&wanted) {
            return Err(OTHER_REGION);
        }
        // The nodes of a removed region still fetch its changesets from each other.
        if caller != me {
            self.check_member()?;
            // A region that has taken over stays a member, whatever the removed one has of it.
            let is_removed = self.with_regions(|regions| regions.was_removed(caller)) == Some(true);
            for (_, position) in positions.iter().filter(|(region, _)| *region == me && !is_removed) {
                self.check_history(*position).await?;
            }
        }
        let answer = self.with_regions(|regions| {
            let received = regions.received_of(caller);
            let is_leaving =
                |region| regions.was_removed(region) && regions.last_of_removed(region).is_none();
            let (membership, position) = match regions.last_of_removed(caller) {
                _ if caller == me => (Membership::Member, (0, 0)),
                Some(_) if regions.applied().into_keys().any(is_leaving) => (Membership::Leaving, received),
                Some(last) => (Membership::Removed, if last == received.0 { received } else { (last, 0) }),
                None if regions.was_removed(caller) => (Membership::Leaving, received),
                None => (Membership::Member, received),
            };
            let last = |(region, last)| (region, if regions.is_member(region) { u64::MAX } else { last });
            let valid = (membership == Membership::Removed)
                .then(|| regions.applied().into_iter().map(last).collect());
            Answer { region: me, membership, position, valid }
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
        self.asked_as = node.with_regions(Regions::identity);
        let numbers = node.with_regions(|regions| {
            let positions = regions
                .positions()
                .flat_map(|(region, (number, checksum))| [region.into(), number, checksum]);
            let positions = Vec::from_iter(positions);
            [
                &[regions.group(), regions.me().into(), wanted.into(), positions.len() as u64 / 3][..],
                &positions,
            ]
            .concat()
        });
        let addresses = if node.replica.leads() && node.check_member().is_ok() {
            node.region_addresses()
        } else {
            Vec::new()
        };
        let numbers = numbers.unwrap_or(vec![0; 4]).into_iter().map(|number| number.to_string());
        self.send_request(&Vec::from_iter(["MEMBER".to_owned()].into_iter().chain(numbers).chain(addresses)));
    }

    /// Receives the reply to `MEMBER`. Fails if it shows that this region was rolled back, unless it already knows.
    pub(super) async fn membership(&mut self, node: &Node) -> io::Result<Answer> {
        let reply = self.receive_result(LINK_TIMEOUT + CATCH_UP_TIMEOUT).await?;
        let answer =
            Answer::parse(&reply).ok_or_else(|| io::Error::other("the reply to MEMBER is damaged"))?;
        if node.with_regions(Regions::identity) != self.asked_as {
            return Err(io::Error::other("this region has joined again meanwhile"));
        }
        let counts = |regions: &Regions| regions.exchanges() && !regions.was_removed(answer.region);
        if answer.position.1 != 0 && node.with_regions(counts) == Some(true) {
            node.check_history(answer.position)
                .await
                .map_err(|error| io::Error::other(error.text().to_owned()))?;
        }
        Ok(answer)
    }

    /// Learns what it can from a node of release b60eeed. Its `POSITION` is 0 outside of a group, and its `PULL` checks the group.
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
                (answer.membership, answer.position) = (Membership::Removed, (last.unsigned_abs(), 0));
            }
        }
        Ok(answer)
    }
}

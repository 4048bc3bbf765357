//! Follows forwarded writes into the changesets of their home, for `QUORATE REGION WAIT` and for reads of
//! this region's copy.

use std::collections::BTreeMap;

use quorate_env::{Instant, clock, timeout};
use quorate_keyspace::CommandError;
use quorate_keyspace::regions::{RegionId, Regions};

use super::link::Link;
use super::{CHANGESET_WAIT, CHECK_INTERVAL};
use crate::connection::Connection;
use crate::node::Node;

impl Node {
    /// Records that a region has executed writes of a client, and in which of its changesets they are, if it
    /// has told.
    pub(super) fn note_forwarded(&self, client: &Connection, region: RegionId, number: Option<u64>) {
        let Some(group) = self.with_regions(Regions::group) else { return };
        let mut forwarded = client.position.forwarded.borrow_mut();
        forwarded.retain(|(other, _), _| *other == group);
        forwarded.insert((group, region), number);
        client.position.forwarded_at.set(Some(Instant::now()));
        client.position.void_at.set(None);
        if let Some(number) = number {
            self.regions
                .forwarded
                .borrow_mut()
                .entry((group, region))
                .and_modify(|known| *known = number.max(*known))
                .or_insert(number);
        }
    }

    /// For each region to which a client has forwarded writes, the changeset that has them. `None` if a
    /// region does not answer.
    async fn forwarded_by(&self, client: &Connection) -> Option<BTreeMap<RegionId, u64>> {
        let (group, mut known) = (self.with_regions(Regions::group)?, BTreeMap::new());
        let all = client.position.forwarded.borrow().clone();
        for ((_, region), number) in all.into_iter().filter(|((other, _), _)| *other == group) {
            let number = match number {
                Some(number) => number,
                // The outcome of its last write is unknown, so only what has arrived can count.
                None if self.with_regions(|regions| !regions.is_member(region))? => 0,
                None => {
                    let (mut link, _) =
                        Link::connect_to_region(self, &self.addresses_of(|id| id == region), region)
                            .await
                            .ok()?;
                    let words: &[&[u8]] =
                        if link.is_released { &[b"POSITION"] } else { &[b"POSITION", b"CURRENT"] };
                    link.call(words).await.ok()?.as_int()?.unsigned_abs()
                }
            };
            client.position.forwarded.borrow_mut().insert((group, region), Some(number));
            known.insert(region, number);
        }
        Some(known)
    }

    /// Forgets the forwarded writes of a client that a takeover has made void, and notes that there were
    /// some.
    fn take_void_forwarded(&self, client: &Connection) {
        let is_void = |(_, region): &(u64, RegionId), number: &mut Option<u64>| {
            let last = self.with_regions(|regions| regions.last_of_removed(*region)).flatten();
            last.is_some_and(|last| *number > Some(last))
        };
        if client.position.forwarded.borrow_mut().extract_if(.., is_void).count() > 0 {
            client.position.void_at.set(Some(client.position.written.get()));
        }
    }

    /// Waits a while until this region's copy has the writes that a client has forwarded.
    pub(crate) async fn await_forwarded(&self, client: &Connection) -> Result<(), CommandError> {
        const BEHIND: CommandError = CommandError::fixed(
            "TRYAGAIN the writes of this connection to keys of another region have not arrived in this one",
        );
        self.take_void_forwarded(client);
        if client.position.forwarded.borrow().is_empty() || self.placement().is_none() {
            return Ok(());
        }
        for (region, number) in self.forwarded_by(client).await.ok_or(BEHIND)? {
            self.wait_for_changeset(region, number).await.then_some(()).ok_or(BEHIND)?;
        }
        Ok(())
    }

    /// Whether a client has just forwarded writes that this region's copy lacks.
    pub(crate) fn expects_forwarded(&self, client: &Connection) -> bool {
        let lacks = |((_, region), number): (&(u64, RegionId), &Option<u64>)| {
            self.with_regions(|regions| Some(regions.applied_of(*region)) < *number) == Some(true)
        };
        client.position.forwarded_at.get().is_some_and(|at| at.elapsed() < CHANGESET_WAIT)
            && client.position.forwarded.borrow().iter().any(lacks)
    }

    /// The changesets that have all writes of a client, by region. A connection without writes may replace a
    /// broken one, so it waits for the writes that this node has forwarded for any client. `None` if they are
    /// not known yet.
    pub(crate) async fn changesets_of_writes(&self, client: &Connection) -> Option<BTreeMap<RegionId, u64>> {
        let is_new = client.position.written.get() == 0 && client.position.forwarded.borrow().is_empty();
        if is_new {
            timeout(CHANGESET_WAIT, self.replica.catch_up()).await.ok()?;
        }
        let own = self.with_regions(|regions| (regions.me(), regions.changeset_of_writes()));
        let Some(mut needed) = self.forwarded_by(client).await else {
            clock::sleep(CHECK_INTERVAL).await;
            return None;
        };
        for (&(group, region), &number) in self.regions.forwarded.borrow().iter().filter(|_| is_new) {
            if self.with_regions(|regions| regions.group() == group && regions.is_member(region))
                == Some(true)
            {
                needed.insert(region, number);
            }
        }
        needed.extend(own);
        Some(needed)
    }

    /// The number of other regions that have these changesets, once this one has them too. `None` if one of
    /// them is void.
    pub(crate) fn confirmations(&self, client: &Connection, needed: &BTreeMap<RegionId, u64>) -> Option<i64> {
        let count = |regions: &Regions| {
            let has_all =
                |member| needed.iter().all(|(region, number)| regions.seen_by(member, *region) >= *number);
            let others = regions
                .reports()
                .into_iter()
                .filter(|it| it.id != regions.me() && it.role != "removed" && it.has_started);
            let is_here = needed.iter().all(|(region, number)| regions.applied_of(*region) >= *number);
            others.filter(|other| is_here && has_all(other.id)).count() as i64
        };
        let written = client.position.written.get();
        self.follow_membership();
        self.take_void_forwarded(client);
        if written <= self.regions.void_index.get()
            && self.check_member().is_ok()
            && client.position.reported_void.replace(written) != written
        {
            client.position.void_at.set(Some(written));
        }
        self.with_regions(count).filter(|_| client.position.void_at.get() != Some(written))
    }
}

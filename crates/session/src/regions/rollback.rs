//! Keeps `QUORATE REGION WAIT` from confirming a forwarded write that its home has lost in a rollback (R206).
//!
//! A home that loses only changesets which no other region has stays a member, and uses their numbers again. The first new one follows a
//! pause. So does the first one after a failover, which loses nothing. After a pause, the home must therefore show that its log still has
//! the write.

use std::io;

use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{RegionId, Regions};
use quorate_resp::Value;

use super::CHECK_INTERVAL;
use super::link::{Link, is_unknown_request};
use crate::connection::Connection;
use crate::connection::link::{Receipt, Route};
use crate::node::Node;

/// A connection with more receipts merges those of one region.
const RECEIPTS_MAX: usize = 128;

/// Parses the reply to `DIGEST`.
pub(super) fn parse_entry(reply: &Value) -> Option<(u64, u64)> {
    let [Value::Int(index), Value::Int(digest)] = reply.as_array()? else { return None };
    Some((index.cast_unsigned(), digest.cast_unsigned()))
}

/// Whether the changesets of a receipt have arrived, and no rollback can lie between them.
fn is_settled(regions: &Regions, region: RegionId, receipt: &Receipt) -> bool {
    receipt.last.is_some_and(|last| {
        regions.applied_of(region) >= last && !regions.has_paused(region, receipt.first..=last)
    })
}

impl Node {
    /// Records writes that a home has acknowledged to a client.
    pub(super) fn note_receipt(&self, client: &Connection, route: Route, mut receipt: Receipt) {
        if is_injected(Bug::WaitTrustsChangesetNumber) {
            return;
        }
        let mut receipts = client.position.receipts.borrow_mut();
        self.with_regions(|regions| {
            receipts.retain(|other, it| other.group == route.group && !is_settled(regions, other.region, it));
        });

        // No link survives a rollback, so a log that has its last write has the earlier ones too.
        if let Some(earlier) = receipts.get(&route) {
            receipt.first = earlier.first;
        }
        receipts.insert(route, receipt);

        if receipts.len() > RECEIPTS_MAX {
            let merged = receipts.extract_if(.., |other, _| other.region == route.region);
            let first = merged.fold(receipt.first, |first, (_, it)| first.min(it.first));
            receipts.insert(Route { link: None, ..route }, Receipt { first, last: None, entry: None });
        }
    }

    /// Checks the receipts of a client, and marks its writes as void if one may be lost. Returns false while some remain undecided.
    pub(crate) async fn check_receipts(&self, client: &Connection) -> bool {
        let position = &client.position;
        let receipts = position.receipts.borrow().clone();
        for (route, mut receipt) in receipts {
            match self.has_survived(route, &mut receipt).await {
                Ok(Some(has_survived)) => {
                    position.receipts.borrow_mut().remove(&route);
                    if !has_survived {
                        position.void_at.set(Some(position.written.get()));
                    }
                }
                Ok(None) => _ = position.receipts.borrow_mut().insert(route, receipt),
                Err(_) => clock::sleep(CHECK_INTERVAL).await,
            }
        }
        position.receipts.borrow().is_empty()
    }

    /// Whether it is certain that no rollback has dropped the writes of a receipt. `None` until their changesets have arrived.
    async fn has_survived(&self, route: Route, receipt: &mut Receipt) -> io::Result<Option<bool>> {
        let region = route.region;
        let numbers = receipt.first..=receipt.last.unwrap_or(u64::MAX);
        let state = self.with_regions(|regions| {
            let is_removed = regions.last_of_removed(region).is_some();
            (regions.group(), is_removed, regions.applied_of(region), regions.has_paused(region, numbers))
        });
        let Some((_, is_removed, applied, has_paused)) = state.filter(|(group, ..)| *group == route.group)
        else {
            return Ok(Some(true));
        };
        if is_removed {
            return Ok(Some(!has_paused));
        }

        let connect =
            async || Link::connect_to_region(self, &self.addresses_of(|id| id == region), region).await;
        let Some(last) = receipt.last else {
            // The home's next changeset follows the writes, and any rollback so far.
            let (mut link, _) = connect().await?;
            if link.is_released {
                return Ok(Some(!has_paused));
            }
            link.call(&[b"POSITION", b"CURRENT"]).await?;
            link.ask_membership(self, region);
            receipt.last = Some(link.membership(self).await?.of(region).position.closed.0 + 1);
            return Ok(None);
        };
        if applied < last {
            return Ok(None);
        }
        let Some((index, _)) = receipt.entry.filter(|_| has_paused) else { return Ok(Some(!has_paused)) };

        match connect().await?.0.call(&[b"DIGEST", index.to_string().as_bytes()]).await {
            Ok(reply) => Ok(Some(parse_entry(&reply) == receipt.entry)),
            Err(error) if is_unknown_request(&error) => Ok(Some(false)),
            Err(error) => Err(error),
        }
    }
}

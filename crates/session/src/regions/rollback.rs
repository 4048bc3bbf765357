//! Keeps `QUORATE REGION WAIT` from confirming a forwarded write that its home has lost in a rollback (R206).
//!
//! A home that loses only changesets which no other region has stays a member, and uses their numbers again.
//! So it tells a log entry with each batch of writes. Once their changeset has arrived, the home must show
//! that its log still has that entry. It can do so only for a while, so a node asks even if no client waits.

use std::io;
use std::rc::{Rc, Weak};

use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::Regions;
use quorate_resp::Value;

use super::CHECK_INTERVAL;
use super::link::is_unknown_request;
use super::pool::{Route, return_link, take_link};
use crate::connection::Connection;
use crate::connection::link::{EntryId, Receipt, Receipts, Standing};
use crate::node::Node;

/// A connection with more open receipts gives one up, which then counts as lost.
const RECEIPTS_MAX: usize = 4096;
/// The most entries in one request.
const ENTRIES_MAX: usize = 1024;

/// Parses the reply to `DIGEST`.
pub(super) fn parse_entry(reply: &Value) -> Option<EntryId> {
    let [Value::Int(index), Value::Int(digest), Value::Int(checksum)] = reply.as_array()? else {
        return None;
    };
    Some([*index, *digest, *checksum])
}

/// A receipt whose position the home has yet to tell. If it is dropped before that, nothing can verify its
/// writes.
pub(super) struct Unplaced(Rc<Receipt>);

impl Unplaced {
    pub(super) fn place(self, node: &Rc<Node>, last: u64, entry: Option<EntryId>) {
        self.0.standing.set(Standing::Placed { last, entry });

        let mut unverified = node.regions.unverified.borrow_mut();
        if !unverified.contains_key(&self.0.route) {
            tokio::task::spawn_local(node.clone().verify_in_background(self.0.route));
        }
        unverified.entry(self.0.route).or_default().push(Rc::downgrade(&self.0));
    }
}

impl Drop for Unplaced {
    fn drop(&mut self) {
        if self.0.standing.get() == Standing::Acknowledged {
            self.0.decide(false);
        }
    }
}

impl Receipt {
    fn is_open(&self) -> bool {
        !matches!(self.standing.get(), Standing::Verified | Standing::MayBeLost)
    }

    fn decide(&self, has_survived: bool) {
        if self.is_open() {
            self.standing.set(if has_survived { Standing::Verified } else { Standing::MayBeLost });
        }
    }

    fn forget_entry(&self) {
        if let Standing::Placed { last, .. } = self.standing.get() {
            self.standing.set(Standing::Placed { last, entry: None });
        }
    }

    /// Decides if that needs no request. Returns the entry to ask the home for, once it is time.
    fn examine(&self, regions: Option<&Regions>) -> Option<EntryId> {
        let Standing::Placed { last, entry } = self.standing.get() else { return None };
        let (group, me, home) = self.route;
        let Some(regions) = regions.filter(|regions| regions.identity() == (group, me)) else {
            self.decide(false);
            return None;
        };

        match (regions.last_of_removed(home), entry) {
            (Some(valid), _) if last > valid => self.decide(false),
            (None, _) if regions.applied_of(home) < last => {}
            (None, Some(_)) => return entry,
            (Some(_), Some(_)) => self.decide(false),
            // The only sign of a rollback in an earlier release is a pause between its changesets.
            (_, None) => self.decide(!regions.has_paused(home, self.first..=last)),
        }
        None
    }
}

impl Receipts {
    fn remove_decided(&mut self) {
        self.open.retain(|_, receipt| {
            self.has_loss |= receipt.standing.get() == Standing::MayBeLost;
            receipt.is_open()
        });
    }

    /// Records writes that a home has acknowledged over a link.
    pub(super) fn add(&mut self, route: Route, link: u64, first: u64) -> Unplaced {
        self.remove_decided();
        if self.open.len() >= RECEIPTS_MAX {
            self.open.pop_first();
            self.has_loss = true;
        }

        // No link survives the rollback of its writes, so a log that has the last one has the earlier ones
        // too.
        let first = self.open.get(&link).map_or(first, |earlier| earlier.first);
        let receipt = Rc::new(Receipt { route, first, standing: Standing::Acknowledged.into() });
        if !is_injected(Bug::WaitTrustsChangesetNumber) {
            self.open.insert(link, receipt.clone());
        }
        Unplaced(receipt)
    }
}

impl Node {
    /// Checks the receipts of a client, and marks its writes as void if one may be lost. Returns false while
    /// some remain undecided.
    pub(crate) async fn check_receipts(&self, client: &Connection) -> bool {
        let position = &client.position;
        let mut open = Vec::from_iter(position.receipts.borrow().open.values().cloned());
        open.sort_by_key(|receipt| receipt.route);
        for of_route in open.chunk_by(|a, b| a.route == b.route) {
            if self.verify(of_route[0].route, of_route).await.is_err() {
                clock::sleep(CHECK_INTERVAL).await;
            }
        }

        let mut receipts = position.receipts.borrow_mut();
        receipts.remove_decided();
        if receipts.has_loss {
            // This report covers all writes so far.
            *receipts = Receipts::default();
            position.void_at.set(Some(position.written.get()));
        }
        receipts.open.is_empty()
    }

    /// Runs while `unverified` has the route.
    async fn verify_in_background(self: Rc<Self>, route: Route) {
        loop {
            clock::sleep(CHECK_INTERVAL).await;
            let open = {
                let mut unverified = self.regions.unverified.borrow_mut();
                let receipts = unverified.entry(route).or_default();
                receipts.retain(|receipt| receipt.upgrade().is_some_and(|receipt| receipt.is_open()));
                Vec::from_iter(receipts.iter().filter_map(Weak::upgrade))
            };
            if open.is_empty() {
                self.regions.unverified.borrow_mut().remove(&route);
                return;
            }
            let _is_repeated = self.verify(route, &open).await;
        }
    }

    /// Decides on those receipts of a route whose changesets have arrived.
    async fn verify(&self, route: Route, receipts: &[Rc<Receipt>]) -> io::Result<()> {
        let due = self.replica.with_keyspace(|keyspace| {
            Vec::from_iter(receipts.iter().filter_map(|it| Some((it, it.examine(keyspace.regions())?))))
        });
        let mut entries = Vec::from_iter(due.iter().map(|(_, entry)| *entry));
        entries.sort_unstable();
        entries.dedup();

        let mut found = Vec::new();
        for part in entries.chunks(ENTRIES_MAX) {
            match self.entries_of_home(route, part).await {
                // The upgrade of the home is not complete.
                Err(error) if is_unknown_request(&error) => {
                    due.iter().for_each(|(receipt, _)| receipt.forget_entry());
                    return Ok(());
                }
                result => found.extend(result?),
            }
        }
        due.iter().for_each(|(receipt, entry)| receipt.decide(found.binary_search(entry).is_ok()));
        Ok(())
    }

    /// Those of these entries that a home has.
    async fn entries_of_home(&self, route: Route, entries: &[EntryId]) -> io::Result<Vec<EntryId>> {
        let numbers = Vec::from_iter(entries.as_flattened().iter().map(i64::to_string));
        let words = Vec::from_iter([&b"HAS"[..]].into_iter().chain(numbers.iter().map(String::as_bytes)));

        let mut link = take_link(self, route).await?;
        let reply = link.call(&words).await?;
        return_link(self, route, link);

        let answers = entries.iter().zip(reply.as_array().unwrap_or_default());
        Ok(answers.filter(|(_, has)| has.as_int() == Some(1)).map(|(entry, _)| *entry).collect())
    }
}

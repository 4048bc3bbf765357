//! What a node does once its region is no member: it saves the writes that the other regions lack, and reports that it is not ready.

use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{Regions, Request, VoidWrites};
use quorate_keyspace::{CommandError, fork_time_of};
use quorate_replica::recovery::void_file::VoidFile;

use super::CHECK_INTERVAL;
use super::identity::{ANY_REGION, Answer, Membership, OTHER_GROUP, Position};
use super::link::Link;
use crate::node::Node;

/// How often a node asks the other regions, and looks for lost-writes files.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader calls the regions that its group has removed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The changesets that are translated between two yields.
const STEP_BYTES: usize = 256 << 10;

const STILL_MEMBER: CommandError = CommandError::fixed(
    "ERR the other regions still list this one as a member: remove it with QUORATE REGION TAKEOVER in a region that stays",
);
const UNDECIDED: CommandError =
    CommandError::fixed("TRYAGAIN the other regions have not agreed yet on the last writes of this one");
const INCOMPLETE: CommandError = CommandError::fixed(
    "ERR this node lacks some of the writes that only this region has, and JOIN would erase them: send it to another node, or add FORCE",
);

/// The writes of this region that no other one is known to have.
struct Void {
    /// The first changeset that has only such writes.
    first: u64,
    /// Earlier changesets have them from this time on.
    since_ms: Option<u64>,
}

impl Node {
    /// The last changeset of this region that all members had confirmed. This node retains the later ones.
    fn confirmed_by_all(&self) -> u64 {
        self.with_regions(|regions| regions.retained().get(&regions.me()).map(|(floor, _)| *floor))
            .flatten()
            .unwrap_or(0)
    }

    /// Finds the void writes from the last changeset that the group has of this region, if that is known (R206).
    fn void_after(&self, last: Option<Position>) -> Void {
        let unconfirmed = self.confirmed_by_all() + 1;
        match last {
            // All writes before the fork are in the changesets of the old timeline. Only cluster version 7 accepts any after it.
            Some((last, _)) if self.has_forked_timeline() => {
                let is_old = !self.replica.with_keyspace(|k| k.level().follows_merge_rules);
                Void {
                    first: unconfirmed.max(last + 1),
                    since_ms: is_old.then(|| fork_time_of(self.fork_term())),
                }
            }
            Some(last) if last.1 == 0 || self.has_written(last) || is_injected(Bug::VoidChosenByNumber) => {
                Void { first: unconfirmed.max(last.0 + 1), since_ms: None }
            }
            _ => Void { first: unconfirmed, since_ms: None },
        }
    }

    /// Writes the lost-writes file, unless this node has done so before. With `is_forced`, it leaves out the changesets that it lacks.
    async fn save_void_writes(&self, void: &Void, is_forced: bool) -> Result<(), CommandError> {
        let _alone = self.regions.saving.lock().await;
        let state = || {
            self.with_regions(|regions| {
                (regions.is_removed(), regions.identity(), regions.applied_of(regions.me()))
            })
        };
        let Some(before @ (true, identity, last)) = state() else { return Ok(()) };
        let (mut file, mut writes, me) =
            (VoidFile::new(&self.changesets, identity), VoidWrites::default(), identity.1);
        if file.is_saved() {
            return Ok(());
        }
        let failed =
            |error: io::Error| CommandError::new(format!("ERR the void writes cannot be saved: {error}"));
        let mut next = if void.since_ms.is_some() { self.confirmed_by_all() + 1 } else { void.first };
        let mut is_complete = self.changesets.first_missing(me, next - 1) > last;
        while next <= last && (is_complete || is_forced) {
            let changesets = self.changesets.read(me, next, STEP_BYTES);
            is_complete &= !changesets.is_empty();
            next += changesets.len().max(1) as u64;
            for changeset in changesets {
                let since_ms = void.since_ms.filter(|_| changeset.number() < void.first).unwrap_or(0);
                file.add(self.replica.with_keyspace(|k| writes.push(k, &changeset, since_ms)))
                    .map_err(failed)?;
            }
            tokio::task::yield_now().await;
        }
        if state() != Some(before) || !is_complete && !is_forced {
            return Err(INCOMPLETE);
        }
        file.add(self.replica.with_keyspace(|k| writes.finish(k))).map_err(failed)?;
        file.finish(is_complete).map_err(failed)?;
        self.cluster.warn_of_dropped_data();
        Ok(())
    }

    /// Saves and lists the void writes, if the answer of another region tells which they are.
    async fn accept_answer(&self, answer: Answer, is_forced: bool) -> Result<(), CommandError> {
        let void = match answer.membership {
            Membership::Member => return Err(STILL_MEMBER),
            Membership::Leaving => return Err(UNDECIDED),
            Membership::Removed => self.void_after(Some(answer.position)),
        };
        self.save_void_writes(&void, is_forced).await?;
        let is_unlisted = self.replica.with_keyspace(|k| {
            k.regions()
                .filter(|regions| regions.has_forked() && k.level().follows_merge_rules)
                .map(Regions::identity)
        });
        if let Some(identity) = is_unlisted.filter(|(_, me)| !is_forced && self.changesets.bytes_of(*me) > 0)
        {
            self.request_in_region(&Request::Removed { identity, last: void.first - 1 }, &[]).await?;
        }
        Ok(())
    }

    /// The membership whose void writes this node has yet to save.
    fn has_unsaved_writes(&self) -> bool {
        let removed = self.with_regions(|regions| regions.is_removed().then(|| regions.identity())).flatten();
        removed.is_some_and(|identity| !VoidFile::new(&self.changesets, identity).is_saved())
    }

    /// Makes sure that this node has saved the void writes, before a first copy from these addresses replaces the data.
    pub(crate) async fn prepare_rejoin(
        &self,
        addresses: &[String],
        is_forced: bool,
    ) -> Result<(), CommandError> {
        if !self.has_unsaved_writes() {
            return Ok(());
        }
        match Link::connect_to_region(self, addresses, ANY_REGION).await {
            Ok((_, answer)) => self.accept_answer(answer, is_forced).await,
            // Nothing tells which writes the new group has.
            Err(error) if error.to_string().ends_with(OTHER_GROUP.text()) => {
                self.save_void_writes(&self.void_after(None), is_forced).await
            }
            Err(error) => Err(CommandError::new(format!("ERR cannot join: {error}"))),
        }
    }

    /// Tells the health checks whether this region serves its keys.
    pub(crate) fn report_readiness(&self) {
        self.cluster.set_region_refusal(match self.with_regions(Regions::is_joining) {
            Some(true) => Some("this region is loading its first copy"),
            Some(false) if self.check_member().is_err() => Some("this region is no member of its group"),
            _ => None,
        });
    }
}

/// Background task of every node.
pub(super) async fn watch(node: &Node) {
    let reporting = async {
        loop {
            node.report_readiness();
            clock::sleep(CHECK_INTERVAL).await;
        }
    };
    let saving = async {
        let mut has_files = true;
        loop {
            clock::sleep(ASK_INTERVAL).await;
            if node.has_unsaved_writes() {
                let me = node.with_regions(Regions::me);
                let asked =
                    Link::connect_to_region(node, &node.addresses_of(|other| Some(other) != me), ANY_REGION)
                        .await;
                let Ok((_, answer)) = asked else { continue };
                match node.accept_answer(answer, false).await {
                    Err(error) if ![STILL_MEMBER, UNDECIDED, INCOMPLETE].contains(&error) => {
                        tracing::warn!("{}", error.text())
                    }
                    _ => {}
                }
            }
            has_files |=
                node.with_regions(Regions::is_removed) == Some(true) || node.regions.has_joined.take();
            has_files = has_files && node.cluster.warn_of_dropped_data();
        }
    };
    tokio::join!(reporting, saving, find_rivals(node));
}

/// Looks for removed regions that serve clients because they have removed this one too.
async fn find_rivals(node: &Node) {
    loop {
        let (begun, mut rivals) = (Instant::now(), Vec::new());
        let former = node
            .with_regions(Regions::former_members)
            .filter(|_| node.replica.leads() && node.check_member().is_ok());
        for (region, name, addresses) in former.unwrap_or_default() {
            let asked = Link::connect_to_region(node, &node.usable(addresses), region).await;
            rivals.extend(
                asked.is_ok_and(|(_, answer)| answer.membership != Membership::Member).then_some(name),
            );
        }
        *node.regions.rivals.borrow_mut() = rivals;
        clock::sleep_until(begun + PROBE_INTERVAL).await;
    }
}

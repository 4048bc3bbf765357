//! What a node does once its region is no member: it saves the writes that the other regions lack, and
//! reports that it is not ready.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{
    Changeset, LinkState, Position, RegionId, RegionReport, Regions, Request, VoidWrites,
};
use quorate_keyspace::{CommandError, fork_time_of};
use quorate_replica::recovery::void_file::VoidFile;

use super::identity::{ANY_REGION, Answer, Membership, OTHER_GROUP};
use super::link::Link;
use super::{CHECK_INTERVAL, lost};
use crate::node::Node;

/// How often a node asks the other regions, and looks for lost-writes files.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader calls the regions that its group has removed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The changesets that are translated between two yields.
const STEP_BYTES: usize = 256 << 10;

const STILL_MEMBER: CommandError = CommandError::fixed(
    "ERR the other regions still list this one as a member: remove it with QUORATE REGION TAKEOVER in a \
     region that stays",
);
const UNDECIDED: CommandError =
    CommandError::fixed("TRYAGAIN the other regions have not agreed yet on the last writes of this one");
const INCOMPLETE: CommandError = CommandError::fixed(
    "ERR this node lacks some of the writes that only this region has, and JOIN would erase them: send it to \
     another node, or add FORCE",
);

const OTHER_HISTORY: CommandError = CommandError::fixed(
    "ERR that cluster is not in this region's group, or was rolled back, so JOIN may erase the only copy of \
     keys: keep them with QUORATE REGION LEAVE, or add FORCE",
);

/// The writes of a removed region that the group is not known to have.
struct Void {
    region: RegionId,
    /// The first changeset that has only such writes.
    first: u64,
    /// Earlier changesets have them from this time on.
    since_ms: Option<u64>,
}

impl Node {
    /// The last changeset of a region that all members had confirmed, and the last one that this region has.
    /// It retains those between.
    fn retained_of(&self, region: RegionId) -> (u64, u64) {
        self.with_regions(|regions| regions.retained().get(&region).copied()).flatten().unwrap_or_default()
    }

    pub(super) fn me(&self) -> RegionId {
        self.with_regions(Regions::me).unwrap_or_default()
    }

    /// Finds the void writes from the last changeset that the group has of this region, if that is known
    /// (R206).
    fn void_after(&self, last: Option<Position>) -> Void {
        let (region, unconfirmed) = (self.me(), self.retained_of(self.me()).0 + 1);
        let (first, since_ms) = match last {
            // All writes before the fork are in the changesets of the old timeline, unless the region was
            // rolled back before it. Only cluster version 7 accepts any after it.
            Some(Position { closed: (last, closed_ms), .. }) if self.has_forked_timeline() => {
                let is_old = !self.replica.with_keyspace(|k| k.level().follows_merge_rules);
                let times = [
                    is_old.then(|| fork_time_of(self.fork_term())),
                    (closed_ms > 0).then_some(closed_ms + 1),
                ];
                (last + 1, times.into_iter().flatten().min())
            }
            Some(last)
                if last.closed.1 == 0 || self.has_written(last) || is_injected(Bug::VoidChosenByNumber) =>
            {
                (last.closed.0 + 1, None)
            }
            _ => (0, None),
        };
        Void { region, first: unconfirmed.max(first), since_ms }
    }

    /// Calls `each` with the retained changesets of a region from a number on. Returns whether this node has
    /// them all.
    async fn read_retained(
        &self,
        region: RegionId,
        mut next: u64,
        mut each: impl FnMut(&Changeset) -> io::Result<()>,
    ) -> io::Result<bool> {
        let (last, mut is_complete) = (self.retained_of(region).1, true);
        while next <= last {
            let changesets = self.changesets.read(region, next, STEP_BYTES);
            is_complete &= !changesets.is_empty();
            next += changesets.len().max(1) as u64;
            changesets.iter().try_for_each(&mut each)?;
            tokio::task::yield_now().await;
        }
        Ok(is_complete)
    }

    /// Writes a lost-writes file for each region, unless this node has done so before. With `is_forced`, it
    /// leaves out the changesets that it lacks.
    async fn save_void_writes(&self, voids: &[Void], is_forced: bool) -> Result<(), CommandError> {
        let _alone = self.regions.saving.lock().await;
        let state = || {
            self.with_regions(|regions| {
                (regions.is_removed(), regions.identity(), regions.applied_of(regions.me()))
            })
        };
        let Some(before @ (true, identity, _)) = state() else { return Ok(()) };
        let (mut file, mut scanned) = (VoidFile::new(&self.changesets, identity), Vec::new());
        let failed =
            |error: io::Error| CommandError::new(format!("ERR the void writes cannot be saved: {error}"));
        if file.is_saved().map_err(failed)? {
            return Ok(());
        }
        for void in voids {
            let (floor, last) = self.retained_of(void.region);
            let (first, mut writes) =
                (if void.since_ms.is_some() { floor + 1 } else { void.first }, VoidWrites::default());
            let has_all = is_forced || self.changesets.first_missing(void.region, first - 1) > last;
            let scan = |changeset: &Changeset| {
                writes.scan(changeset);
                Ok(())
            };
            if !has_all || !self.read_retained(void.region, first, scan).await.map_err(failed)? && !is_forced
            {
                return Err(INCOMPLETE);
            }
            scanned.push((void, first, writes));
        }
        for (void, first, mut writes) in scanned {
            let mut has_any = false;
            let push = |changeset: &Changeset| {
                let since_ms = void.since_ms.filter(|_| changeset.number() < void.first).unwrap_or(0);
                let commands = self.replica.with_keyspace(|k| writes.push(k, changeset, since_ms));
                has_any |= !commands.is_empty();
                file.add(commands)
            };
            let is_complete = self.read_retained(void.region, first, push).await.map_err(failed)?;
            if state() != Some(before) || !is_complete && !is_forced {
                return Err(INCOMPLETE);
            }
            let other = self
                .with_regions(|regions| regions.name_of(void.region))
                .filter(|_| void.region != identity.1);
            let subject = other.map(|name| format!("-of-{name}")).unwrap_or_default();
            let (functions, jobs, index) =
                self.replica.with_keyspace(|k| (writes.functions(k), writes.finish(k), k.index()));
            if has_any || !jobs.is_empty() {
                self.regions.void_index.set(index);
            }
            file.add(jobs).and_then(|()| file.close(&subject, is_complete)).map_err(failed)?;
            file.add(functions).and_then(|()| file.close("-functions", true)).map_err(failed)?;
        }
        file.finish().map_err(failed)?;
        self.cluster.warn_of_dropped_data();
        Ok(())
    }

    /// Saves and lists the void writes, if the answer of another region tells which they are.
    async fn accept_answer(&self, answer: Answer, is_forced: bool) -> Result<(), CommandError> {
        let (me, position) = (self.me(), answer.of(self.me()).position);
        let confirmed = self.with_regions(|regions| regions.seen_by(answer.region, me)).unwrap_or(0);
        // The group lacks changesets that it had confirmed, or that it had written.
        let was_rolled_back = position.closed.0 < confirmed.max(self.retained_of(me).0)
            || answer.regions.values().any(|known| known.is_member && known.differs);
        let mut voids = match answer.membership {
            Membership::Member => return Err(STILL_MEMBER),
            Membership::Leaving => return Err(UNDECIDED),
            Membership::Removed if was_rolled_back && !is_forced => return Err(OTHER_HISTORY),
            Membership::Removed => vec![self.void_after(Some(position))],
        };
        if !was_rolled_back && voids[0].since_ms.is_none() {
            // The members agree on one history of this region, which has all that any of them had confirmed.
            let members = answer.regions.iter().filter(|(_, known)| known.is_member);
            let confirmed = members.filter_map(|(member, _)| self.with_regions(|it| it.seen_by(*member, me)));
            voids[0].first = voids[0].first.max(confirmed.max().unwrap_or(0).min(position.closed.0) + 1);
        }
        // Without pauses, the evidence of another history goes with the changesets that the group drops after
        // the removal.
        let may_differ = self.with_regions(|regions| {
            let has_diverged =
                |it: &RegionReport| it.link.state == LinkState::Diverged && answer.of(it.id).is_member;
            !regions.records_pauses() && regions.reports().iter().any(has_diverged)
        });
        // This region may have the only copy of the writes of one that was removed with it.
        let others = self.with_regions(Regions::retained).unwrap_or_default();
        for (region, (floor, last)) in others.into_iter().filter(|(region, _)| *region != self.me()) {
            let valid = match answer.of(region) {
                known if known.differs => 0,
                known if known.is_member || answer.region == ANY_REGION => u64::MAX,
                _ if may_differ == Some(true) => 0,
                known => known.position.closed.0,
            };
            voids.extend((valid < last).then(|| Void {
                region,
                first: valid.max(floor) + 1,
                since_ms: None,
            }));
        }
        self.save_void_writes(&voids, is_forced).await?;
        let is_unlisted = self.replica.with_keyspace(|k| {
            k.regions()
                .filter(|regions| regions.has_forked() && k.level().follows_merge_rules)
                .map(Regions::identity)
        });
        if let Some(identity) = is_unlisted.filter(|(_, me)| !is_forced && self.changesets.bytes_of(*me) > 0)
        {
            self.request_in_region(&Request::Removed { identity, last: voids[0].first - 1 }, &[]).await?;
        }
        Ok(())
    }

    /// Whether this node may have void writes to save. The attempt to save them reports a failed read.
    fn has_unsaved_writes(&self) -> bool {
        let removed = self.with_regions(|regions| regions.is_removed().then(|| regions.identity())).flatten();
        removed.is_some_and(|identity| !VoidFile::new(&self.changesets, identity).is_saved().unwrap_or(false))
    }

    /// Makes sure that this node has saved the void writes, before a first copy from these addresses replaces
    /// the data.
    pub(crate) async fn prepare_rejoin(
        &self,
        addresses: &[String],
        is_forced: bool,
    ) -> Result<(), CommandError> {
        if self.with_regions(Regions::is_removed) != Some(true) {
            return Ok(());
        }
        match Link::connect_to_region(self, addresses, ANY_REGION).await {
            Ok((_, answer)) => self.accept_answer(answer, is_forced).await,
            // Nothing tells which writes the new group has.
            Err(error) if error.to_string().ends_with(OTHER_GROUP.text()) => {
                is_forced.then_some(()).ok_or(OTHER_HISTORY)?;
                self.save_void_writes(&[self.void_after(None)], is_forced).await
            }
            Err(error) => Err(CommandError::new(format!("ERR cannot join: {error}"))),
        }
    }

    /// Notices the end of a membership whose void writes this node has not examined, because another node has
    /// executed JOIN.
    pub(super) fn follow_membership(&self) {
        let identity =
            self.with_regions(|regions| (!regions.is_joining()).then(|| regions.identity())).flatten();
        if let Some(ended) = self.regions.membership.replace(identity).filter(|old| Some(*old) != identity)
            && self.placement().is_some()
            && !VoidFile::new(&self.changesets, ended).is_saved().unwrap_or(false)
        {
            self.regions.void_index.set(self.replica.with_keyspace(|k| k.index()));
        }
    }

    /// Tells the health checks whether this region serves its keys.
    pub(crate) fn report_readiness(&self) {
        let is_joining = self.with_regions(Regions::is_joining);
        self.cluster.set_active_active(is_joining.is_some());
        self.cluster.set_region_refusal(match is_joining {
            Some(true) => Some("this region is loading its first copy"),
            Some(false) if self.check_member().is_err() => Some("this region is no member of its group"),
            _ => None,
        });
    }
}

/// Background task of every node.
pub(super) async fn watch(node: &Node) {
    let reporting = async {
        let mut members = BTreeSet::new();
        loop {
            node.report_readiness();
            node.follow_membership();
            lost::unblock_clients(node);
            lost::flush_caches(node, &mut members);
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
                    Err(error) if ![STILL_MEMBER, UNDECIDED, INCOMPLETE, OTHER_HISTORY].contains(&error) => {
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

/// Looks for removed regions that still serve clients.
async fn find_rivals(node: &Node) {
    loop {
        let (begun, mut rivals) = (Instant::now(), Vec::new());
        let former = node
            .with_regions(Regions::former_members)
            .filter(|_| node.replica.leads() && node.check_member().is_ok());
        for (region, name, addresses) in former.unwrap_or_default() {
            let asked = Link::connect_to_region(node, &node.usable(addresses), region).await;
            rivals.extend(
                asked
                    .ok()
                    .filter(|(link, answer)| !link.is_released || answer.membership != Membership::Member)
                    .map(|(_, answer)| (name, answer.membership != Membership::Member)),
            );
        }
        *node.regions.rivals.borrow_mut() = rivals;
        clock::sleep_until(begun + PROBE_INTERVAL).await;
    }
}

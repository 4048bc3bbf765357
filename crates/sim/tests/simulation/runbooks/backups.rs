//! Continuous backups, and the checker `restorable`.
//!
//! Each node runs the shipper of the crate `backup`, with a location in memory. The files are restored and
//! verified by the code of `quorate restore`. A restore must yield a state that has existed, with every write
//! that a shipper has reported as restorable.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quorate_backup::{MemoryStore, Progress, Schedule, run_simulated_schedule};
use quorate_cluster::config::Config;
use quorate_env::{Env, Op, wall_ms};
use quorate_keyspace::Keyspace;
use quorate_replica::backup::log_archive::{Archive, ArchiveStore, Name};
use quorate_replica::recovery::point_in_time::{self, RecoverySource, RecoveryTarget, Verified};
use quorate_session::Node;
use quorate_sim::checkers::Promise;

use super::clients::{KEY_PREFIX, parse_id};
use super::history::{History, TimelineId, Write, WriteId};
use super::hosts::{CLOCK_ERROR_MS_MAX, timeline_of};
use super::{Operator, SECOND, STEP};

/// The reported time may come from the clock of another node.
const CLOCK_SKEW_MS: u64 = 2 * CLOCK_ERROR_MS_MAX.unsigned_abs();

/// A shipper's report that a chain has every write that is older than `age`.
struct Report {
    chain: String,
    timeline: TimelineId,
    age: Duration,
    /// When the shipper started.
    started: Duration,
    /// The writes that its node has applied.
    applied: BTreeSet<WriteId>,
}

impl Report {
    /// Whether a write belongs to the history of the node. A revert of volumes abandons writes without
    /// starting a timeline.
    fn covers(&self, write: &Write) -> bool {
        let continues = || self.applied.iter().all(|id| write.journal.contains(id));
        let is_own = self.applied.contains(&write.id) || (write.sent >= self.started && continues());
        write.timeline == self.timeline && is_own
    }
}

/// What the shippers have reported of a chain.
#[derive(Default)]
struct Claim {
    until: Duration,
    writes: BTreeSet<WriteId>,
    reports: u32,
}

/// The backup location of all clusters.
pub(super) struct Backups {
    env: Env,
    location: MemoryStore,
    reports: Rc<RefCell<Vec<Report>>>,
    claims: BTreeMap<(String, TimelineId), Claim>,
}

/// The files of one chain. They are unpacked to the operator's disk.
struct Chain {
    env: Env,
    location: MemoryStore,
    id: String,
}

impl ArchiveStore for Chain {
    fn names(&self) -> io::Result<Vec<Name>> {
        Ok(self.location.names().into_iter().filter(|name| name.cluster == self.id).collect())
    }

    fn open(&self, name: &Name) -> io::Result<PathBuf> {
        let dir = Path::new("backups");
        let path = dir.join(name.to_string());
        if self.env.disk.len(&path)?.is_none() {
            let contents = self.location.unpack(name).map_err(io::Error::other)?;
            let write = Op::Write { path: path.as_path().into(), offset: 0, bufs: vec![contents.into()] };
            self.env.disk.create_dir(dir)?;
            self.env.disk.run(vec![Op::Create { path: path.clone(), len: 0 }, write])?;
        }
        Ok(path)
    }

    fn location(&self) -> String {
        self.id.clone()
    }
}

fn writes_in(state: &Keyspace) -> BTreeSet<WriteId> {
    let mut writes = BTreeSet::new();
    state.for_each_key(0, &mut |key| {
        writes.extend(key.strip_prefix(KEY_PREFIX.as_bytes()).and_then(parse_id))
    });
    writes
}

/// What the status of a node says about its backups now.
fn report_of(node: &Node, progress: &Progress, started: Duration) -> Option<Report> {
    let stats = progress.stats();
    let complete_ms = stats.complete_ms.filter(|_| stats.chain == node.backup_chain())?;
    Some(Report {
        chain: stats.chain,
        timeline: timeline_of(node.cluster()),
        age: Duration::from_millis((wall_ms() + CLOCK_SKEW_MS).saturating_sub(complete_ms)),
        started,
        applied: node.replicas().iter().flat_map(|replica| replica.with_keyspace(writes_in)).collect(),
    })
}

impl Operator {
    /// Starts the shipper in the process of a node, once that node serves.
    pub(super) fn start_shipper(&mut self, n: usize) {
        let host = &mut self.hosts[n];
        if host.ships_backups {
            return;
        }
        let Some(node) = host.sim.with_node(&self.world, Rc::clone) else { return };
        host.ships_backups = true;

        // The parameters are not those of the cluster, in which a restore clears `backup-to`.
        let config = Config::default();
        config.set_at_start("backup-to", "memory").expect("any text is valid");
        let progress = Progress::default();
        let schedule = Schedule { config, cluster: node.cluster().clone(), progress: progress.clone() };
        let machine = host.sim.machine();
        self.world
            .spawn(machine, run_simulated_schedule(schedule, node.clone(), self.backups.location.clone()));

        let reports = self.backups.reports.clone();
        let started = self.now();
        self.world.spawn(machine, async move {
            loop {
                reports.borrow_mut().extend(report_of(&node, &progress, started));
                quorate_env::sleep(SECOND / 2).await;
            }
        });
    }
}

impl Backups {
    pub(super) fn new(env: Env) -> Self {
        Self { env, location: MemoryStore::default(), reports: Rc::default(), claims: BTreeMap::new() }
    }

    /// The chains that were reported as restorable. The most recent one is last.
    pub(super) fn chains(&self) -> Vec<String> {
        let by_time = BTreeSet::from_iter(self.claims.iter().map(|((chain, _), claim)| (claim.until, chain)));
        by_time.into_iter().map(|(_, chain)| chain.clone()).collect()
    }

    /// Whether the backups of a timeline were reported as restorable up to this time.
    pub(super) fn have_reached(&self, timeline: TimelineId, time: Duration) -> bool {
        self.claims.iter().any(|((_, of), claim)| *of == timeline && claim.until >= time)
    }

    fn archive(&self, chain: &str) -> io::Result<Archive> {
        let files = Chain { env: self.env.clone(), location: self.location.clone(), id: chain.to_owned() };
        Archive::open(&self.env, Box::new(files), None)
    }

    /// The newest state in a chain.
    pub(super) fn load(&self, chain: &str) -> io::Result<Keyspace> {
        point_in_time::state_at(
            &self.env,
            RecoverySource::Backups(self.archive(chain)?),
            RecoveryTarget::Newest,
        )
    }

    /// Checks the reports of the last step. A restore is expensive, so the intervals between the checks of a
    /// timeline double.
    pub(super) fn take_reports(&mut self, history: &mut History) {
        for report in self.reports.take() {
            let key = (report.chain.clone(), report.timeline);
            let claim = self.claims.entry(key.clone()).or_default();
            let until = history.now.saturating_sub(report.age + STEP);
            for write in history.writes().iter().filter(|write| write.acknowledged <= until) {
                if !claim.writes.contains(&write.id) && report.covers(write) {
                    claim.writes.extend(&write.journal);
                }
            }
            claim.until = claim.until.max(until);
            claim.reports += 1;

            if claim.reports.is_power_of_two() {
                self.check(&key, history);
            }
        }
    }

    /// Checks the last report on each chain, and runs `quorate restore --verify`.
    pub(super) fn check_all(&self, history: &mut History) {
        for key @ (chain, _) in self.claims.keys() {
            self.check(key, history);

            let faults = match self.archive(chain).and_then(point_in_time::verify) {
                Ok(Verified { gaps, faults, .. }) => {
                    gaps.into_iter().filter(|gap| gap.is_fork).map(|gap| gap.why).chain(faults).collect()
                }
                Err(error) => vec![error.to_string()],
            };
            for fault in faults {
                history.report(Promise::Restorable, &format!("chain {chain} fails verification: {fault}"));
            }
        }
    }

    fn check(&self, key @ (chain, timeline): &(String, TimelineId), history: &mut History) {
        let Claim { until, writes, .. } = &self.claims[key];
        let fault = match self.load(chain) {
            Ok(state) => find_fault(&writes_in(&state), writes, history),
            Err(error) => Some(format!("fails: {error}")),
        };
        if let Some(why) = fault {
            history.report(
                Promise::Restorable,
                &format!("chain {chain} of {timeline} is restorable up to {until:?}, but a restore {why}"),
            );
        }
    }
}

/// Why a state with the writes `restored` is not a valid result of a restore.
fn find_fault(
    restored: &BTreeSet<WriteId>,
    claimed: &BTreeSet<WriteId>,
    history: &History,
) -> Option<String> {
    // A write that was in flight during a fork may be on both timelines, so it identifies neither.
    let acknowledged =
        || history.writes().iter().filter(|write| restored.contains(&write.id) && !write.overlaps_fork);
    if let Some(last) = acknowledged().max_by_key(|write| write.journal.len()) {
        // A recovery may commit a write that the old timeline has acknowledged at another position, after a
        // failover.
        let is_repeated = |write: &Write| write.timeline != last.timeline && last.journal.contains(&write.id);
        if let Some(other) =
            acknowledged().find(|write| !last.journal.starts_with(&write.journal) && !is_repeated(write))
        {
            return Some(format!("joins the histories of {other} and {last}"));
        }
        if let Some(id) = last.journal.iter().find(|id| !restored.contains(id)) {
            return Some(format!("has {last} without the earlier write {id:04x}"));
        }
    }
    claimed.difference(restored).next().map(|id| format!("lacks write {id:04x}"))
}

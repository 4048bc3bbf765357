//! Continuous backups, and the checker `restorable`.
//!
//! The shipper of the crate `backup` needs threads and real files. This one makes the same calls to the node, and draws the same
//! conclusions from them. The files are restored and verified by the code of `quorate restore`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Env, Instant, Op, wall_ms};
use quorate_keyspace::Keyspace;
use quorate_replica::backup::BackupVerifier;
use quorate_replica::backup::log_archive::{self, Archive, ArchiveStore, Directory, Name};
use quorate_replica::calendar::stamp;
use quorate_replica::recovery::point_in_time::{self, RecoverySource, RecoveryTarget};
use quorate_session::Node;
use quorate_sim::checkers::Promise;

use super::clients::{KEY_PREFIX, parse_id};
use super::history::{History, TimelineId};
use super::hosts::timeline_of;
use super::{Operator, SECOND, STEP};

/// A shipper's report that a chain has every write that is older than `age`.
struct Report {
    chain: String,
    timeline: TimelineId,
    age: Duration,
}

/// The backup location, with one directory for each cluster ID.
pub(super) struct Backups {
    env: Env,
    reports: Rc<RefCell<Vec<Report>>>,
    /// For each chain and timeline: up to when it is restorable, and the number of reports.
    complete: BTreeMap<(String, TimelineId), (Duration, u32)>,
}

fn directory(env: &Env, chain: &str) -> Directory {
    Directory { env: env.clone(), dir: Path::new("backups").join(chain) }
}

fn put(location: &Directory, name: &Name, bytes: Vec<u8>) -> io::Result<()> {
    let path: PathBuf = location.dir.join(name.to_string());
    location.env.disk.create_dir(&location.dir)?;
    let write = Op::Write { path: path.as_path().into(), offset: 0, bufs: vec![bytes.into()] };
    location.env.disk.run(vec![Op::Create { path, len: 0 }, write])
}

/// The follower with the lowest ID that is up ships the backups, or else the leader.
fn is_shipping_node(node: &Node) -> bool {
    let (leader, members) = (node.cluster().view().leader, node.cluster().liveness().members);
    let follower = members.values().find(|seen| seen.is_voter && Some(seen.id) != leader && seen.is_up());
    follower.map(|seen| seen.id).or(leader) == Some(node.cluster().node_id())
}

fn chain_of(node: &Node) -> String {
    node.cluster().consensus().identity().backup_cluster()
}

async fn ship_base(node: &Rc<Node>, env: &Env) -> io::Result<()> {
    let (backup, mut bytes) = (node.begin_backup().await.map_err(io::Error::other)?, Vec::new());
    let name = Name {
        last: backup.index(),
        term: backup.term(),
        time: stamp(wall_ms()),
        cluster: chain_of(node),
        ..Name::default()
    };
    while (bytes.len() as u64) < backup.bytes() {
        let piece = backup.read(bytes.len() as u64).await?;
        if piece.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend_from_slice(&piece);
    }
    // The real shipper does not publish a damaged snapshot either.
    let mut verifier = BackupVerifier::default();
    verifier.update(&bytes)?;
    let marks = verifier.other_shards().unwrap_or_default().to_vec();
    verifier.finish()?;
    let location = directory(env, &name.cluster);
    for (shard, (last, term)) in (1..).zip(marks) {
        put(&location, &Name { shard, last, term, ..name.clone() }, Vec::new())?;
    }
    put(&location, &name, bytes)
}

/// Ships the log of a shard after `end`. Returns false if the node's log does not continue from there.
async fn ship_log(node: &Node, location: &Directory, mut end: Name) -> io::Result<bool> {
    loop {
        let entries = node.backup_log_after(end.shard, end.last, end.term).await?;
        let Some(entries) = entries.filter(|_| chain_of(node) == end.cluster) else { return Ok(false) };
        let Some(last) = log_archive::verify_chunk(&entries)? else { return Ok(true) };
        end = Name {
            first: Some(end.last + 1),
            last: last.index,
            term: last.term,
            time: stamp(wall_ms()),
            ..end
        };
        put(location, &end, [&log_archive::MAGIC[..], &entries].concat())?;
    }
}

/// Continues the node's chain where its files end, or else takes a base backup.
async fn ship(node: &Rc<Node>, env: &Env) -> io::Result<Option<Report>> {
    let (chain, timeline, began) = (chain_of(node), timeline_of(node.cluster()), Instant::now());
    let read_age =
        node.cluster().groups().iter().try_fold(Duration::ZERO, |age, log| Some(age.max(log.read_age()?)));
    let (location, mut shard) = (directory(env, &chain), 0);
    // The shipped entries may create a shard.
    while shard < node.backup_shard_count() {
        let start = (shard > 0).then(|| Name { shard, cluster: chain.clone(), ..Name::default() });
        match location.names()?.into_iter().filter(|name| name.shard == shard).max().or(start) {
            Some(end) if ship_log(node, &location, end.clone()).await? => shard += 1,
            _ => return ship_base(node, env).await.map(|()| None),
        }
    }
    Ok(read_age.map(|age| Report { chain, timeline, age: age + began.elapsed() }))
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
        let (env, reports) = (self.backups.env.clone(), self.backups.reports.clone());
        self.world.spawn(host.sim.machine(), async move {
            loop {
                if is_shipping_node(&node)
                    && let Ok(Some(report)) = ship(&node, &env).await
                {
                    reports.borrow_mut().push(report);
                }
                quorate_env::sleep(SECOND).await;
            }
        });
    }
}

impl Backups {
    pub(super) fn new(env: Env) -> Self {
        Self { env, reports: Rc::default(), complete: BTreeMap::new() }
    }

    /// The chains that were reported as restorable. The most recent one is last.
    pub(super) fn chains(&self) -> Vec<String> {
        let by_time =
            BTreeSet::from_iter(self.complete.iter().map(|((chain, _), (until, _))| (until, chain)));
        by_time.into_iter().map(|(_, chain)| chain.clone()).collect()
    }

    /// Whether the backups of a timeline were reported as restorable up to this time.
    pub(super) fn have_reached(&self, timeline: TimelineId, time: Duration) -> bool {
        self.complete.iter().any(|((_, of), (until, _))| *of == timeline && *until >= time)
    }

    fn archive(&self, chain: &str) -> io::Result<Archive> {
        Archive::open(&self.env, Box::new(directory(&self.env, chain)), None)
    }

    /// The newest state in a chain.
    pub(super) fn load(&self, chain: &str) -> io::Result<Keyspace> {
        point_in_time::state_at(
            &self.env,
            RecoverySource::Backups(self.archive(chain)?),
            RecoveryTarget::Newest,
        )
    }

    /// Checks the reports of the last step. A restore is expensive, so the intervals between the checks of a timeline double.
    pub(super) fn take_reports(&mut self, history: &mut History) {
        for Report { chain, timeline, age } in self.reports.take() {
            let (until, count) = self.complete.entry((chain.clone(), timeline)).or_default();
            (*until, *count) = (history.now.saturating_sub(age + STEP).max(*until), *count + 1);
            if count.is_power_of_two() {
                let until = *until;
                self.check(&chain, timeline, until, history);
            }
        }
    }

    /// Checks the last report on each chain, and runs `quorate restore --verify`.
    pub(super) fn check_all(&self, history: &mut History) {
        for ((chain, timeline), (until, _)) in &self.complete {
            self.check(chain, *timeline, *until, history);
            let verified = self.archive(chain).and_then(point_in_time::verify);
            for fault in verified.map_or_else(|error| vec![error.to_string()], |verified| verified.faults) {
                history.report(Promise::Restorable, &format!("chain {chain} fails verification: {fault}"));
            }
        }
    }

    fn check(&self, chain: &str, timeline: TimelineId, until: Duration, history: &mut History) {
        let lacking = |state: Keyspace| {
            let mut restored = BTreeSet::new();
            state.for_each_key(0, &mut |key| {
                restored.extend(key.strip_prefix(KEY_PREFIX.as_bytes()).and_then(parse_id))
            });
            let due = history
                .writes()
                .iter()
                .filter(|write| write.timeline == timeline && write.acknowledged <= until);
            let last = due.clone().next_back()?;
            let id = due.map(|write| &write.id).chain(&last.journal).find(|id| !restored.contains(id))?;
            Some(format!("lacks write {id:04x}"))
        };
        if let Some(why) = self.load(chain).map_or_else(|error| Some(format!("fails: {error}")), lacking) {
            history.report(
                Promise::Restorable,
                &format!("chain {chain} of {timeline} is restorable up to {until:?}, but a restore {why}"),
            );
        }
    }
}

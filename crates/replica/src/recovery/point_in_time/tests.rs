//! Replays three shards with skewed clocks and cross-shard transactions, starting and ending at random
//! points.

use std::collections::VecDeque;
use std::io::Cursor;
use std::rc::Rc;

use quorate_inject::{Bug, inject};
use quorate_keyspace::batch::{BatchBuilder, Header};
use quorate_keyspace::{Keyspace, NoHost, Random, TxnId, level, put_step};
use quorate_log::Entry;

use super::shards::{ClusterReplay, ReplayOutcome};
use super::{NewScratchFile, RecoveryPoint, RecoveryTarget, Remark};
use crate::backup::Base;
use crate::codec::EntryKind;

const SHARDS: usize = 3;
const SEEDS: u64 = 300;

/// A transaction writes one key in each shard, and one more after a second round of locks.
const KEYS: usize = SHARDS + 1;

#[derive(Default)]
struct History {
    logs: [Vec<Entry>; SHARDS],
    /// After each entry: the length of each log, and the number of committed transactions.
    moments: Vec<([usize; SHARDS], usize)>,
    times_ms: [u64; SHARDS],
    committed: usize,
    /// The state of log 0, if the transactions are pipelines under shared locks.
    orderer: Option<Keyspace>,
}

impl History {
    /// Generates a history with up to four concurrent transactions.
    fn new(draw: &mut impl FnMut(usize) -> usize, shares_locks: bool) -> Self {
        let (mut history, skews) = (
            Self { orderer: shares_locks.then(|| Keyspace::new(1)), ..Self::default() },
            [(); SHARDS].map(|()| draw(6) as u64),
        );
        // The time of a log stands still while the clocks catch up with it.
        let pace = [2, 2, 1000][draw(3)];
        let mut running: Vec<_> = (0..4).map(|n| (n, 0, 0)).collect();
        for now in 0..160 {
            let (n, phase, time_ms) = &mut running[draw(4)];
            let shard = history.append_step(*n, *phase, time_ms, |shard| 1000 + now / pace + skews[shard]);
            history.times_ms[shard] = history.times_ms[shard].max(*time_ms);
            *phase += 1;
            if *phase == 9 {
                (*n, *phase, *time_ms) = (*n + 4, 0, 0);
            }
            history.moments.push((history.logs.each_ref().map(Vec::len), history.committed));
        }
        history
    }

    /// Appends the next entry of transaction `n`, and returns its shard.
    fn append_step(
        &mut self,
        n: u64,
        phase: usize,
        time_ms: &mut u64,
        clock: impl Fn(usize) -> u64,
    ) -> usize {
        let key = |place: usize| format!("{n}:{place}").into_bytes();
        let steps = |places: &[usize]| {
            let mut steps = Vec::new();
            places.iter().for_each(|place| put_step(&mut steps, 0, 0, 0, &[b"SET", &key(*place), b"x"]));
            steps
        };
        if phase == 4 {
            *time_ms = self.times_ms.into_iter().max().unwrap();
            self.committed += 1;
        }
        let (text, time) = (|n: u64| n.to_string().into_bytes(), time_ms.to_string().into_bytes());
        let tid = TxnId { node: 1, start: 1, n };
        let commands = |places: &[usize]| {
            let mut batch = BatchBuilder::new();
            places.iter().for_each(|place| _ = batch.command(0, &[b"SET", &key(*place), b"x"]));
            vec![batch.finish_alone()]
        };
        let (shard, name, rest): (usize, &[u8], _) = match phase {
            // Log 0 has no commands, as in a cluster with groups.
            0 | 3 if self.orderer.is_some() => (0, b"\0settled", vec![text(9)]),
            1 | 2 if self.orderer.is_some() => (phase, b"\0share", commands(&[2 * phase - 2, 2 * phase - 1])),
            4 if self.orderer.is_some() => (0, b"\0order", vec![time, text(1), text(2)]),
            5 | 6 if let Some(orderer) = &self.orderer => {
                let (ms, parts) = orderer.commit_record(tid).unwrap();
                *time_ms = ms;
                (phase - 4, b"\0part", vec![text(ms), parts[phase - 5].1.to_vec()])
            }
            0..4 => {
                ([1, 0, 2, 2][phase], b"\0hold", vec![text(0), text(n), text(0), key([1, 0, 2, 3][phase])])
            }
            4 => (0, b"\0verdict", vec![time, steps(&[0]), text(1), steps(&[1]), text(2), steps(&[2, 3])]),
            5 => (1, b"\0part", vec![time, steps(&[1])]),
            6 => (2, b"\0part", vec![time, steps(&[2, 3])]),
            7 => (0, b"\0settled", vec![text(1), text(2)]),
            _ => (0, b"\0settled", Vec::new()),
        };
        let (tid, mut batch) = (tid.to_bytes(), BatchBuilder::new());
        batch.command(0, &[name, &tid].into_iter().chain(rest.iter().map(Vec::as_slice)).collect::<Vec<_>>());
        let (index, time_ms) = (self.logs[shard].len() as u64 + 1, clock(shard));
        let header = Header {
            semantics: level::NEWEST,
            time_ms,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: index,
            ..Header::default()
        };
        self.logs[shard].push(Entry {
            index,
            term: 1,
            kind: EntryKind::Batch as u8,
            payload: batch.finish(&header).into(),
        });
        if let (Some(orderer), Some(entry), 0) = (&mut self.orderer, self.logs[0].last(), shard) {
            orderer.apply(entry.index, entry.term, &entry.payload, &mut NoHost);
        }
        self.times_ms[shard] = self.times_ms[shard].max(time_ms);
        shard
    }

    /// A snapshot at moment `from`, and the log up to moment `to`.
    fn base(&self, shard: usize, from: usize, to: usize) -> Base {
        let mut tail: VecDeque<Entry> =
            self.logs[shard][..self.moments[to].0[shard]].iter().cloned().collect();
        let mut keyspace = Keyspace::new(1);
        for entry in tail.drain(..self.moments[from].0[shard]) {
            keyspace.apply(entry.index, entry.term, &entry.payload, &mut NoHost);
        }
        Base { keyspace, horizon: u64::MAX, tail }
    }
}

/// The transactions of which only some keys exist.
fn partial_transactions(state: &Keyspace) -> Vec<u64> {
    let keys = |n: &u64| {
        (0..KEYS).filter(|place| state.dump(0, format!("{n}:{place}").as_bytes()).is_some()).count()
    };
    (0..100).filter(|n| keys(n) % KEYS != 0).collect()
}

/// Whether a random recovery target has no partial transaction, and the latest target has everything that was
/// committed before the backup. Returns `None` if the target is unreachable.
fn is_atomic(seed: u64, shares_locks: bool) -> Option<bool> {
    let mut random = Random::new(seed);
    let mut draw = |below: usize| (random.next_u64() % below as u64) as usize;
    let (history, made) = (History::new(&mut draw, shares_locks), 30 + draw(60));
    let (history, ends) = (Rc::new(history), [(); SHARDS].map(|()| (made - draw(30), made + draw(70))));
    let load = {
        let history = history.clone();
        move |shard: usize| {
            std::io::Result::Ok(Base {
                horizon: history.moments[made].0[shard] as u64,
                ..history.base(shard, ends[shard].0, ends[shard].1)
            })
        }
    };
    let shard = draw(SHARDS);
    let point = RecoveryPoint { shard, entry: history.moments[made + draw(40)].0[shard] as u64, command: 1 };
    let moment = [
        RecoveryTarget::Newest,
        RecoveryTarget::Time(1000 + (made / 2 + draw(30)) as u64),
        RecoveryTarget::Before(point),
    ][draw(3)];
    let new_file =
        || -> std::io::Result<Box<dyn super::ScratchFile>> { Ok(Box::new(Cursor::new(Vec::new()))) };
    let [state, by_log] = [None, Some((moment, &new_file as NewScratchFile<'_>))].map(|outlining| {
        let mut shards = ClusterReplay::of_backup(SHARDS, load.clone(), None, outlining).unwrap();
        shards.replay_to(moment).ok().filter(|way| *way == ReplayOutcome::Reached)?;
        Some(shards.merge_with(moment, &mut |_| Ok(())).unwrap())
    });
    let summary = |state: &Keyspace| (state.index(), state.digest(), state.keys());
    assert_eq!(
        state.as_ref().map(summary),
        by_log.as_ref().map(summary),
        "outlines lead to another state, seed {seed}"
    );
    let state = state?;
    Some(
        partial_transactions(&state).is_empty()
            && (moment != RecoveryTarget::Newest || state.keys() >= history.moments[made].1 * KEYS),
    )
}

#[test]
fn no_moment_has_half_a_transaction() {
    for shares_locks in [false, true] {
        let found: Vec<_> =
            (0..SEEDS).filter_map(|seed| Some((seed, is_atomic(seed, shares_locks)?))).collect();
        let broken: Vec<_> = found.iter().filter(|(_, is_whole)| !is_whole).collect();
        assert!(
            found.len() > 80 && broken.is_empty(),
            "shared locks {shares_locks}, of {}: {broken:?}",
            found.len()
        );
    }
}

#[test]
fn shards_that_are_restored_apart_are_caught() {
    let _injected = inject(Some(Bug::ShardsRestoredApart));
    assert!((0..20).any(|seed| is_atomic(seed, false) == Some(false)));
}

#[test]
fn a_commit_record_that_is_restored_before_its_prepared_commands_is_caught() {
    let _injected = inject(Some(Bug::OrderRestoredBeforePrepare));
    assert!((0..200).any(|seed| is_atomic(seed, true) == Some(false)));
}

#[test]
fn a_snapshot_ahead_of_another_log_is_reported_as_partial() {
    // A single transaction: shard 1 has committed, but the coordinator's log ends before the commit record.
    let history = History::new(&mut |_| 0, false);
    let bases = [(0, 3), (5, 5), (0, 3)]
        .into_iter()
        .enumerate()
        .map(|(shard, (from, to))| history.base(shard, from, to));
    let mut shards = ClusterReplay::from_bases(bases.collect(), None);
    assert_eq!(shards.replay_to(RecoveryTarget::Newest).unwrap(), ReplayOutcome::Reached);
    let tid = TxnId { node: 1, start: 1, n: 0 };
    assert_eq!(shards.partial_transactions(), [(tid, 0)]);
    assert_eq!(shards.replays[0].keyspace.keys_of_txn(tid), [b"0:0"]);
    assert_eq!(partial_transactions(&shards.merge().unwrap()), [0]);
}

#[test]
fn the_time_of_a_backup_is_restorable_while_a_transaction_takes_its_locks() {
    // The first transaction is complete. The second has its lock in shard 1, and none yet in its coordinator
    // shard.
    let history = History::new(&mut |_| 0, false);
    let keys_with = |unapplied: usize| {
        let base = |shard: usize| Base {
            horizon: (history.moments[9].0[shard] + unapplied) as u64,
            ..history.base(shard, 9, 20)
        };
        let mut shards = ClusterReplay::from_bases((0..SHARDS).map(base).collect(), None);
        let outcome = shards.replay_to(RecoveryTarget::Time(1004)).unwrap();
        (outcome == ReplayOutcome::Reached).then(|| shards.merge().unwrap().keys())
    };
    assert_eq!([keys_with(0), keys_with(1)], [Some(KEYS), None]);
}

const HOUR_MS: u64 = 3_600_000;

/// Replays logs whose entries each set a key and have these timestamps, with and without outlines. Returns
/// the number of entries that each log has applied, and whether an omission is reported.
fn replay_stamps(logs: &[&[u64]], target: RecoveryTarget) -> Result<(Vec<u64>, bool), String> {
    let entry = |(index, time_ms): (u64, &u64)| {
        let mut batch = BatchBuilder::new();
        batch.command(0, &[b"SET", index.to_string().as_bytes(), b"x"]);
        let header = Header {
            semantics: level::NEWEST,
            time_ms: *time_ms,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: index,
            ..Header::default()
        };
        Entry { index, term: 1, kind: EntryKind::Batch as u8, payload: batch.finish(&header).into() }
    };
    let tails: Vec<VecDeque<Entry>> = logs.iter().map(|log| (1..).zip(*log).map(entry).collect()).collect();
    let load = move |shard: usize| {
        std::io::Result::Ok(Base { tail: tails[shard].clone(), ..Base::of(Keyspace::new(1)) })
    };

    let new_file =
        || -> std::io::Result<Box<dyn super::ScratchFile>> { Ok(Box::new(Cursor::new(Vec::new()))) };
    let [plain, outlined] = [None, Some((target, &new_file as NewScratchFile<'_>))].map(|outlining| {
        let mut shards = ClusterReplay::of_backup(logs.len(), load.clone(), None, outlining).unwrap();
        let outcome = shards.replay_to(target).map_err(|error| error.to_string())?;
        assert_eq!(outcome, ReplayOutcome::Reached);
        let has_omission = shards.remarks.iter().any(|remark| matches!(remark, Remark::Omission(_)));
        Ok((shards.states().map(Keyspace::index).collect(), has_omission))
    });
    assert_eq!(plain, outlined, "outlines lead to another state");
    plain
}

#[test]
fn a_time_is_found_after_a_clock_that_was_ahead() {
    let future = quorate_env::wall_ms() + 2 * HOUR_MS;
    let logs: [&[u64]; 2] = [&[10_000, 30_000, 50_000], &[10_000, future, future, 30_000, 50_000]];
    assert_eq!(replay_stamps(&logs, RecoveryTarget::Time(40_000)), Ok((vec![2, 4], false)));
    assert_eq!(replay_stamps(&logs[1..], RecoveryTarget::Time(40_000)), Ok((vec![4], false)));
    // The entries with the wrong time may be on either side of this one.
    assert_eq!(replay_stamps(&logs, RecoveryTarget::Time(20_000)), Ok((vec![1, 1], true)));
}

#[test]
fn a_time_that_a_log_passes_twice_is_refused() {
    let log: &[u64] = &[10_000, HOUR_MS, 30_000, 35_000, 50_000];
    let error = replay_stamps(&[log], RecoveryTarget::Time(40_000)).unwrap_err();
    assert!(error.contains("corrected, use --before 5:1") && error.ends_with("--before 2:1"), "{error}");

    let skewed: &[u64] = &[10_000, 40_400, 39_900, 50_000];
    assert_eq!(replay_stamps(&[skewed], RecoveryTarget::Time(40_000)), Ok((vec![1], false)));
}

#[test]
fn the_writes_before_a_command_are_found_after_a_corrected_clock() {
    let before = |entry| RecoveryTarget::Before(RecoveryPoint { shard: 0, entry, command: 1 });
    let right: &[u64] = &[10_000, 40_000];
    let corrected: &[u64] = &[10_000, HOUR_MS, 30_000, 50_000];
    assert_eq!(replay_stamps(&[right, corrected], before(2)), Ok((vec![1, 3], false)));
    assert_eq!(replay_stamps(&[corrected, &[20_000, 2 * HOUR_MS]], before(3)), Ok((vec![2, 1], false)));
    assert_eq!(replay_stamps(&[corrected, &[HOUR_MS, 25_000, 60_000]], before(4)), Ok((vec![3, 2], false)));

    // No later entry shows when shard 1 was written.
    assert_eq!(replay_stamps(&[corrected, &[20_000, HOUR_MS]], before(4)), Ok((vec![3, 1], true)));
    // The clocks fall behind after the command.
    let logs: [&[u64]; 2] = [&[40_000, 5000], &[30_000, 50_000, 5000]];
    assert_eq!(replay_stamps(&logs, before(1)), Ok((vec![0, 1], true)));
}

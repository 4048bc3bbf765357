//! `quorate compare`: compares each key of A with its counterpart in B, and checks that each key of B exists
//! in A.
//!
//! Clients may write to both sides meanwhile. A key that differs is therefore rechecked three times before it
//! is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use quorate_resp::Value;

use crate::checkpoint::KEY;
use crate::connection::{Commands, Connection};
use crate::endpoint::{Endpoint, Slots};
use crate::fingerprint::{self, KeyState};
use crate::losses::Loss;
use crate::options::Compare;
use crate::progress::{ProgressMeter, print_line, quote_key};

const BATCH_KEYS: u64 = 500;
/// How often a batch of samples is refilled, because RANDOMKEY has repeated keys.
const SAMPLE_ROUNDS_MAX: usize = 32;
/// When this many keys appear to differ, they are rechecked after each of the delays below.
const SUSPECTS_MAX: usize = 20_000;
const RECHECK_DELAYS_MS: [u64; 3] = [20, 200, 800];
/// The number of differing keys that are printed. Further ones are only counted.
const PRINTED_MAX: u64 = 1000;

/// Runs `quorate compare`. The exit code is 1 if any key differs.
pub fn compare(command: &Compare) -> anyhow::Result<ExitCode> {
    let a = Side::connect(&Endpoint::discover(&command.a, command.password_a.as_deref())?)?;
    let b = Side::connect(&Endpoint::discover(&command.b, command.password_b.as_deref())?)?;
    let skips = Skips { unsupported: command.skip_unsupported, modules: command.skip_modules };
    let differences = run([a, b], command.samples, command.rate, skips)?;
    Ok(if differences.count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// What a comparison ignores.
#[derive(Clone, Copy)]
pub(crate) struct Skips {
    /// What only Quorate or only Redis has.
    pub(crate) unsupported: bool,
    /// JSON documents and filters.
    pub(crate) modules: bool,
}

/// Prints and counts the keys that differ.
#[derive(Default)]
pub(crate) struct Differences {
    pub(crate) count: u64,
    /// How many of them differ only in what Quorate cannot store. A new copy would differ again.
    pub(crate) losses: u64,
}

/// How a key differs.
enum Difference {
    Decoded(String),
    /// This side has something that the decoder drops.
    Hidden(&'static str, Loss),
}

/// What a comparison has covered.
#[derive(Default)]
struct Coverage {
    compared: usize,
    /// How many of those are streams.
    streams: usize,
    skipped: usize,
    first_skipped: Option<Vec<u8>>,
}

impl Coverage {
    /// Prints what was not compared, and then the summary.
    fn report(&self, differences: &Differences) {
        if self.streams > 0 {
            print_line(format!(
                "note: of {} streams, the counters, delivery times, idle consumers and producers are not \
                 compared",
                self.streams
            ));
        }
        if let Some(key) = &self.first_skipped {
            print_line(format!(
                "WARNING: {} keys are skipped and not compared, such as key {}",
                self.skipped,
                quote_key(key)
            ));
        }
        print_line(format!("compared {} keys: {} differences", self.compared, differences.count));
    }
}

impl Differences {
    pub(crate) fn record(&mut self, db: u64, key: &[u8], how: &str) {
        self.count += 1;
        if self.count <= PRINTED_MAX {
            print_line(format!("db {db} {}: {how}", quote_key(key)));
        }
    }
}

/// One side of a comparison: a connection to each of its primaries.
pub(crate) struct Side(Vec<(Slots, Connection)>);

impl Side {
    pub(crate) fn connect(endpoint: &Endpoint) -> anyhow::Result<Self> {
        let lines = endpoint
            .primaries()?
            .into_iter()
            .map(|one| Ok((one.slots, Connection::open(&one.addr, &endpoint.login)?)));
        lines.collect::<anyhow::Result<_>>().map(Self)
    }

    pub(crate) fn single(conn: Connection) -> Self {
        Self(vec![(Slots::all(), conn)])
    }

    /// Calls `ask` for each primary with the keys in its slots.
    fn ask<'a, T>(
        &mut self,
        keys: &'a [Vec<u8>],
        mut ask: impl FnMut(&mut Connection, &[&[u8]]) -> anyhow::Result<Vec<T>>,
    ) -> anyhow::Result<BTreeMap<&'a [u8], T>> {
        let mut answers = BTreeMap::new();
        for (slots, conn) in &mut self.0 {
            let own: Vec<&[u8]> = keys.iter().map(Vec::as_slice).filter(|key| slots.contains(key)).collect();
            answers.extend(own.iter().copied().zip(ask(conn, &own)?));
        }
        Ok(answers)
    }
}

struct Comparison {
    sides: [Side; 2],
    rate: u64,
    skips: Skips,
    /// Counts key lookups, for progress and rate limiting.
    meter: ProgressMeter,
    coverage: Coverage,
    /// The keys of the current database that appear to differ, each with its latest difference.
    suspects: BTreeMap<Vec<u8>, Difference>,
    differences: Differences,
}

/// Prints the keys that differ, and counts them. `rate` is in keys per second; 0 means no limit.
pub(crate) fn run(
    mut sides: [Side; 2],
    samples: Option<u64>,
    rate: u64,
    skips: Skips,
) -> anyhow::Result<Differences> {
    let mut scans = Vec::new();
    for (is_b, side) in [false, true].into_iter().zip(&mut sides) {
        let sizes =
            side.0.iter_mut().map(|(_, conn)| conn.databases()).collect::<anyhow::Result<Vec<_>>>()?;
        let total: u64 = sizes.iter().flat_map(BTreeMap::values).sum();
        for ((_, conn), sizes) in side.0.iter().zip(sizes) {
            for (db, size) in sizes {
                let wanted =
                    samples.map_or(size, |samples| samples.saturating_mul(size).div_ceil(total).min(size));
                scans.push((db, is_b, conn.duplicate(), wanted, wanted < size));
            }
        }
    }
    scans.sort_by_key(|(db, is_b, ..)| (*db, *is_b));
    let meter = ProgressMeter::new("comparing both ways", scans.iter().map(|(.., wanted, _)| wanted).sum());
    let (suspects, differences) = Default::default();
    let mut all =
        Comparison { sides, rate, skips, meter, coverage: Coverage::default(), suspects, differences };
    let (batch_size, mut scans) = (all.batch_size(), scans.into_iter().peekable());
    while let Some((db, is_b, mut conn, wanted, is_sample)) = scans.next() {
        if is_sample {
            for done in (0..wanted).step_by(batch_size as usize) {
                all.process_batch(db, is_b, random_keys(&mut conn, db, batch_size.min(wanted - done))?)?;
            }
        } else {
            conn.scan(db, batch_size, |_, keys| all.process_batch(db, is_b, keys))?;
        }
        if scans.peek().is_none_or(|(next, ..)| *next != db) {
            all.recheck_suspects(db)?;
        }
    }
    all.coverage.report(&all.differences);
    Ok(all.differences)
}

/// Draws up to `count` distinct keys.
fn random_keys(conn: &mut Connection, db: u64, count: u64) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut keys = BTreeSet::new();
    for _ in 0..SAMPLE_ROUNDS_MAX {
        let missing = count - keys.len() as u64;
        if missing == 0 {
            break;
        }

        let mut commands = Commands::in_db(db);
        (0..missing).for_each(|_| commands.push(&[b"RANDOMKEY"]));
        let replies = conn.with_retries(|client| commands.send(client))?;
        keys.extend(replies[1..].iter().filter_map(Value::as_bytes).map(<[u8]>::to_vec));
    }
    Ok(Vec::from_iter(keys))
}

pub(crate) fn exist(conn: &mut Connection, db: u64, keys: &[&[u8]]) -> anyhow::Result<Vec<bool>> {
    if !conn.has_database(db)? {
        return Ok(vec![false; keys.len()]);
    }
    let mut commands = Commands::in_db(db);
    keys.iter().for_each(|key| commands.push(&[b"EXISTS", key]));
    Ok(conn.with_retries(|client| commands.send(client))?[1..]
        .iter()
        .map(|reply| reply.as_int() == Some(1))
        .collect())
}

impl Comparison {
    fn batch_size(&self) -> u64 {
        if self.rate == 0 { BATCH_KEYS } else { (self.rate / 10).clamp(1, BATCH_KEYS) }
    }

    fn throttle(&mut self, keys: usize) {
        self.meter.add(keys as u64);
        if let Some(due_ms) = (self.meter.done * 1000).checked_div(self.rate) {
            sleep(Duration::from_millis(due_ms).saturating_sub(self.meter.began.elapsed()));
        }
    }

    /// Processes a batch of keys from one side.
    fn process_batch(&mut self, db: u64, is_b: bool, mut keys: Vec<Vec<u8>>) -> anyhow::Result<()> {
        keys.retain(|key| db != 0 || key != KEY);
        if is_b {
            self.throttle(keys.len());
            let known = self.sides[0].ask(&keys, |conn, keys| exist(conn, db, keys))?;
            keys = known.into_iter().filter(|(_, exists)| !exists).map(|(key, _)| key.to_vec()).collect();
        }
        let covered = self.compare_batch(db, &keys)?;
        self.coverage.compared += covered.compared;
        self.coverage.streams += covered.streams;
        self.coverage.skipped += covered.skipped;
        self.coverage.first_skipped = self.coverage.first_skipped.take().or(covered.first_skipped);
        if self.suspects.len() >= SUSPECTS_MAX { self.recheck_suspects(db) } else { Ok(()) }
    }

    fn compare_batch(&mut self, db: u64, keys: &[Vec<u8>]) -> anyhow::Result<Coverage> {
        self.throttle(keys.len());
        let mut covered = Coverage::default();
        let by_ms = fingerprint::expiry_horizon_ms();
        let [a, b] = self
            .sides
            .each_mut()
            .map(|side| side.ask(keys, |conn, keys| fingerprint::fetch(conn, db, keys, by_ms)));
        for ((key, a), b) in a?.into_iter().zip(b?.into_values()) {
            let pair = match (a.supported(), b.supported()) {
                _ if self.skips.modules
                    && (a.is_of_module() || b.is_of_module())
                    && [a, b].iter().all(|key| key.is_of_module() || *key == KeyState::Absent) =>
                {
                    None
                }
                _ if !self.skips.unsupported => Some((a, b)),
                // A skipped key must not have a different value on the other side.
                (None, Some(KeyState::Key(_))) | (Some(KeyState::Key(_)), None) => Some((a, b)),
                (a, b) => a.zip(b),
            };
            let Some((a, b)) = pair else {
                covered.skipped += 1;
                covered.first_skipped.get_or_insert_with(|| key.to_vec());
                continue;
            };

            covered.compared += 1;
            covered.streams += usize::from(a.is_stream());
            let hidden = a.hidden_difference(&b).map(|(side, loss)| Difference::Hidden(side, loss));
            let difference = a.differs_from(&b).map(Difference::Decoded).or(hidden);
            self.suspects.extend(difference.map(|difference| (key.to_vec(), difference)));
        }
        Ok(covered)
    }

    /// Rechecks the suspects, and reports those that differ every time.
    fn recheck_suspects(&mut self, db: u64) -> anyhow::Result<()> {
        for pause_ms in RECHECK_DELAYS_MS {
            if !self.suspects.is_empty() {
                sleep(Duration::from_millis(pause_ms));
            }
            let keys: Vec<_> = std::mem::take(&mut self.suspects).into_keys().collect();
            keys.chunks(self.batch_size() as usize)
                .try_for_each(|keys| self.compare_batch(db, keys).map(drop))?;
        }
        for (key, difference) in std::mem::take(&mut self.suspects) {
            match difference {
                Difference::Decoded(how) => self.differences.record(db, &key, &how),
                Difference::Hidden(side, loss) => {
                    self.differences.losses += 1;
                    self.differences.record(
                        db,
                        &key,
                        &format!("the values differ. In {side} {}", loss.describe()),
                    );
                }
            }
        }
        Ok(())
    }
}

//! Before a cut-over, copies the JSON documents and filters that differ from the source again.
//!
//! Modules replicate their commands verbatim, and the result can differ in Quorate: RedisJSON rounds some doubles, the source may have
//! other defaults for filters, and many releases of RedisBloom do not replicate the data of `CF.LOADCHUNK`.

use std::sync::atomic::Ordering::SeqCst;

use anyhow::bail;

use crate::connection::{Commands, Connection};
use crate::fingerprint::{self, KeyState, MODULE_TYPES};
use crate::follow::Shared;
use crate::postponed_ttls::postponed;
use crate::progress::{locked, print_line, quote_key};
use crate::rdb::Key;

const SCAN_COUNT: u64 = 900;
/// The copies are committed when they reach this size.
const BATCH_BYTES: usize = 8 << 20;

/// The source has received a write, so a copy could contain a command that is still in the stream.
#[derive(Debug, thiserror::Error)]
#[error("the source still receives writes")]
struct SourceChanged;

/// Finds and copies the keys.
pub(crate) struct Recopy<'a, F> {
    shared: &'a Shared<'a>,
    target: Connection,
    /// [`Shared::writes`] when the source became quiet.
    writes: u64,
    /// Waits for the stream, and returns whether the source is still unchanged.
    is_quiet: F,
    batch: Commands,
    /// The first key of the batch.
    example: Option<Vec<u8>>,
}

impl<'a, F: FnMut() -> anyhow::Result<bool>> Recopy<'a, F> {
    pub(crate) fn new(shared: &'a Shared<'a>, writes: u64, is_quiet: F) -> Self {
        let target = locked(&shared.checkpoint).conn.duplicate();
        Self { shared, target, writes, is_quiet, batch: Commands::default(), example: None }
    }

    /// Checks every document and filter, also with `--samples`. Returns false if a write to the source has interrupted it.
    pub(crate) fn run(mut self) -> anyhow::Result<bool> {
        match self.scan() {
            Err(error) if error.is::<SourceChanged>() => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    fn scan(&mut self) -> anyhow::Result<()> {
        let endpoint = &self.shared.source;
        let (mut sources, mut target) = (Vec::new(), self.target.duplicate());
        for primary in endpoint.primaries()? {
            sources.push((primary.slots, Connection::open(&primary.addr, &endpoint.login)?));
        }
        for db in target.databases()?.into_keys() {
            target.scan(db, SCAN_COUNT, |target, keys| {
                let keys = module_keys(target, db, &keys)?;
                sources.iter_mut().try_for_each(|(slots, source)| {
                    self.check(source, db, keys.iter().copied().filter(|key| slots.contains(key)).collect())
                })
            })?;
        }
        self.commit()
    }

    fn check(&mut self, source: &mut Connection, db: u64, keys: Vec<&[u8]>) -> anyhow::Result<()> {
        let by_ms = fingerprint::expiry_horizon_ms();
        let expected = fingerprint::fetch(source, db, &keys, by_ms)?;
        let found = fingerprint::fetch(&mut self.target, db, &keys, by_ms)?;
        for ((key, expected), found) in keys.into_iter().zip(expected).zip(found) {
            match expected {
                KeyState::Key(state) if expected.differs_from(&found).is_some() => {
                    self.copy(source, db, key, state.expire_at_ms)?;
                }
                // The check in `copy` reports why.
                KeyState::Unsupported => self.copy(source, db, key, 0)?,
                // RedisJSON may delete a document with its last member. Any other key that the source lacks is left for the comparison.
                KeyState::Absent if found != KeyState::Absent => {
                    if matches!(self.target.call_raw(db, &[b"JSON.GET", key])?.as_str(), Some("{}" | "[]")) {
                        self.delete(db, key)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn copy(
        &mut self,
        source: &mut Connection,
        db: u64,
        name: &[u8],
        expire_at_ms: u64,
    ) -> anyhow::Result<()> {
        let reply = source.call(db, &[b"DUMP", name])?;
        let Some(payload) = reply.as_bytes() else { return Ok(()) };
        let key = Key::from_payload(db, name, expire_at_ms, 0, payload)?;
        if let Some(kind) = self.shared.limits.check(&key, true)? {
            self.shared.translator.unsupported(&kind, Some(name))?;
            return self.delete(db, name);
        }
        let ttl = postponed(expire_at_ms).to_string();
        self.push(db, &[b"RESTORE", name, ttl.as_bytes(), &key.payload(), b"REPLACE", b"ABSTTL"])
    }

    fn delete(&mut self, db: u64, key: &[u8]) -> anyhow::Result<()> {
        let delete = self.target.delete_command()?;
        self.push(db, &[delete, key])
    }

    fn push(&mut self, db: u64, args: &[&[u8]]) -> anyhow::Result<()> {
        self.batch.select(db);
        self.batch.push(args);
        self.example.get_or_insert_with(|| args[1].to_vec());
        if self.batch.bytes.len() >= BATCH_BYTES { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> anyhow::Result<()> {
        let Some(example) = self.example.take() else { return Ok(()) };
        let (batch, is_quiet) = (std::mem::take(&mut self.batch), (self.is_quiet)()?);
        // A follower counts a write before it takes this lock, so a later write is applied after the copies.
        let mut checkpoint = locked(&self.shared.checkpoint);
        if !is_quiet || self.shared.writes.load(SeqCst) != self.writes {
            return Err(SourceChanged.into());
        }
        batch.for_each_error(&checkpoint.commit(&batch)?, |args, error| {
            bail!("key {} is refused: {error}", quote_key(args[1]))
        })?;
        print_line(format!(
            "corrected {} documents and filters that differed from the source, such as key {}",
            batch.count / 2,
            quote_key(&example)
        ));
        Ok(())
    }
}

/// Selects the documents and filters.
fn module_keys<'k>(conn: &mut Connection, db: u64, keys: &'k [Vec<u8>]) -> anyhow::Result<Vec<&'k [u8]>> {
    let mut commands = Commands::in_db(db);
    keys.iter().for_each(|key| commands.push(&[b"TYPE", key]));
    let types = conn.with_retries(|client| commands.send(client))?;
    let pairs = keys.iter().zip(&types[1..]);
    Ok(pairs.filter_map(|(key, kind)| MODULE_TYPES.contains(&kind.as_str()?).then_some(&key[..])).collect())
}

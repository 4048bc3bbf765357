//! Before a cut-over, copies the keys that differ from the source again, if replicated commands may have had
//! other results.
//!
//! Modules replicate their commands verbatim, and the result can differ in Quorate: RedisJSON rounds some
//! doubles, the source may have other defaults for filters, and many releases of RedisBloom do not replicate
//! the data of `CF.LOADCHUNK`. Any other command can fail, for example on an option that Quorate lacks.

use std::sync::atomic::Ordering::SeqCst;

use anyhow::bail;

use crate::checkpoint::KEY;
use crate::compare_keys::exist;
use crate::connection::{Commands, Connection};
use crate::fingerprint::{self, KeyState, MODULE_TYPES};
use crate::follow::Shared;
use crate::postponed_ttls::{postponed, postponed_in};
use crate::progress::{locked, print_line, quote_key};
use crate::rdb::Key;

const SCAN_COUNT: u64 = 900;
/// The copies are committed when they reach this size.
const BATCH_BYTES: usize = 8 << 20;

/// The source has received a write, so a copy could contain a command that is still in the stream. Or the
/// replies to copies were lost.
#[derive(Debug, thiserror::Error)]
#[error("the check must be repeated")]
struct MustRepeat;

/// The keys that may be copied again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Modules,
    AllKeys,
}

impl Scope {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Modules => "documents and filters",
            Self::AllKeys => "keys",
        }
    }

    /// Selects its keys among those of a server.
    fn select<'k>(
        self,
        conn: &mut Connection,
        db: u64,
        keys: &'k [Vec<u8>],
    ) -> anyhow::Result<Vec<&'k [u8]>> {
        match self {
            Self::Modules => module_keys(conn, db, keys),
            Self::AllKeys => {
                Ok(keys.iter().map(Vec::as_slice).filter(|key| db != 0 || *key != KEY).collect())
            }
        }
    }
}

/// Finds and copies the keys.
pub(crate) struct Recopy<'a, F> {
    shared: &'a Shared<'a>,
    scope: Scope,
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
    pub(crate) fn new(shared: &'a Shared<'a>, scope: Scope, writes: u64, is_quiet: F) -> Self {
        let target = locked(&shared.checkpoint).conn.duplicate();
        Self { shared, scope, target, writes, is_quiet, batch: Commands::default(), example: None }
    }

    /// Checks every key of the scope, also with `--samples`. Returns false if it must be repeated.
    pub(crate) fn run(mut self) -> anyhow::Result<bool> {
        match self.scan() {
            Err(error) if error.is::<MustRepeat>() => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    fn scan(&mut self) -> anyhow::Result<()> {
        let endpoint = &self.shared.source;
        let mut sources = Vec::new();
        for primary in endpoint.primaries()? {
            sources.push((primary.slots, Connection::open(&primary.addr, &endpoint.login)?));
        }

        for (_, source) in &mut sources {
            for db in source.databases()?.into_keys() {
                source.scan(db, SCAN_COUNT, |source, keys| {
                    let keys = self.scope.select(source, db, &keys)?;
                    self.copy_differing(source, db, keys)
                })?;
            }
        }

        let mut target = self.target.duplicate();
        for db in target.databases()?.into_keys() {
            target.scan(db, SCAN_COUNT, |target, keys| {
                let keys = self.scope.select(target, db, &keys)?;
                sources.iter_mut().try_for_each(|(slots, source)| {
                    self.delete_surplus(
                        source,
                        db,
                        keys.iter().copied().filter(|key| slots.contains(key)).collect(),
                    )
                })
            })?;
        }
        self.commit()
    }

    /// Copies those keys of the source that the cluster lacks, or has with another value.
    fn copy_differing(&mut self, source: &mut Connection, db: u64, keys: Vec<&[u8]>) -> anyhow::Result<()> {
        let by_ms = fingerprint::expiry_horizon_ms();
        let expected = fingerprint::fetch(source, db, &keys, by_ms)?;
        let found = fingerprint::fetch(&mut self.target, db, &keys, by_ms)?;
        for ((key, expected), found) in keys.into_iter().zip(expected).zip(found) {
            match expected {
                KeyState::Key(state) if expected.differs_from(&found).is_some() => {
                    self.copy(source, db, key, state.expire_at_ms)?;
                }
                // The check in `copy` reports why.
                KeyState::Unsupported if found != KeyState::Absent || self.scope == Scope::Modules => {
                    self.copy(source, db, key, 0)?;
                }
                _ if let Some((_, loss)) = expected.hidden_difference(&found) => {
                    self.shared.translator.left_out.changed(key, loss.describe());
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Deletes those keys of the cluster that the source lacks.
    fn delete_surplus(&mut self, source: &mut Connection, db: u64, keys: Vec<&[u8]>) -> anyhow::Result<()> {
        let exists = exist(source, db, &keys)?;
        for (key, _) in keys.into_iter().zip(exists).filter(|(_, exists)| !exists) {
            // The deletion of an expired key is still in the stream.
            let found = fingerprint::fetch(&mut self.target, db, &[key], fingerprint::expiry_horizon_ms())?;
            if found != [KeyState::Absent] {
                self.delete(db, key)?;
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
        let (payload, has_late_ttls) = postponed_in(key.payload());
        self.shared.translator.has_late_ttls.fetch_or(has_late_ttls, SeqCst);
        self.shared.translator.left_out.check_payload(name, &payload);
        self.push(db, &[b"RESTORE", name, ttl.as_bytes(), &payload, b"REPLACE", b"ABSTTL"])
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
            return Err(MustRepeat.into());
        }
        let replies = checkpoint.commit(&batch)?;
        if replies.is_empty() {
            return Err(MustRepeat.into());
        }
        batch.for_each_error(&replies, |args, error| {
            bail!("key {} is refused: {error}", quote_key(args[1]))
        })?;
        print_line(format!(
            "corrected {} {} that differed from the source, such as key {}",
            batch.count / 2,
            self.scope.name(),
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

//! The import of an RDB file or an AOF. Its keys are read three times: to check them, to load them, and to
//! verify them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, ensure};
use quorate_env::wall_ms;

use crate::announcement::{self, SourceKind};
use crate::aof::Replayed;
use crate::aof::manifest::{self, Files};
use crate::check::{Limits, with_libraries_of};
use crate::checkpoint::{Checkpoint, KEY};
use crate::compare_keys::Differences;
use crate::connection::Connection;
use crate::file::{InputFile, begins_commands};
use crate::fingerprint::{self, KeyState};
use crate::indexes::Saved;
use crate::loader::{Loader, load_function};
use crate::options::Import;
use crate::other_files;
use crate::progress::{LeftOut, ProgressMeter, print_line};
use crate::rdb::{End, Item};
use crate::translate::Translator;

/// The checkpoint is saved after each run of this many bytes.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// The maximum number of keys and of bytes in one verification batch.
const VERIFY_BATCH: (usize, usize) = (4096, 1 << 20);

enum Contents {
    Rdb(InputFile),
    Aof(Box<Replayed>),
}

struct Source<'a> {
    command: &'a Import,
    contents: Contents,
    /// The number of keys, without the skipped ones.
    keys: u64,
    /// The offsets of the keys that the cluster would refuse.
    skipped: BTreeSet<u64>,
    indexes: Saved,
}

pub(crate) fn run(command: &Import, path: &str, mut target: Connection) -> anyhow::Result<()> {
    ensure!(
        !command.cut_over && !command.users,
        "--cut-over and --users need a running server as the source (redis://HOST:PORT)"
    );
    let left_out = LeftOut::default();
    let files = manifest::open(Path::new(path)).context("nothing was written")?;
    let notes = other_files::notes(&files);
    notes.iter().for_each(print_line);
    let (source, name) =
        Source::open(command, files, &mut target, &left_out).context("nothing was written")?;
    let mut checkpoint = Checkpoint::begin(target, &name, false, command)?;
    source.load(&mut checkpoint).context(
        "the import is incomplete: run the same command to resume it, or use --finish to abandon it",
    )?;
    source.indexes.create(&mut checkpoint, &left_out)?;
    source.verify(&mut checkpoint.conn, &left_out)?;
    announcement::advice(SourceKind::Unknown, &mut checkpoint.conn)?.iter().for_each(print_line);
    left_out.report();
    // Repeated, because the verification says nothing about the choice of the file.
    notes.iter().for_each(print_line);
    checkpoint.end()
}

impl<'a> Source<'a> {
    fn new(command: &'a Import, contents: Contents) -> Self {
        Self { command, contents, keys: 0, skipped: BTreeSet::new(), indexes: Saved::default() }
    }

    /// Opens and checks the source. Also returns the name that identifies it in the checkpoint.
    fn open(
        command: &'a Import,
        files: Files,
        target: &mut Connection,
        left_out: &LeftOut,
    ) -> anyhow::Result<(Self, String)> {
        let file = match files {
            Files::MultiPart(files) => return Self::from_aof(command, &files, target, left_out),
            Files::Single(file) if file.is_commands() || file.has_flag("aof-preamble") => {
                return Self::from_aof(command, &[file], target, left_out);
            }
            Files::Single(file) => file,
        };
        let mut source = Self::new(command, Contents::Rdb(file));
        match (source.check(target, left_out)?, source.contents) {
            (Some(end), Contents::Rdb(file)) if !end.rest.is_empty() => {
                // An RDB file to which commands were appended is an AOF, though its metadata does not say so.
                let is_aof = begins_commands(&end.rest) && end.rest.contains(&b'$');
                ensure!(
                    is_aof,
                    "{}: at offset {}: more follows after the end of the RDB data",
                    file.name,
                    end.len
                );
                left_out.clear();
                Self::from_aof(command, &[file], target, left_out)
            }
            (end, contents) => {
                let End { len, checksum, .. } = end.context("the RDB file has no end marker")?;
                Ok((
                    Self { contents, ..source },
                    format!("a file of {len} bytes with the checksum {checksum:016x}"),
                ))
            }
        }
    }

    fn from_aof(
        command: &'a Import,
        files: &[InputFile],
        target: &mut Connection,
        left_out: &LeftOut,
    ) -> anyhow::Result<(Self, String)> {
        // A query costs nothing during a replay, so conditions on TTLs are always evaluated exactly.
        let translator = Translator {
            options: command,
            left_out,
            has_late_ttls: true.into(),
            has_module_types: true,
            has_module_commands: false.into(),
        };
        let replayed = Replayed::new(files, &translator, target.database_count()? as usize)?;
        print_line(format!("replayed {} commands of the AOF", replayed.commands));
        let name = replayed.identity.clone();
        let mut source = Self::new(command, Contents::Aof(Box::new(replayed)));
        source.check(target, left_out)?;
        Ok((source, name))
    }

    /// Calls `each` with everything but the skipped keys. Returns the end of an RDB file.
    fn read(&self, mut each: impl FnMut(Item<'_>) -> anyhow::Result<()>) -> anyhow::Result<Option<End>> {
        let each = |item: Item<'_>| match item {
            Item::Key(key) if self.skipped.contains(&key.offset) => Ok(()),
            item => each(item),
        };
        match &self.contents {
            Contents::Rdb(file) => Ok(Some(file.read_rdb(each).with_context(|| file.name.clone())?.0)),
            Contents::Aof(replayed) => replayed.read(each).map(|()| None),
        }
    }

    fn check(&mut self, target: &mut Connection, left_out: &LeftOut) -> anyhow::Result<Option<End>> {
        let (mut meter, mut last_db, mut has_unsupported) = (ProgressMeter::new("checking", 0), 0, false);
        let limits = Limits { merges: self.command.merge, ..Limits::query(target)? };
        let (mut skipped, now_ms) = (BTreeSet::new(), wall_ms());
        let mut libraries = self.command.functions.then(|| with_libraries_of(target)).transpose()?;
        let mut indexes = Saved::default();
        let end = self.read(|item| {
            match item {
                Item::Key(key) => {
                    ensure!(*key.name != *KEY, "the file comes from a cluster with an unfinished import");
                    last_db = last_db.max(key.db);
                    let has_expired = (1..=now_ms).contains(&key.expire_at_ms);
                    if !has_expired && let Some(kind) = limits.check(&key, self.command.skip_unsupported)? {
                        left_out.record(&kind, Some(&key.name));
                        skipped.insert(key.offset);
                    } else {
                        if key.is_of_module() && !has_expired {
                            left_out.check_payload(&key.name, &key.payload());
                        }
                        meter.add(1);
                    }
                }
                Item::Unsupported(kind, key) => {
                    left_out.record(&kind, key.as_deref());
                    has_unsupported = true;
                }
                Item::Function(code) => match &mut libraries {
                    Some(libraries) => libraries.load_function(&code)?,
                    None => left_out.functions(),
                },
                Item::Aux(name, value) => indexes.add(&name, &value)?,
            }
            Ok(())
        })?;
        (self.keys, self.skipped, self.indexes) = (meter.done, skipped, indexes);
        ensure!(
            !has_unsupported || self.command.skip_unsupported,
            "the file contains data that Quorate does not support. Use --skip-unsupported to skip it"
        );
        ensure!(
            target.has_database(last_db)?,
            "the file has keys in database {last_db}, which the cluster does not have (see the parameter \
             `databases`)"
        );
        Ok(end)
    }

    fn load(&self, checkpoint: &mut Checkpoint) -> anyhow::Result<()> {
        let (mut loader, first, now_ms) = (Loader::new(checkpoint)?, checkpoint.state.offset, wall_ms());
        if first > 0 {
            print_line(format!("resuming at offset {first}"));
        }
        let (mut meter, mut before, mut expired, mut unsaved_bytes, mut end) = (None, 0, 0, 0, first);
        self.read(|item| {
            match item {
                Item::Key(key) if key.offset < first => before += 1,
                Item::Key(key) => {
                    if unsaved_bytes >= CHECKPOINT_BYTES {
                        loader.flush()?;
                        (checkpoint.state.offset, unsaved_bytes) = (key.offset, 0);
                        checkpoint.save()?;
                    }
                    (unsaved_bytes, end) = (unsaved_bytes + key.size(), key.offset + 1);
                    meter
                        .get_or_insert_with(|| {
                            ProgressMeter::new("importing", self.keys.saturating_sub(before))
                        })
                        .add(1);
                    if (1..=now_ms).contains(&key.expire_at_ms) { expired += 1 } else { loader.add(&key)? }
                }
                Item::Function(source) if self.command.functions => load_function(checkpoint, &source)?,
                _ => {}
            }
            Ok(())
        })?;
        loader.flush()?;
        let (done, took) = meter.map(|meter| (meter.done, meter.began.elapsed())).unwrap_or_default();
        print_line(format!(
            "imported {} keys in {:.1} s; {expired} more had expired",
            done - expired,
            took.as_secs_f64()
        ));
        checkpoint.state.offset = end;
        checkpoint.save()
    }

    fn verify(&self, target: &mut Connection, left_out: &LeftOut) -> anyhow::Result<()> {
        let Some(step) = self.command.samples.map_or(Some(1), |samples| self.keys.checked_div(samples))
        else {
            return Ok(());
        };
        let (step, now_ms) = (step.max(1), wall_ms());
        let (mut meter, mut differences) =
            (ProgressMeter::new("verifying", self.keys / step), Differences::default());
        let (mut expected, mut bytes, mut n) = (BTreeMap::<u64, Expected>::new(), 0, 0_u64);
        let mut verify = |expected: BTreeMap<u64, Expected>| {
            expected.into_iter().try_for_each(|(db, keys)| keys.verify(db, target, &mut differences))
        };
        self.read(|item| {
            let Item::Key(key) = item else { return Ok(()) };
            n += 1;
            if !n.is_multiple_of(step) || (1..=now_ms).contains(&key.expire_at_ms) {
                return Ok(());
            }
            let of_db = expected.entry(key.db).or_default();
            let (list, value) = match &key.string {
                Some(string) if key.expire_at_ms == 0 => (&mut of_db.strings, string.to_vec()),
                _ => (&mut of_db.others, key.payload()),
            };
            bytes += key.name.len() + value.len();
            list.push((key.name.into_owned(), value, key.expire_at_ms));
            meter.add(1);
            if list.len() >= VERIFY_BATCH.0 || bytes >= VERIFY_BATCH.1 {
                bytes = 0;
                verify(std::mem::take(&mut expected))?;
            }
            Ok(())
        })?;
        verify(expected)?;
        // Both sides have passed the same decoder and the same replay, so this says nothing about the keys
        // with a warning.
        print_line(match left_out.changed_count() {
            0 => format!("verified {} keys: {} differences", meter.done, differences.count),
            changed => format!(
                "read back {} keys: {} were not stored as they were sent. {changed} keys may differ from the \
                 source, as the warnings say",
                meter.done, differences.count
            ),
        });
        ensure!(
            differences.count == 0,
            "the cluster (B) differs from the file (A). Clients may have written to it, or keys may have \
             been evicted. Use --anew to import the file again, or --finish to accept the result"
        );
        Ok(())
    }
}

/// The keys expected in one database: name, string value or payload, and expiry time.
#[derive(Default)]
struct Expected {
    strings: Vec<(Vec<u8>, Vec<u8>, u64)>,
    others: Vec<(Vec<u8>, Vec<u8>, u64)>,
}

impl Expected {
    fn verify(self, db: u64, target: &mut Connection, differences: &mut Differences) -> anyhow::Result<()> {
        if !self.strings.is_empty() {
            let names = self.strings.iter().map(|(name, ..)| &name[..]);
            let reply = target.call(db, &[&b"MGET"[..]].into_iter().chain(names).collect::<Vec<_>>())?;
            for ((name, value, _), found) in
                self.strings.iter().zip(reply.as_array().context("the reply to MGET is not an array")?)
            {
                if found.as_bytes() != Some(value) {
                    differences.record(
                        db,
                        name,
                        if found.is_null() { "only in A" } else { "the values differ" },
                    );
                }
            }
        }
        let (names, by_ms) = (
            self.others.iter().map(|(name, ..)| &name[..]).collect::<Vec<_>>(),
            fingerprint::expiry_horizon_ms(),
        );
        for ((name, payload, expire_at_ms), found) in
            self.others.iter().zip(fingerprint::fetch(target, db, &names, by_ms)?)
        {
            if KeyState::from_payload(payload, *expire_at_ms, by_ms).differs_from(&found).is_none() {
                continue;
            }
            // The key may have expired meanwhile.
            let by_ms = fingerprint::expiry_horizon_ms();
            let found = fingerprint::fetch(target, db, &[name], by_ms)?;
            if let Some(how) = KeyState::from_payload(payload, *expire_at_ms, by_ms).differs_from(&found[0]) {
                differences.record(db, name, &how);
            }
        }
        Ok(())
    }
}

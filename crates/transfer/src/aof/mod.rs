//! Import of an append-only file (AOF). The importer replays it into a local keyspace, and then imports the
//! resulting keys like those of an RDB file. A failing command is thus found before anything is written, and
//! repeating part of the import is harmless.
//!
//! TTLs are [postponed](crate::postponed_ttls) during the replay, because a later command may renew a TTL
//! that has long expired.
//!
//! `manifest` finds the files of an AOF, and `commands` parses them.

mod commands;
pub(super) mod manifest;

use std::io::{BufReader, Read};

use anyhow::{Context, ensure};
use quorate_data::rdb::file::Checksum;
use quorate_keyspace::command::{Control, control_of};
use quorate_keyspace::psync::index_fields;
use quorate_resp::{Value, parse_integer};

use crate::file::InputFile;
use crate::local::{LocalKeyspace, libraries};
use crate::postponed_ttls::{original, original_in, postponed, postponed_in};
use crate::progress::{ProgressMeter, print_line};
use crate::rdb::{Item, Key};
use crate::translate::{Destination, Translator, Uncertain, is_module_command};
use commands::Reader;

/// The state after the last command of an AOF.
pub(super) struct Replayed {
    local: LocalKeyspace,
    libraries: Value,
    /// Identifies the contents, so that an import can be resumed only with the same AOF. It is stored in the
    /// checkpoint.
    pub(super) identity: String,
    pub(super) commands: u64,
}

impl Replayed {
    /// Replays the files. `databases` is the number of databases in the cluster.
    pub(super) fn new(
        files: &[InputFile],
        translator: &Translator<'_>,
        databases: usize,
    ) -> anyhow::Result<Self> {
        let mut replay = Replay {
            local: LocalKeyspace::new(databases),
            translator,
            db: 0,
            uncertain: Uncertain::default(),
            checksum: Checksum::default(),
            meter: ProgressMeter::new("replaying", 0).counting("commands"),
        };
        let mut bytes = 0;
        for (number, file) in (1..).zip(files) {
            bytes += replay.replay_file(file, number == files.len()).with_context(|| file.name.clone())?;
        }
        let keyspace = &replay.local.keyspace;
        let exists = |key: &[u8]| (0..databases).any(|db| keyspace.exists_at(db, key, keyspace.time_ms()));
        replay.uncertain.report(translator.left_out, exists);
        let Replay { mut local, checksum, meter, .. } = replay;
        Ok(Self {
            libraries: local.call(0, &[b"FUNCTION", b"LIST", b"WITHCODE"])?,
            local,
            identity: format!("an AOF of {bytes} bytes with the checksum {:016x}", checksum.value()),
            commands: meter.done,
        })
    }

    /// Calls `each` with all function libraries, indexes and keys. The order is the same for the same AOF,
    /// and a key's offset is its position in that order.
    pub(super) fn read(&self, mut each: impl FnMut(Item<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
        libraries(&self.libraries).try_for_each(|code| each(Item::Function(code.to_vec())))?;
        let (keyspace, mut offset, mut outcome) = (&self.local.keyspace, 0, Ok(()));
        index_fields(keyspace)
            .into_iter()
            .try_for_each(|(name, value)| each(Item::Aux(name.into(), value)))?;
        for db in 0..keyspace.databases() {
            let mut visit = |name: &[u8]| {
                let dumped = keyspace.dump_whole(db, name).context("a key has disappeared")?;
                let payload = original_in(dumped.payload.context("a script has created a lock")?);
                offset += 1;
                each(Item::Key(Key::from_payload(
                    db as u64,
                    name,
                    original(dumped.expire_at_ms),
                    offset,
                    &payload,
                )?))
            };
            keyspace.for_each_key(db, &mut |name| {
                if outcome.is_ok() {
                    outcome = visit(name);
                }
            });
        }
        outcome
    }
}

struct Replay<'a> {
    local: LocalKeyspace,
    translator: &'a Translator<'a>,
    db: usize,
    uncertain: Uncertain,
    checksum: Checksum,
    meter: ProgressMeter,
}

impl Replay<'_> {
    /// Replays one file, and returns the number of bytes that took effect. Only the last file may be
    /// truncated, as with Redis's `aof-load-truncated yes`.
    fn replay_file(&mut self, file: &InputFile, is_last: bool) -> anyhow::Result<u64> {
        let (offset, head, rest) = if file.is_rdb() {
            let (end, rest) = file.read_rdb(|item| self.item(item))?;
            self.checksum.update(&end.checksum.to_le_bytes());
            (end.len, end.rest, rest)
        } else {
            (0, Vec::new(), file.reader()?)
        };
        let mut reader = Reader::new(BufReader::new(head.as_slice().chain(rest)), offset);
        self.db = 0;
        while let Some(commands) = reader.next_transaction()? {
            for command in commands {
                let args: Vec<_> = command.args.iter().map(Vec::as_slice).collect();
                self.command(&args).with_context(|| format!("at offset {}", command.offset))?;
            }
        }
        let (end, ignored) = (reader.complete, reader.offset - reader.complete);
        if ignored > 0 {
            ensure!(
                is_last,
                "at offset {end}: the file is truncated, and only the last file of an AOF may be"
            );
            print_line(format!(
                "WARNING: {} is truncated. The incomplete command or transaction at offset {end} is ignored \
                 ({ignored} bytes)",
                file.name
            ));
        }
        Ok(end)
    }

    fn item(&mut self, item: Item<'_>) -> anyhow::Result<()> {
        let translator = self.translator;
        match item {
            Item::Key(key) => {
                self.select(key.db)?;
                let ttl = postponed(key.expire_at_ms).to_string();
                self.meter.add(1);
                if key.is_of_module() {
                    translator.left_out.check_payload(&key.name, &key.payload());
                }
                self.push(&[
                    b"RESTORE",
                    &key.name,
                    ttl.as_bytes(),
                    &postponed_in(key.payload()).0,
                    b"REPLACE",
                    b"ABSTTL",
                ])
            }
            Item::Function(code) => translator.translate(&[b"FUNCTION", b"LOAD", &code], self),
            Item::Unsupported(kind, key) => translator.unsupported(&kind, key.as_deref()),
            Item::Aux(name, code) if name == b"lua" => self.push(&[b"SCRIPT", b"LOAD", &code]),
            Item::Aux(name, _) => {
                self.uncertain.read_aux(&name);
                Ok(())
            }
        }
    }

    fn command(&mut self, args: &[&[u8]]) -> anyhow::Result<()> {
        self.meter.add(1);
        args.iter().for_each(|arg| self.checksum.update(arg));
        match args {
            [name, db] if control_of(name) == Control::Select => self.select(
                parse_integer(db)
                    .and_then(|db| db.try_into().ok())
                    .context("SELECT has an invalid database number")?,
            ),
            _ => self.translator.translate(args, self),
        }
    }

    fn select(&mut self, db: u64) -> anyhow::Result<()> {
        ensure!(
            db < self.local.keyspace.databases() as u64,
            "the AOF uses database {db}, which the cluster does not have (see the parameter `databases`)"
        );
        self.db = db as usize;
        Ok(())
    }
}

impl Destination for Replay<'_> {
    fn has(&mut self, _: &[u8]) -> anyhow::Result<bool> {
        Ok(true)
    }

    fn push(&mut self, args: &[&[u8]]) -> anyhow::Result<()> {
        let reply = self.query(args)?;
        self.uncertain.check_reply(args, &reply);
        // BF.MADD and BF.INSERT have a reply for each item.
        let items = reply.as_array().filter(|_| is_module_command(args[0])).unwrap_or_default();
        let error = reply.as_error().or_else(|| items.iter().find_map(Value::as_error));
        error.map_or(Ok(()), |error| self.translator.failed(args, error))
    }

    fn uncertain(&mut self) -> Option<&mut Uncertain> {
        Some(&mut self.uncertain)
    }

    fn query(&mut self, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.local.call(self.db, args)
    }
}

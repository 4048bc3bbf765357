//! Reads a lost-writes file as numbered writes. A write is a command or a transaction.
#![allow(clippy::disallowed_types, reason = "reads a file that the operator names")]

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use quorate_keyspace::lost_writes::Footprint;
use quorate_resp::{Decoder, Limits};
use xxhash_rust::xxh3::Xxh3;

/// A larger write is a single command that may not fit into a transaction.
pub(super) const TRANSACTION_BYTES_MAX: usize = 500 << 20;
const READ_BYTES: usize = 64 << 10;
/// How much of a write is printed. The alternate format has all words.
const SHOWN_WORDS: usize = 40;
const SHOWN_WORD_BYTES: usize = 60;

pub(super) type Line = Vec<Vec<u8>>;

pub(super) struct Write {
    /// The first write of a file has the number 1.
    pub(super) number: u64,
    pub(super) bytes: usize,
    /// The database of the first command.
    db: Vec<u8>,
    pub(super) commands: Vec<Line>,
    pub(super) footprint: Footprint,
}

impl Write {
    /// Whether it is a transaction with `ONCE session n`, as releases before cluster version 8 have saved
    /// them.
    pub(super) fn is_once_transaction(&self) -> bool {
        self.commands.iter().any(|line| line.len() == 3 && line[0].eq_ignore_ascii_case(b"ONCE"))
    }

    /// Its commands, after a SELECT.
    pub(super) fn lines(&self) -> impl Iterator<Item = Line> {
        [vec![b"SELECT".to_vec(), self.db.clone()]].into_iter().chain(self.commands.iter().cloned())
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {} in database {}:", self.number, self.db.escape_ascii())?;
        let mut words = self.commands.iter().enumerate().flat_map(|(index, line)| {
            line.iter()
                .enumerate()
                .map(move |(at, word)| (if index > 0 && at == 0 { "; " } else { " " }, word))
        });
        for (separator, word) in words.by_ref().take(if f.alternate() { usize::MAX } else { SHOWN_WORDS }) {
            let shown = &word[..word.len().min(SHOWN_WORD_BYTES)];
            write!(
                f,
                "{separator}{}{}",
                shown.escape_ascii(),
                if shown.len() < word.len() { "..." } else { "" }
            )?;
        }
        words.next().map_or(Ok(()), |_| write!(f, " ..."))
    }
}

pub(super) struct Writes<'a> {
    path: &'a Path,
    file: File,
    decoder: Decoder,
    hasher: Xxh3,
    db: Vec<u8>,
    count: u64,
}

impl<'a> Writes<'a> {
    pub(super) fn open(path: &'a Path) -> anyhow::Result<Self> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        ensure!(file.metadata()?.is_file(), "{} is not a regular file", path.display());
        let decoder = Decoder::new(Limits::default());
        Ok(Self { path, file, decoder, hasher: Xxh3::new(), db: b"0".to_vec(), count: 0 })
    }

    /// The number of writes so far.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// The checksum of the bytes so far.
    pub(super) fn digest(&self) -> String {
        format!("{:016x}", self.hasher.digest())
    }

    pub(super) fn next(&mut self) -> anyhow::Result<Option<Write>> {
        let (path, count) = (self.path.display(), self.count);
        self.read_write()
            .with_context(|| format!("{path} is no intact lost-writes file after {count} writes"))
    }

    fn read_write(&mut self) -> anyhow::Result<Option<Write>> {
        let mut write = Write {
            number: self.count + 1,
            bytes: 0,
            db: self.db.clone(),
            commands: Vec::new(),
            footprint: Footprint::default(),
        };
        let mut annotation = None;
        let mut in_transaction = false;
        while let Some(line) = self.read_line()? {
            let words = Vec::from_iter(line.iter().map(|word| &word[..]));
            if !in_transaction
                && let Some(footprint) =
                    Footprint::from_annotation(&words).ok().context("an annotation is damaged")?
            {
                ensure!(annotation.replace(footprint).is_none(), "an annotation lacks its write");
                continue;
            }

            match &words[..] {
                [b"MULTI"] if !in_transaction => in_transaction = true,
                [b"EXEC"] if in_transaction => in_transaction = false,
                [b"MULTI" | b"EXEC"] => bail!("MULTI and EXEC do not alternate"),
                [b"SELECT", db] if !in_transaction => {
                    (self.db, write.db) = (db.to_vec(), db.to_vec());
                    continue;
                }
                words => {
                    if let [b"SELECT", db] = words {
                        self.db = db.to_vec();
                    }
                    write.bytes += words.iter().map(|word| word.len()).sum::<usize>();
                    write.commands.push(line);
                }
            }
            if !in_transaction {
                let db = str::from_utf8(&write.db)?.parse().context("SELECT names no database")?;
                write.footprint = annotation.unwrap_or_else(|| Footprint::infer(db, &write.commands));
                if write.bytes > TRANSACTION_BYTES_MAX {
                    write.footprint.mark_oversized();
                }
                self.count += 1;
                return Ok(Some(write));
            }
        }
        ensure!(!in_transaction, "it ends within a transaction");
        ensure!(annotation.is_none(), "it ends before the write of an annotation");
        Ok(None)
    }

    fn read_line(&mut self) -> anyhow::Result<Option<Line>> {
        let mut chunk = Vec::new();
        loop {
            // The decoder would take any line of text for an inline command.
            let first = self.decoder.unparsed().and_then(<[u8]>::first);
            ensure!(
                first.is_none_or(|byte| b"*\r\n".contains(byte)),
                "it has something other than a command in RESP"
            );
            if let Some(request) =
                self.decoder.next().context("an editor may have changed its line endings")?
            {
                return Ok(Some(request.iter().map(<[u8]>::to_vec).collect()));
            }
            chunk.resize(READ_BYTES, 0);
            let read = self.file.read(&mut chunk)?;
            if read == 0 {
                ensure!(
                    self.decoder.buffered_bytes() == 0,
                    "it ends within a command, or its line endings have changed"
                );
                return Ok(None);
            }
            self.hasher.update(&chunk[..read]);
            self.decoder.feed(&chunk[..read]);
        }
    }
}

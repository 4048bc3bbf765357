//! The indexes and aliases in the [auxiliary fields](quorate_keyspace::psync::index_fields()) of an RDB file.

use anyhow::Context;
use quorate_keyspace::psync::{ALIAS_FIELD, INDEX_FIELD};
use quorate_resp::{Decoder, Limits, parse_integer};

use super::changes::report;
use super::slices;
use crate::checkpoint::Checkpoint;
use crate::progress::{LeftOut, print_line};

/// The command that creates an index or an alias.
struct Creation {
    db: u64,
    what: &'static str,
    /// At least the command and a name.
    line: Vec<Vec<u8>>,
}

/// The definitions of one file.
#[derive(Default)]
pub(crate) struct Saved(Vec<Creation>);

impl Saved {
    /// Adds an auxiliary field, if it is a definition.
    pub(crate) fn add(&mut self, name: &[u8], value: &[u8]) -> anyhow::Result<()> {
        let (what, command) = match str::from_utf8(name) {
            Ok(INDEX_FIELD) => ("index", "FT.CREATE"),
            Ok(ALIAS_FIELD) => ("alias", "FT.ALIASADD"),
            _ => return Ok(()),
        };
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(value);
        let creation = decoder.next().ok().flatten().and_then(|request| {
            let mut line: Vec<_> = request.iter().map(<[u8]>::to_vec).collect();
            let db = parse_integer(&std::mem::replace(line.first_mut()?, command.into()))?.try_into().ok()?;
            (line.len() > 1).then_some(Creation { db, what, line })
        });
        self.0.push(creation.context("the definition of a search index is damaged")?);
        Ok(())
    }

    /// Creates the indexes and aliases. Those that the cluster already has are reported, and stay as they
    /// are.
    pub(crate) fn create(&self, target: &mut Checkpoint, left_out: &LeftOut) -> anyhow::Result<()> {
        for Creation { db, what, line } in &self.0 {
            if !target.conn.has_database(*db)? {
                report(left_out, what, &line[1], &format!("the cluster has no database {db}"));
            } else if let Some(error) = target.execute(*db, &slices(line))?.as_error() {
                report(left_out, what, &line[1], error);
            }
        }
        Ok(())
    }

    /// Prints the commands in the syntax of redis-cli.
    pub(crate) fn print(&self) {
        if !self.0.is_empty() {
            print_line(
                "Redis does not load search indexes from this file. To create them, enter these lines in \
                 redis-cli:",
            );
        }
        let mut selected = 0;
        for Creation { db, line, .. } in &self.0 {
            if std::mem::replace(&mut selected, *db) != *db {
                print_line(format!("SELECT {db}"));
            }
            print_line(line.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" "));
        }
    }
}

/// Quotes a word for redis-cli. A shell that receives the word by mistake expands nothing in it.
fn quoted(word: &[u8]) -> String {
    if !word.is_empty() && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-.,:/".contains(byte)) {
        word.escape_ascii().to_string()
    } else if word.iter().all(|byte| matches!(byte, b' '..=b'~') && !b"'\\".contains(byte)) {
        format!("'{}'", String::from_utf8_lossy(word))
    } else {
        format!("\"{}\"", word.escape_ascii())
            .replace('$', "\\x24")
            .replace('`', "\\x60")
            .replace('!', "\\x21")
    }
}

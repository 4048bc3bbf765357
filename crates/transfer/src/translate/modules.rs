//! The commands for documents and filters whose result can differ from that on the source.
//!
//! A live import [corrects these keys](crate::recopy) at the cut-over. An AOF has no source to compare with, so its commands are translated
//! where that is possible, and otherwise reported.

use std::collections::BTreeSet;

use quorate_resp::Value;

use super::{Destination, is};
use crate::progress::{print_line, quote_key};

/// Whether a command is one for JSON documents or filters, even if Quorate lacks it.
pub(crate) fn is_module_command(name: &[u8]) -> bool {
    ["json.", "bf.", "cf."]
        .iter()
        .any(|prefix| name.get(..prefix.len()).is_some_and(|start| is(start, prefix)))
}

/// Whether a JSON.MERGE of an AOF creates an object. RedisJSON then keeps its null members, like JSON.SET.
pub(super) fn merge_creates_object(args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<bool> {
    if to.uncertain().is_none() || !args[3].trim_ascii_start().starts_with(b"{") {
        return Ok(false);
    }
    let found = to.query(&[b"JSON.TYPE", args[1], args[2]])?;
    Ok(found.is_null() || found.as_array().is_some_and(<[Value]>::is_empty))
}

/// Records a JSON.DEL of an AOF, after its execution.
pub(super) fn check_deletion(args: &[&[u8]], to: &mut impl Destination) -> anyhow::Result<()> {
    let Some(keys) = to.uncertain() else { return Ok(()) };
    keys.check_path(args);
    for length in [b"JSON.OBJLEN", b"JSON.ARRLEN"] {
        if to.query(&[length, args[1]])?.as_int() == Some(0)
            && let Some(keys) = to.uncertain()
        {
            keys.emptied.get_or_insert_with(|| args[1].to_vec());
        }
    }
    Ok(())
}

/// The keys whose value may differ from the source.
#[derive(Default)]
pub(crate) struct Uncertain {
    /// The first key that was changed through a path that can match a value twice.
    repeated_match: Option<Vec<u8>>,
    /// The first document that has lost its last member or element.
    emptied: Option<Vec<u8>>,
    /// The cuckoo filters whose header was loaded, but none of their data. Many releases of RedisBloom log only the header.
    without_data: BTreeSet<Vec<u8>>,
}

impl Uncertain {
    /// Records a JSON write if its path may have a union, or several descendant segments.
    pub(super) fn check_path(&mut self, args: &[&[u8]]) {
        if let [_, key, path, ..] = args
            && (path.contains(&b',') || path.windows(2).filter(|pair| *pair == b"..").count() > 1)
        {
            self.repeated_match.get_or_insert_with(|| key.to_vec());
        }
    }

    /// Records a CF.LOADCHUNK.
    pub(super) fn check_chunk(&mut self, key: &[u8], cursor: &[u8]) {
        match cursor {
            b"1" => self.without_data.insert(key.to_vec()),
            _ => self.without_data.remove(key),
        };
    }

    pub(crate) fn warn(&self) {
        let warn = |what: &str, key: &[u8]| {
            print_line(format!(
                "WARNING: the AOF {what}, such as key {}. For exact values, import an RDB file of the source",
                quote_key(key)
            ));
        };
        if let Some(key) = &self.repeated_match {
            warn("changes documents by paths that may match a value twice, which Quorate changes once", key);
        }
        if let Some(key) = &self.emptied {
            warn("empties documents, which Quorate keeps and RedisJSON may delete", key);
        }
        if let Some(key) = self.without_data.first() {
            warn("lacks the data of cuckoo filters that were loaded with CF.LOADCHUNK", key);
        }
    }
}

//! The documents and filters of an AOF whose value may differ from that on the source.
//!
//! A live import [corrects such keys](crate::recopy) at the cut-over. An AOF has no source to compare with.
//! Each of its commands is therefore known to have the same result, or its key is reported.

use std::collections::{BTreeMap, BTreeSet};

use super::is;
use crate::progress::{LeftOut, print_line, quote_key};

const WITHOUT_DATA: &str = "the AOF has the header of this filter from CF.LOADCHUNK, but not its data";

/// Whether a command is one for JSON documents or filters, even if Quorate lacks it.
pub(crate) fn is_module_command(name: &[u8]) -> bool {
    ["json.", "bf.", "cf."]
        .iter()
        .any(|prefix| name.get(..prefix.len()).is_some_and(|start| is(start, prefix)))
}

/// The server that has written an AOF.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Writer {
    /// The AOF has no RDB base.
    #[default]
    Unknown,
    Redis,
    /// It can also load the modules of Redis.
    Valkey,
}

/// The keys whose value may differ from the source. A name stands for its keys in all databases.
#[derive(Default)]
pub(crate) struct Uncertain {
    pub(super) writer: Writer,
    /// The first reason for each key.
    reasons: BTreeMap<Vec<u8>, &'static str>,
    /// The cuckoo filters whose header was loaded, but none of their data. Many releases of RedisBloom log
    /// only the header.
    without_data: BTreeSet<Vec<u8>>,
    /// The filters that were created with their capacity, but with the default of another setting.
    pub(super) with_defaults: BTreeSet<Vec<u8>>,
}

impl Uncertain {
    /// Records an auxiliary field of the RDB base.
    pub(crate) fn read_aux(&mut self, name: &[u8]) {
        match name {
            b"valkey-ver" => self.writer = Writer::Valkey,
            b"redis-ver" if self.writer == Writer::Unknown => self.writer = Writer::Redis,
            _ => {}
        }
    }

    /// Records that a key may differ. `reason` is a clause about it.
    pub(super) fn add(&mut self, key: &[u8], reason: &'static str) {
        if !self.reasons.contains_key(key) {
            self.reasons.insert(key.to_vec(), reason);
        }
    }

    /// Records that a value gets another name.
    pub(super) fn pass_on(&mut self, from: &[u8], to: &[u8]) {
        if let Some(reason) = self.reasons.get(from) {
            self.add(to, reason);
        }
        for keys in [&mut self.without_data, &mut self.with_defaults] {
            if keys.contains(from) {
                keys.insert(to.to_vec());
            }
        }
    }

    /// Records a CF.LOADCHUNK.
    pub(super) fn check_chunk(&mut self, key: &[u8], cursor: &[u8]) {
        match cursor {
            b"1" => self.without_data.insert(key.to_vec()),
            _ => self.without_data.remove(key),
        };
    }

    /// Warns of the keys that still exist after the replay.
    pub(crate) fn report(&self, left_out: &LeftOut, exists: impl Fn(&[u8]) -> bool) {
        let reasons = self.reasons.iter().map(|(key, reason)| (key, *reason));
        let all = reasons.chain(self.without_data.iter().map(|key| (key, WITHOUT_DATA)));
        let mut has_warned = false;
        for (key, reason) in all.filter(|(key, _)| exists(key)) {
            left_out.changed(key, reason);
            has_warned = true;
        }
        if has_warned {
            print_line("For exact values, import an RDB file of the source instead of its AOF.");
        }

        if let Some(key) =
            self.with_defaults.iter().find(|key| exists(key) && !self.reasons.contains_key(*key))
        {
            print_line(format!(
                "note: the AOF does not state all settings of some filters, such as key {}. They have all \
                 their items, and the default settings even if the source had others",
                quote_key(key)
            ));
        }
    }
}

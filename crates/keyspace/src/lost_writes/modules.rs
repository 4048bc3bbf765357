//! Repeats the writes of JSON documents and filters.

use quorate_data::types::bloom::{Bloom, ItemHash};
use quorate_data::value::Value;
use quorate_inject::inject;

use super::commands::Cause;
use super::keys::KeyChange;
use super::scripts::EXECUTE;
use super::{SCRIPT_ARGS_MAX, fits_script};
use crate::command::types::bloom::inserted_items;
use crate::command::{FilterWrite, JsonWrite, Region};
use crate::psync::documents::slices;
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::regions::effect::Op;
use crate::state::regions::filters::{command_args, settings_of};

/// The items of a command that did not get an error.
pub(crate) fn accepted_items<'a>(region: Region, args: &[&'a [u8]], filter: &Bloom) -> Vec<&'a [u8]> {
    let items = if region == Region::BloomInsert { inserted_items(args) } else { &args[2..] };
    items.iter().copied().filter(|item| filter.contains(ItemHash::of(item))).collect()
}

impl KeyWriter<'_> {
    /// Writes a command so that a failure which only its reply shows is reported, if it fits a script.
    fn execute(&mut self, name: &str, behind_key: &[&[u8]]) {
        let expiry = self.journal.deferred().expiry_ms.to_string();
        let args = [&[expiry.as_bytes(), name.as_bytes()], behind_key].concat();
        if fits_script(&args) { self.script(EXECUTE, &args) } else { self.line(name, behind_key) }
    }
}

/// Writes the part of a JSON command that concerns one key. Returns false, and writes nothing, if its effect
/// depends on the rules for paths: the target may have another cluster version.
pub(super) fn put_json(
    journal: &mut Journal,
    cause: &Cause<'_>,
    write: JsonWrite,
    change: &KeyChange<'_>,
) -> bool {
    let line = cause.json.of(write, cause.args, change.key());
    if !line.is_same_in_both_dialects(change.old_value(), change.new_value()) {
        return false;
    }
    change.write_within(journal, |out| out.execute(&cause.name.to_uppercase(), &line.args[2..]));
    true
}

/// Writes a command on a filter, under the condition that it causes no false negatives.
pub(super) fn put_filter(
    journal: &mut Journal,
    cause: &Cause<'_>,
    write: FilterWrite,
    change: &KeyChange<'_>,
) {
    let (old, new) = change.values();
    let (checks, lines) = write.replay(cause.args, write.facts(cause.args, old, new));

    for line in lines {
        change.write_within(journal, |out| {
            out.guarded(change.passes(&checks, change.old.expiry_ms), |out| {
                out.execute(&cause.name.to_uppercase(), &slices(&line[2..]))
            });
        });
    }
}

/// Adds items to a Bloom filter. If the target lacks the filter, it gets the same settings.
pub(super) fn put_items(journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
    let Some(Value::Bloom(filter)) = change.new_value() else { return };
    let settings = settings_of(filter);
    for items in accepted_items(cause.effects.region, cause.args, filter).chunks(SCRIPT_ARGS_MAX / 2) {
        let args = [&settings.each_ref().map(String::as_bytes), items].concat();
        change.write_within(journal, |out| out.execute("BF.INSERT", &command_args(Op::BloomAdd, &args)));
    }
}

impl Keyspace {
    /// Counts a Bloom filter as changed. An item may have changed nothing only because of a false positive,
    /// which the target need not share.
    pub(super) fn touch_filter(&self, journal: &mut Journal, db: usize, key: &[u8]) {
        let Some(record) = self.record(db, key) else { return };
        inject!(KnownBloomItemNotSent => return);
        journal.save_old(db, record, false);
    }
}

//! Repeats the writes of strings whose new value alone would overwrite newer writes: conditional ones,
//! counters and unions.

use quorate_data::number::{I64_TEXT_BYTES_MAX, parse_i64};
use quorate_data::value::Value;

use super::commands::Cause;
use super::keys::KeyChange;
use crate::command::Change;
use crate::state::observers::psync_journal::Journal;

/// A key that exists only within one transaction of the replay.
pub(super) const SCRATCH_KEY: &[u8] = b"quorate:lost-writes:scratch";

/// The bytes of a value, if it is a string.
pub(super) fn text_of(value: Option<&Value>) -> Option<Vec<u8>> {
    let Value::String(string) = value? else { return None };
    Some(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec())
}

/// Writes the effect of a command on a string. Returns false if the command is repeated by its new value.
pub(super) fn put_string(journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) -> bool {
    let expiry_ms = change.new.map_or(0, |record| record.expire_at_ms());
    let keeps_ttl = change.old.expiry_ms == expiry_ms;

    match (text_of(change.old_value()), text_of(change.new_value())) {
        (None, Some(new)) if cause.is_set_nx() => {
            match expiry_ms {
                0 => change.writer(journal).line("SET", &[&new, b"NX"]),
                ms => change.writer(journal).line("SET", &[&new, b"NX", b"PXAT", ms.to_string().as_bytes()]),
            }
            journal.deferred().ttls.remove(change.at);
        }
        (Some(old), None) if cause.compares() => {
            change.writer(journal).line("DELEX", &[b"IFEQ", &old]);
            journal.deferred().ttls.remove(change.at);
        }
        // The sources may have expired, so the result takes their place.
        (_, Some(new)) if cause.effects.change == Change::Union => {
            journal.line(cause.db, &[b"SET", SCRATCH_KEY, &new]);
            change.write_within(journal, |out| out.line("PFMERGE", &[SCRATCH_KEY]));
            journal.line(cause.db, &[b"DEL", SCRATCH_KEY]);
        }
        // The bound could give another step at the target than the one that the client was told.
        (old, Some(new))
            if cause.effects.change == Change::BoundedIncrement && (old.is_none() || keeps_ttl) =>
        {
            let numbers = parse_i64(&new).zip(old.map_or(Some(0), |old| parse_i64(&old)));
            let Some(step) = numbers.and_then(|(new, old)| new.checked_sub(old)) else { return false };
            change.write_within(journal, |out| out.line("INCRBY", &[step.to_string().as_bytes()]));
        }
        _ => return false,
    }
    true
}

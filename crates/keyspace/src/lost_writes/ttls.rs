//! Repeats the TTLs of keys.
//!
//! Expiry times are absolute, and many have passed when the file is replayed. A change of a key that has
//! expired must not create it again, and a key whose TTL was extended must return although its first TTL has
//! ended. Such a TTL is *suspended*: the key does not expire until a later command of the file resumes it.

use quorate_data::value::Value;

use super::commands::Cause;
use super::fits_script;
use super::keys::{KeyChange, PAYLOAD_BYTES_MAX};
use super::scripts::{KEEP_TTL, RESUME_TTL, REVIVE, SUSPEND_TTL};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::storage::table::Record;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::Observation;

/// The expiry time of a key until it gets its final one. It tells the key from one whose extension was
/// skipped.
pub(super) const SUSPENDED_MS: u64 = 253_402_300_798_765;

/// The expiry time that deletes a key at once.
const LONG_AGO_MS: u64 = 1;

impl KeyWriter<'_> {
    /// Writes a command so that it does not bring back a key that has expired. Returns false for a key
    /// without a TTL.
    pub(crate) fn line_for_expiring_key(&mut self, name: &str, behind_key: &[&[u8]]) -> bool {
        let expiry = match self.journal.deferred().expiry_ms {
            0 => return false,
            ms => ms.to_string(),
        };
        let head = [expiry.as_str()].into_iter().chain(name.split(' ')).map(str::as_bytes);
        let args: Vec<&[u8]> = head.chain([self.key]).chain(behind_key.iter().copied()).collect();

        if fits_script(&args) {
            self.script(KEEP_TTL, &args);
        } else {
            // Unlike the script, this also gives the TTL to an existing key that has none.
            let command = &args[1..];
            self.journal.line(self.db, command);
            self.journal.line(self.db, &[b"PEXPIREAT", self.key, expiry.as_bytes(), b"NX"]);
        }
        true
    }

    /// Gives a suspended key the expiry time `ms`, or `persistent_ms` if it had no TTL at the target. 0
    /// removes the TTL.
    pub(super) fn resume_ttl(&mut self, ms: u64, persistent_ms: u64) {
        let times = [SUSPENDED_MS, ms, persistent_ms].map(|ms| ms.to_string());
        self.script(RESUME_TTL, &times.each_ref().map(String::as_bytes));
    }

    /// Sets the expiry time, unless `ms` is 0.
    pub(super) fn expire_at(&mut self, ms: u64) {
        if ms > 0 {
            self.line("PEXPIREAT", &[ms.to_string().as_bytes()]);
        }
    }
}

impl Journal {
    /// Drops the deferred effects on a key that has expired. The target expires it only if it has that expiry
    /// time, so a deferred TTL is written now, whatever becomes of the running write.
    pub(super) fn put_expiration(&mut self, at: &DbKey, expiry_ms: u64) {
        let is_suspended = self.deferred().ttls.remove(at);
        let queue = self.deferred().queues.remove(at);
        let has_new_queue_ttl =
            queue.is_some_and(|queue| queue.expiry_ms != expiry_ms && queue.base.is_some());

        self.unconditionally(|journal| {
            if is_suspended {
                journal.writer(at).resume_ttl(expiry_ms, expiry_ms);
            } else if has_new_queue_ttl {
                journal.writer(at).expire_at(expiry_ms);
            }
        });
        self.deferred().streams.remove(at);
    }

    /// Follows the effects of a command on a key whose TTL was suspended before it. The command may have
    /// replaced that TTL, but the target may skip it, or keep other elements in the key. The key must not
    /// stay suspended then.
    pub(super) fn follow_suspended_ttl(&mut self, change: &KeyChange<'_>) {
        let old_ms = change.old.expiry_ms;
        let has_ended = change.new.is_none() || !self.deferred().ttls.contains(change.at);

        if has_ended || change.new.map(Record::expire_at_ms) != Some(old_ms) {
            self.deferred().observations.push(Observation::ReplacedTtl(change.at.clone(), old_ms));
        }
        if has_ended {
            self.deferred().ttls.remove(change.at);
            self.unconditionally(|journal| change.writer(journal).resume_ttl(old_ms, 0));
        }
    }
}

impl Keyspace {
    /// Creates a key if the target lacks it after `from_ms`. `expiry_ms` may be 0.
    pub(super) fn put_if_missing(
        &self,
        out: &mut KeyWriter<'_>,
        value: &Value,
        from_ms: u64,
        expiry_ms: u64,
    ) {
        let payload = self.payload_of(value);
        let from = from_ms.to_string();
        let expiry = expiry_ms.to_string();

        let args = [from.as_bytes(), expiry.as_bytes(), &payload, b"ABSTTL"];
        if fits_script(&args) {
            out.script(REVIVE, &args);
        } else if payload.len() <= PAYLOAD_BYTES_MAX {
            out.line("RESTORE", &[expiry.as_bytes(), &payload, b"ABSTTL"]);
        }
    }

    /// Writes the effect of a command that has changed only the TTL of a key.
    pub(super) fn put_expiry(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
        let old_ms = change.old.expiry_ms;
        let new_ms = change.new.map_or(LONG_AGO_MS, Record::expire_at_ms);
        if old_ms == new_ms {
            return;
        }

        let is_suspended = journal.deferred().ttls.remove(change.at);
        let is_extended = old_ms > 0 && (new_ms == 0 || new_ms >= old_ms);
        let Some(record) = change.new.filter(|_| is_suspended || is_extended) else {
            return put_earlier_expiry(journal, cause, change, new_ms);
        };

        journal.deferred().ttls.insert(change.at.clone());
        journal.deferred().suspended.insert(change.at.clone(), new_ms);
        // The old TTL may have ended at the target. Later writes need the key even if this one is skipped.
        if !is_suspended {
            journal.unconditionally(|journal| {
                self.put_if_missing(&mut change.writer(journal), &record.value, old_ms, SUSPENDED_MS);
            });
        }

        if new_ms == 0 {
            change.writer(journal).line("PERSIST", &[]);
        } else {
            let times = [old_ms.max(new_ms), SUSPENDED_MS, old_ms].map(|ms| ms.to_string());
            change.writer(journal).script(SUSPEND_TTL, &times.each_ref().map(String::as_bytes));
        }
    }
}

/// Writes a first or a shorter TTL, with the conditions that the client has stated.
fn put_earlier_expiry(journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>, expiry_ms: u64) {
    // The target has not got the TTL of a queue yet, so it cannot evaluate them there.
    let is_queue = matches!(change.old.value, Some(Value::Queue(_)));
    let options = ["NX", "XX", "LT"].into_iter().filter(|option| !is_queue && cause.has_option(option));

    let expiry = expiry_ms.to_string();
    let mut words = vec![expiry.as_bytes()];
    words.extend(options.map(|option| option.as_bytes()));
    change.writer(journal).line("PEXPIREAT", &words);
}

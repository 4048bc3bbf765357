//! Defers the changes of locks, queues and streams, and writes them when they are due.
//!
//! Their commands name tokens and IDs that the target may not have. So the file has the net change of such a
//! key: at its end, or before a command that moves or removes the key.

use quorate_data::types::queue::Queue;
use quorate_data::value::Value;

use super::commands::Cause;
use super::keys::KeyChange;
use super::scripts::HOLD;
use crate::command::{Change, Repeat};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, OldKey};
use crate::state::timelines::deferred_effects::{ChangedQueue, DbKey, DeferredEffects};
use crate::state::timelines::footprint::Observation;

impl Keyspace {
    /// Handles the change of a lock or within a queue or a stream. Returns false for any other change, which
    /// the caller must write.
    pub(super) fn defer(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) -> bool {
        let is_moved = cause.repeat == Repeat::Rename || cause.effects.change == Change::Restore;
        let is_captured = || self.capture_at(change.db(), change.key()).is_some();

        match change.values() {
            (_, Some(Value::Lock(_))) => _ = journal.deferred().locks.insert(change.at.clone()),
            (Some(Value::Lock(lock)), None) => {
                journal.deferred().locks.remove(change.at);
                change.writer(journal).line_if_known("RELEASE", &[lock.token().to_string().as_bytes()]);
            }

            // The entries stay as they are, and so does their net change.
            (_, Some(Value::Stream(_))) if matches!(cause.repeat, Repeat::Implicit | Repeat::Expiry) => {
                return false;
            }
            // The net change must not include the entries that the target adds itself.
            (old, Some(new @ Value::Stream(_))) if cause.repeat == Repeat::Stream => {
                if journal.deferred().in_inherited_job {
                    if let Some((base, old)) = journal.deferred().streams.remove(change.at).zip(old) {
                        change.write_within(journal, |out| self.put_stream(out, base.as_ref(), old));
                    }
                } else if is_captured() {
                    change.write_within(journal, |out| self.put_stream(out, old, new));
                } else {
                    journal.defer_stream(cause, change);
                }
            }

            // The target fills the queue of a change capture itself, so only its TTL is repeated.
            (_, Some(Value::Queue(_))) if !is_moved && is_captured() => {
                return cause.repeat != Repeat::Expiry;
            }
            (_, Some(Value::Queue(new))) if !is_moved => journal.defer_queue(cause, change, new),

            _ => {
                self.drop_net_change(journal, change);
                return false;
            }
        }
        true
    }

    /// Writes the deferred effects on the keys that `is_due` selects.
    pub(super) fn put_deferred_if(&mut self, is_due: impl Fn(&DbKey) -> bool) {
        self.with_journal(|keyspace, journal| {
            let DeferredEffects { ttls, locks, queues, streams, .. } = journal.deferred();
            let keys = queues.keys().chain(streams.keys()).chain(&*ttls).chain(&*locks);

            // They are the effects of earlier writes, so the conditions of the running one do not apply.
            for at in Vec::from_iter(keys.filter(|at| is_due(at)).cloned()) {
                journal.unconditionally(|journal| keyspace.put_deferred(journal, &at));
            }
        });
    }

    /// Writes the deferred effects on one key.
    pub(super) fn put_deferred(&self, journal: &mut Journal, at: &DbKey) {
        self.put_deferred_stream(journal, at);

        let deferred = journal.deferred();
        let queue = deferred.queues.remove(at);
        let is_suspended = deferred.ttls.remove(at);
        let is_lock = deferred.locks.remove(at);
        let now_ms = deferred.now_ms;

        let mut out = journal.writer(at);
        let Some(record) = self.record_at(at) else {
            if is_suspended {
                out.resume_ttl(0, 0);
            }
            return;
        };

        let until_ms = record.expire_at_ms();
        match (&record.value, queue) {
            (Value::Lock(lock), _) if is_lock && until_ms > now_ms => {
                out.script(HOLD, &[lock.token().to_string().as_bytes(), until_ms.to_string().as_bytes()]);
            }
            (Value::Queue(new), Some(changed)) => self.put_queue_with_ttl(&mut out, changed, new, until_ms),
            _ if is_suspended => {
                out.journal.deferred().observations.push(Observation::ReplacedTtl(at.clone(), until_ms));
                out.resume_ttl(until_ms, until_ms);
            }
            _ => {}
        }
    }

    /// Writes the net change of a stream so far, if it has one.
    pub(super) fn put_deferred_stream(&self, journal: &mut Journal, at: &DbKey) {
        if let Some((base, record)) = journal.deferred().streams.remove(at).zip(self.record_at(at)) {
            let change = KeyChange { at, old: &OldKey::default(), new: Some(record) };
            change.write_within(journal, |out| self.put_stream(out, base.as_ref(), &record.value));
        }
    }

    /// Writes the net change of a queue, and then its expiry time `until_ms` unless that is 0.
    fn put_queue_with_ttl(&self, out: &mut KeyWriter<'_>, changed: ChangedQueue, new: &Queue, until_ms: u64) {
        // The merge needs the old jobs, which may have expired at the target.
        let is_extended = changed.expiry_ms > 0 && (until_ms == 0 || until_ms > changed.expiry_ms);
        if is_extended && let Some(base) = &changed.base {
            self.put_if_missing(out, &Value::Queue(Box::new(base.clone())), changed.expiry_ms, 0);
            out.line("PERSIST", &[]);
        }

        self.put_queue(out, changed, new);
        out.expire_at(until_ms);
    }
}

impl Journal {
    /// Remembers a stream before its first change, and notes what the running write has added or removed.
    fn defer_stream(&mut self, cause: &Cause<'_>, change: &KeyChange<'_>) {
        self.deferred().streams.entry(change.at.clone()).or_insert_with(|| change.old_value().cloned());

        let Some(Value::Stream(new)) = change.new_value() else { return };
        let old = change.old_value().and_then(|old| old.as_stream().ok());
        let is_added =
            cause.effects.change == Change::AddEntry && old.is_none_or(|old| old.last_id() != new.last_id());

        if let Some(old) = old {
            self.keep_consumed_entries(cause, change, old, new);
            if new.len() < old.len() + usize::from(is_added) {
                self.deferred().observations.push(Observation::Removal(change.at.clone()));
            }
        }
        if is_added {
            self.deferred().add_entry(change.at, new.last_id());
        }
    }

    /// Remembers a queue before its first change, and notes what the running write has added or removed.
    fn defer_queue(&mut self, cause: &Cause<'_>, change: &KeyChange<'_>, new: &Queue) {
        let deferred = self.deferred();
        deferred.queue_changed(change, cause.effects.change, new);
        if cause.effects.change == Change::ManageJobs && !deferred.in_inherited_job {
            deferred.observations.push(Observation::Removal(change.at.clone()));
        }

        if let Some(Value::Queue(old)) = change.old_value() {
            self.keep_consumed_jobs(change, old, new);
        }
    }
}

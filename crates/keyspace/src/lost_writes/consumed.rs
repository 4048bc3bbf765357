//! Adds the stream entries and jobs again that a skipped request has consumed.
//!
//! The net change of the stream or the queue removes them in any case, although the retry may not have seen
//! them.

use std::collections::BTreeSet;

use quorate_data::types::queue::{Job, Queue, State};
use quorate_data::types::stream::{Stream, StreamId};
use quorate_data::value::Value;

use super::SCRIPT_BYTES_MAX;
use super::commands::Cause;
use super::guard::RETRY_BYTES_MAX;
use super::keys::KeyChange;
use super::queues::add;
use super::scripts::HAS_ENTRY;
use crate::command::Change;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{Condition, DeferredEffects, LostRequest};

/// This many entries do not fit the script of a request, which then reports a conflict instead.
const ENTRIES_MAX: usize = 40_000;

impl Journal {
    /// Keeps the commands that add the entries again that a request has read and removed.
    pub(super) fn keep_consumed_entries(
        &mut self,
        cause: &Cause<'_>,
        change: &KeyChange<'_>,
        old: &Stream,
        new: &Stream,
    ) {
        let at = self.events.len();
        let deferred = self.deferred();
        let Some(request) = deferred.reading_request() else { return };

        let last_added = deferred.added_entries.get(change.at).and_then(|ids| ids.values().next_back());
        let is_producer = last_added.is_some_and(|number| *number >= request.first_addition);
        let ranges = match cause.effects.change {
            // A producer trims entries without consuming them.
            Change::TrimEntries if !is_producer => BTreeSet::from([(StreamId::default(), StreamId::MAX)]),
            Change::DeleteEntries | Change::DeletePending => {
                cause.args[2..].iter().filter_map(|id| StreamId::parse(id, 0)).map(|id| (id, id)).collect()
            }
            _ => return,
        };
        let removed = ranges
            .into_iter()
            .flat_map(|(first, last)| old.entries(first, last))
            .filter(|entry| !new.contains(entry.id))
            .take(old.len().saturating_sub(new.len()).min(ENTRIES_MAX));

        // A request without any effect or addition would get no script.
        deferred.add(change.db());

        let mut bytes = 0;
        for entry in removed {
            // The commands so far cannot fit the script, which then reports a conflict.
            if bytes > SCRIPT_BYTES_MAX + RETRY_BYTES_MAX {
                break;
            }
            let condition = self.deferred().unconsumed_entry(change, entry.id);
            let texts = Vec::from_iter(entry.pairs().flat_map(<[_; 2]>::from));
            let words = Vec::from_iter([&b"*"[..]].into_iter().chain(texts.iter().map(|text| &**text)));
            bytes += words.iter().map(|word| word.len()).sum::<usize>();

            self.if_retried(at, condition, |journal| {
                change.write_within(journal, |out| out.line("XADD", &words))
            });
        }
    }

    /// Keeps the commands that add the jobs again that the script of a request has completed.
    pub(super) fn keep_consumed_jobs(&mut self, change: &KeyChange<'_>, old: &Queue, new: &Queue) {
        if self.deferred().request.is_none() || !self.deferred().in_script {
            return;
        }
        let is_consumed = |job: &&Job| {
            let was_claimed = matches!(job.state, State::Claimed { .. });
            let runs_once = job.saga.is_none() && job.schedule.is_empty();
            let is_completed =
                new.job(job.number).is_none_or(|job| job.is_finished() && !job.is_dead_letter());
            was_claimed && runs_once && is_completed
        };

        for job in new.changed_jobs(old).into_iter().filter_map(|number| old.job(number)).filter(is_consumed)
        {
            let at = self.events.len();
            let deferred = self.deferred();
            // A request without any effect or addition would get no script.
            deferred.add(change.db());

            // Its ID may still be in use at the target.
            let mut copy = job.clone();
            copy.name = Default::default();
            copy.after = Default::default();
            let line = add(change.key(), &copy, old, deferred.now_ms);

            // A job that the target has processed is no conflict here.
            let mut condition = deferred.open_job(change, job.number);
            if let Some(condition) = &mut condition {
                condition.source.extend_from_slice(b" or 0");
            }
            self.if_retried(at, condition, |journal| journal.line(change.db(), &line.words()));
        }
    }
}

impl DeferredEffects {
    /// The running request, if its result may depend on what it has read.
    fn reading_request(&self) -> Option<LostRequest> {
        self.request.filter(|_| self.in_script || self.has_reads)
    }

    /// The condition that no client of the target has consumed an entry. `None` if it always holds.
    fn unconsumed_entry(&self, change: &KeyChange<'_>, id: StreamId) -> Option<Condition> {
        let base = self.streams.get(change.at).and_then(|base| base.as_ref()?.as_stream().ok());
        if base.is_some_and(|base| base.contains(id)) {
            let args = vec![id.to_string().into()];
            Some(Condition { at: Some(change.at.clone()), source: HAS_ENTRY.to_vec(), args })
        } else {
            self.unless_skipped(self.added_entries.get(change.at).and_then(|ids| ids.get(&id)))
        }
    }
}

impl Keyspace {
    /// Drops the net change of a stream or a queue that a command has deleted or replaced. A skipped request
    /// that has read it still writes it.
    pub(super) fn drop_net_change(&self, journal: &mut Journal, change: &KeyChange<'_>) {
        let at = journal.events.len();
        let deferred = journal.deferred();
        let stream = deferred.streams.remove(change.at);
        let queue = deferred.queues.remove(change.at);
        if deferred.reading_request().is_none() {
            return;
        }

        journal.if_retried(at, None, |journal| {
            let mut out = change.writer(journal);
            match (change.old_value(), stream, queue) {
                (Some(old), Some(base), _) => self.put_stream(&mut out, base.as_ref(), old),
                (Some(Value::Queue(old)), _, Some(queue)) => self.put_queue(&mut out, queue, old),
                _ => {}
            }
        });
    }
}

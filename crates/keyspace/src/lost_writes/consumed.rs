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
use crate::command::Change;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::Condition;

const HAS_ENTRY: &[u8] = b"return #redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1]) > 0 or 0";
/// This many entries do not fit the script of a request, which then reports a conflict instead.
const ENTRIES_MAX: usize = 40_000;

impl Journal {
    pub(super) fn keep_consumed_entries(
        &mut self,
        cause: &Cause<'_>,
        change: &KeyChange<'_>,
        old: &Stream,
        new: &Stream,
    ) {
        let (at, deferred) = (self.events.len(), self.deferred());
        let Some(request) = deferred.request.filter(|_| deferred.in_script || deferred.has_reads) else {
            return;
        };
        let last_added = deferred.added_entries.get(change.at).and_then(|ids| ids.values().next_back());
        let ranges = match cause.effects.change {
            // A producer trims entries without consuming them.
            Change::TrimEntries if last_added.is_none_or(|number| *number < request.first_addition) => {
                BTreeSet::from([(StreamId::default(), StreamId::MAX)])
            }
            Change::DeleteEntries | Change::DeletePending => {
                cause.args[2..].iter().filter_map(|id| StreamId::parse(id, 0)).map(|id| (id, id)).collect()
            }
            _ => return,
        };
        let removed = ranges
            .into_iter()
            .flat_map(|(first, last)| old.entries(first, last))
            .filter(|entry| !new.contains(entry.id));
        // A request without any effect or addition would get no script.
        deferred.add(change.at.0);
        let mut bytes = 0;
        for entry in removed.take(old.len().saturating_sub(new.len()).min(ENTRIES_MAX)) {
            if bytes > SCRIPT_BYTES_MAX + RETRY_BYTES_MAX {
                break;
            }
            let deferred = self.deferred();
            let base = deferred.streams.get(change.at).and_then(|base| base.as_ref()?.as_stream().ok());
            let condition = match base.is_some_and(|base| base.contains(entry.id)) {
                true => Some(Condition {
                    at: Some(change.at.clone()),
                    source: HAS_ENTRY.to_vec(),
                    args: vec![entry.id.to_string().into()],
                }),
                false => deferred
                    .unless_skipped(deferred.added_entries.get(change.at).and_then(|ids| ids.get(&entry.id))),
            };
            let texts = Vec::from_iter(entry.pairs().flat_map(<[_; 2]>::from));
            let words = Vec::from_iter([&b"*"[..]].into_iter().chain(texts.iter().map(|text| &**text)));
            bytes += words.iter().map(|word| word.len()).sum::<usize>();
            self.if_retried(at, condition, |journal| {
                change.write_within(journal, |out| out.line("XADD", &words))
            });
        }
    }

    pub(super) fn keep_consumed_jobs(&mut self, change: &KeyChange<'_>, old: &Queue, new: &Queue) {
        if self.deferred().request.is_none() || !self.deferred().in_script {
            return;
        }
        let is_done = |job: &&Job| {
            matches!(job.state, State::Claimed { .. })
                && job.saga.is_none()
                && job.schedule.is_empty()
                && new.job(job.number).is_none_or(|job| job.is_finished() && !job.is_dead_letter())
        };
        for job in new.changed_jobs(old).into_iter().filter_map(|number| old.job(number)).filter(is_done) {
            let (at, deferred) = (self.events.len(), self.deferred());
            deferred.add(change.at.0);
            // Its ID may still be in use at the target.
            let mut copy = job.clone();
            (copy.name, copy.after) = Default::default();
            let line = add(&change.at.1, &copy, old, deferred.now_ms);
            let condition = deferred.open_job(change, job.number).map(|mut condition| {
                // A job that the target has processed is no conflict here.
                condition.source.extend_from_slice(b" or 0");
                condition
            });
            self.if_retried(at, condition, |journal| journal.line(change.at.0, &line.words()));
        }
    }
}

impl Keyspace {
    /// Drops the net change of a stream or a queue that a command has deleted or replaced. A skipped request
    /// that has read it still writes it.
    pub(super) fn drop_net_change(&self, journal: &mut Journal, change: &KeyChange<'_>) {
        let (at, deferred) = (journal.events.len(), journal.deferred());
        let (stream, queue) = (deferred.streams.remove(change.at), deferred.queues.remove(change.at));
        if deferred.request.is_some() && (deferred.in_script || deferred.has_reads) {
            journal.if_retried(at, None, |journal| match (change.values().0, stream, queue) {
                (Some(old), Some(base), _) => {
                    self.put_stream(&mut change.writer(journal), base.as_ref(), old)
                }
                (Some(Value::Queue(old)), _, Some(queue)) => {
                    self.put_queue(&mut change.writer(journal), queue, old)
                }
                _ => {}
            });
        }
    }
}

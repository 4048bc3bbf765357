//! The conditions that clients have stated: options such as XX, and acknowledgements. They also bind a write
//! that the operator overwrites with. Each holds at a target whose keys have not changed, also if they have
//! expired by then.

use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, State};
use quorate_data::value::Value;
use quorate_script::Sha;

use super::commands::Cause;
use super::keys::KeyChange;
use super::scripts::{EQUALS, HAS, IS_AT, IS_OPEN, LACKS, PASSES_CHECKS};
use super::strings::text_of;
use crate::command::{Change, Options};
use crate::psync::documents::slices;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{Condition, DeferredEffects};
use crate::state::timelines::footprint::Observation;

impl KeyChange<'_> {
    /// The condition that a script returns true for this key.
    fn condition(&self, source: &[u8], args: &[&[u8]]) -> Condition {
        Condition {
            at: Some(self.at.clone()),
            source: source.to_vec(),
            args: args.iter().map(|arg| arg.to_vec()).collect(),
        }
    }

    /// The condition that the key passes checks, or has expired at `expiry_ms`. `None` without checks.
    pub(super) fn passes(&self, checks: &[Vec<u8>], expiry_ms: u64) -> Option<Condition> {
        let expiry = expiry_ms.to_string();
        let args = [vec![expiry.as_bytes()], slices(checks)].concat();
        (!checks.is_empty()).then(|| self.condition(PASSES_CHECKS, &args))
    }

    /// The condition that the key is missing, if it was missing before the command.
    fn is_still_missing(&self) -> Option<Condition> {
        (!self.old.existed).then(|| self.condition(LACKS, &[b"EXISTS"]))
    }

    /// The condition that a command finds the key or its member, or that one of them has expired since.
    fn has(&self, command: &str, member: Option<&[u8]>) -> Condition {
        let member_ms = self.old_value().zip(member).and_then(|(old, member)| old.expiry_of(member));
        let first_ms = member_ms.into_iter().chain([self.old.expiry_ms]).filter(|ms| *ms > 0).min();
        let expiry = first_ms.unwrap_or(0).to_string();
        self.condition(HAS, &[&[expiry.as_bytes(), command.as_bytes()], member.as_slice()].concat())
    }

    /// The condition that the key has its old value, if that was a string.
    fn has_old_string(&self) -> Option<Condition> {
        let sha = Sha::of(&text_of(self.old_value())?).to_string();
        Some(self.condition(EQUALS, &[self.old.expiry_ms.to_string().as_bytes(), sha.as_bytes()]))
    }
}

impl Cause<'_> {
    /// The position of an option. Keys and values are not searched.
    fn option_at(&self, name: &str) -> Option<usize> {
        self.effects.option_at(self.args, |word| word == name.as_bytes())
    }

    /// The fields of HSETEX.
    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let words = self.option_at("FIELDS").map_or(&[][..], |at| &self.args[at + 1..]);
        let count = words.first().and_then(|count| parse_i64(count)).unwrap_or(0);
        words.iter().copied().skip(1).step_by(2).take(count as usize)
    }

    /// Whether the command has an option, or its name implies it.
    pub(super) fn has_option(&self, name: &str) -> bool {
        let is_implied = matches!(self.effects.options, Options::Implied(option) if option == name);
        is_implied || self.option_at(name).is_some()
    }

    /// Whether the command creates a string only if the key is missing.
    pub(super) fn is_set_nx(&self) -> bool {
        self.effects.change == Change::SetIfMissing
            || (self.effects.change == Change::Set && self.has_option("NX"))
    }

    /// Whether the command depends on the value of a string.
    pub(super) fn compares(&self) -> bool {
        ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|name| self.has_option(name))
    }

    /// The conditions of the command on one of its keys, except those that its effects state themselves.
    pub(super) fn conditions(&self, change: &KeyChange<'_>) -> Vec<Condition> {
        if self.has_option("FNX") {
            self.fields().map(|field| change.condition(LACKS, &[b"HEXISTS", field])).collect()
        } else if self.has_option("FXX") {
            self.fields().map(|field| change.has("HEXISTS", Some(field))).collect()
        } else {
            Vec::from_iter(self.condition_on_key(change))
        }
    }

    /// The condition of a command that has none on fields.
    fn condition_on_key(&self, change: &KeyChange<'_>) -> Option<Condition> {
        let old = change.old_value();
        let is_source = self.args.get(1) == Some(&change.key());

        match self.effects.change {
            Change::Set | Change::SetMany if self.has_option("XX") => {
                // The file does not create these if they are overwritten.
                let was_deferred = matches!(old, Some(Value::Stream(_) | Value::Queue(_) | Value::Lock(_)));
                (!was_deferred).then(|| change.has("EXISTS", None))
            }
            Change::Set if self.compares() || self.has_option("IFTOKEN") => {
                change.has_old_string().or_else(|| change.is_still_missing())
            }
            Change::SetMany if self.has_option("NX") => change.is_still_missing(),
            Change::Create | Change::Restore if !self.has_option("REPLACE") => change.is_still_missing(),

            // If the target has taken the element from its source too, a move would duplicate it.
            Change::MoveMember if is_source => Some(change.has("SISMEMBER", Some(self.args[3]))),
            _ if is_source && let (from, Some(_)) = self.effects.ends.of(self.args) => match old {
                Some(Value::List(list)) => Some(change.has("LPOS", list.peek(from))),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Journal {
    /// Notes the lost jobs and stream entries that a command has acknowledged.
    pub(super) fn observe_consumed(&mut self, cause: &Cause<'_>, change: &KeyChange<'_>) {
        let deferred = self.deferred();
        let consumed = match (cause.effects.change, change.values()) {
            (Change::FinishJobs, (Some(Value::Queue(old)), Some(Value::Queue(new)))) => {
                let addition = |job| deferred.queues.get(change.at)?.additions.get(&job).copied();
                Vec::from_iter(new.changed_jobs(old).into_iter().filter_map(addition))
            }
            (Change::AdvanceGroup, (Some(Value::Stream(old)), Some(Value::Stream(new)))) => {
                let group = cause.args[3];
                let [from, to] = [old, new]
                    .map(|stream| stream.group(group).map(|group| group.last_id()).unwrap_or_default());

                let Some(added) = deferred.added_entries.get(change.at) else { return };
                let passed = added.range(from..=to.max(from)).filter(|(id, _)| **id > from);
                passed.map(|(_, addition)| *addition).collect()
            }
            _ => return,
        };
        self.observe_needs(consumed);
    }
}

impl DeferredEffects {
    /// Notes the acknowledgement of a job or of entries that the target has too, and may have given to
    /// another consumer.
    pub(super) fn note_acknowledgement(&mut self, cause: &Cause<'_>, change: &KeyChange<'_>) {
        // Before its first change, a stream has only entries that the target has too.
        if let (old, Some(Value::Stream(_))) = change.values() {
            let last = old.and_then(|old| old.as_stream().ok()).map(|old| old.last_id());
            self.shared_ids.entry(change.at.clone()).or_insert(last.unwrap_or_default());
        }

        // Outside of a transaction or a script, no other effect depends on an acknowledgement.
        if self.acknowledgements.is_none() {
            return;
        }
        let mut conditions = match (cause.effects.change, change.values()) {
            (Change::FinishJobs, (Some(Value::Queue(old)), Some(Value::Queue(new)))) => {
                let was_claimed = |number: &u64| {
                    old.job(*number).is_some_and(|job| matches!(job.state, State::Claimed { .. }))
                };
                let finished = new.changed_jobs(old).into_iter().filter(was_claimed);
                finished.map(|number| self.open_job(change, number)).collect()
            }
            (Change::AdvanceGroup, _) => vec![self.unmoved_group(change, cause.args[3])],
            _ => return,
        };

        if !self.in_inherited_job {
            self.observations.push(Observation::Acknowledgement(change.at.clone()));

            // The queue of a capture has no net change, so its jobs stay at the target.
            let has_finished_jobs = cause.effects.change == Change::FinishJobs && !conditions.is_empty();
            if has_finished_jobs && !self.queues.contains_key(change.at) {
                self.observations.push(Observation::OmittedAcknowledgement);
            }
        }

        // A key with a TTL may be missing during the replay.
        if change.old.expiry_ms > 0 {
            conditions.push(None);
        }
        self.acknowledgements.get_or_insert_default().extend(conditions);
    }

    /// The condition that the target has not processed a job. `None` if no script could tell.
    pub(super) fn open_job(&self, change: &KeyChange<'_>, number: u64) -> Option<Condition> {
        let changed = self.queues.get(change.at).filter(|queue| queue.expiry_ms == 0)?;
        let Some((base, job)) = changed.base.as_ref().and_then(|base| Some((base, base.job(number)?))) else {
            // A lost write has added it, so the target has it only from a retry of that write.
            return self.unless_skipped(changed.additions.get(&number));
        };

        // The target may have a later job with the same ID.
        let has_uid = self.has_job_uids && !self.written_jobs.contains(&(number, job.name.clone()));
        let lookup = if has_uid { Job::uid(number).into_bytes() } else { job.id() };
        let is_unambiguous = job.saga.is_none()
            && job.schedule.is_empty()
            && (has_uid || base.resolve_id(&job.id()) == [job.number]);
        if !is_unambiguous {
            return None;
        }

        // The redelivery of an unstarted claim changes only the due time.
        let due_ms = job.request.map(|_| job.due_ms.to_string()).unwrap_or_default();
        let tries = job.tries.to_string();
        Some(change.condition(IS_OPEN, &[&lookup, tries.as_bytes(), due_ms.as_bytes(), &job.id()]))
    }

    /// The condition that the target has not consumed the entries that a group has passed. `None` if no
    /// script could tell.
    fn unmoved_group(&self, change: &KeyChange<'_>, group: &[u8]) -> Option<Condition> {
        let position_in = |stream: Option<&Value>| Some(stream?.as_stream().ok()?.group(group)?.last_id());
        let from = position_in(change.old_value())?;
        let to = position_in(change.new_value())?;
        let last_shared = self.shared_ids[change.at];

        let Some(base) = self.streams.get(change.at) else {
            // The target captures the replayed changes under new IDs, and delivers them again.
            let lost = (to > last_shared).then(|| to.to_string());
            let from = from.to_string();
            let args = [group, from.as_bytes()].into_iter().chain(lost.as_ref().map(String::as_bytes));
            return Some(change.condition(IS_AT, &Vec::from_iter(args)));
        };

        // Lost writes have added all these entries, so the target has them only from retries.
        if from >= last_shared && from < to {
            let entries = self.added_entries.get(change.at)?.range(from.next()?..=to);
            return self.unless_skipped(entries.map(|(_, number)| number));
        }

        // The move of the group is deferred, so the target still has the position of the base.
        let base = base.as_ref()?.as_stream().ok()?;
        let position = base.group(group).filter(|_| to <= base.last_id())?.last_id().to_string();
        Some(change.condition(IS_AT, &[group, position.as_bytes()]))
    }
}

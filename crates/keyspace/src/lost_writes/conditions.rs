//! The conditions that clients have stated: options such as XX, and acknowledgements. They also bind a write
//! that the operator overwrites with. Each holds at a target whose keys have not changed, also if they have
//! expired by then.

use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, State};
use quorate_data::value::Value;
use quorate_script::Sha;

use super::checks::is_unchanged;
use super::commands::Cause;
use super::keys::KeyChange;
use super::streams::PRELUDE;
use super::strings::text_of;
use crate::command::{Change, Options};
use crate::psync::documents::slices;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{Condition, DeferredEffects};

/// The arguments are a command, without its key, that must return 0.
const LACKS: &[u8] = b"return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2)) == 0";
/// The start of the next three scripts, whose first argument is an expiry time or 0.
const EXPIRED: &[u8] = b"local now = redis.call('TIME') \
    local expired = ARGV[1] ~= '0' and now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1]) ";
/// The other arguments are a command, without its key, that must find something.
const HAS: &[u8] = b"local found = redis.pcall(ARGV[2], KEYS[1], unpack(ARGV, 3)) \
    return expired or type(found) == 'number' and (found > 0 or ARGV[2] == 'LPOS')";
/// The other arguments are checks.
const SAME_PATHS: &str = concat!(
    is_unchanged!(),
    "return is_unchanged(2, #ARGV) or expired and redis.call('EXISTS', KEYS[1]) == 0"
);
/// The other argument is the SHA-1 of the string.
const EQUALS: &[u8] = b"local text = redis.pcall('GET', KEYS[1]) \
    if type(text) == 'string' then return redis.sha1hex(text) == ARGV[2] end return expired and not text";
/// The arguments are the UID or ID of a job, its number of attempts, its due time or nothing, and its ID.
const IS_OPEN: &[u8] = b"local job = redis.pcall('QINFO', KEYS[1], 'ID', ARGV[1]) return job and field(job, \
     'id') == ARGV[4] and field(job, 'tries') == tonumber(ARGV[2]) and field(job, 'state') ~= 'done' and \
     (ARGV[3] == '' or field(job, 'due-ms') == tonumber(ARGV[3]))";
/// The arguments are a consumer group, its position, and optionally an entry that must exist.
const IS_AT: &[u8] = b"return position(ARGV[1]) == ARGV[2] and (not ARGV[3] or #redis.call('XRANGE', \
     KEYS[1], ARGV[3], ARGV[3]) > 0)";

impl KeyChange<'_> {
    fn condition(&self, source: &[&[u8]], args: &[&[u8]]) -> Condition {
        Condition {
            at: Some(self.at.clone()),
            source: source.concat(),
            args: args.iter().map(|arg| arg.to_vec()).collect(),
        }
    }

    pub(super) fn passes(&self, checks: &[Vec<u8>], expiry_ms: u64) -> Option<Condition> {
        let expiry = expiry_ms.to_string();
        let args = [vec![expiry.as_bytes()], slices(checks)].concat();
        (!checks.is_empty()).then(|| self.condition(&[EXPIRED, SAME_PATHS.as_bytes()], &args))
    }

    fn is_missing(&self) -> Condition {
        self.condition(&[LACKS], &[b"EXISTS"])
    }

    fn has(&self, command: &str, member: Option<&[u8]>) -> Condition {
        let member_ms = self.old.value.as_ref().zip(member).and_then(|(old, member)| old.expiry_of(member));
        let expiry =
            member_ms.into_iter().chain([self.old.expiry_ms]).filter(|ms| *ms > 0).min().unwrap_or(0);
        self.condition(
            &[EXPIRED, HAS],
            &[&[expiry.to_string().as_bytes(), command.as_bytes()], member.as_slice()].concat(),
        )
    }

    fn has_old_string(&self) -> Option<Condition> {
        let sha = Sha::of(&text_of(self.values().0)?).to_string();
        Some(self.condition(&[EXPIRED, EQUALS], &[self.old.expiry_ms.to_string().as_bytes(), sha.as_bytes()]))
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

    pub(super) fn has_option(&self, name: &str) -> bool {
        matches!(self.effects.options, Options::Implied(option) if option == name)
            || self.option_at(name).is_some()
    }

    /// Whether the command creates a string only if the key is missing.
    pub(super) fn is_set_nx(&self) -> bool {
        self.effects.change == Change::SetIfMissing
            || self.effects.change == Change::Set && self.has_option("NX")
    }

    /// Whether the command depends on the value of a string.
    pub(super) fn compares(&self) -> bool {
        ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|name| self.has_option(name))
    }

    /// The conditions of the command on one of its keys, except those that its effects state themselves.
    pub(super) fn conditions(&self, change: &KeyChange<'_>) -> Vec<Condition> {
        let (old, is_source) = (change.values().0, self.args.get(1) == Some(&&*change.at.1));
        let if_new = || (!change.old.existed).then(|| change.is_missing());
        Vec::from_iter(match self.effects.change {
            _ if self.has_option("FNX") => {
                return self.fields().map(|field| change.condition(&[LACKS], &[b"HEXISTS", field])).collect();
            }
            _ if self.has_option("FXX") => {
                return self.fields().map(|field| change.has("HEXISTS", Some(field))).collect();
            }
            // The file does not create these if they are overwritten.
            Change::Set | Change::SetMany
                if matches!(old, Some(Value::Stream(_) | Value::Queue(_) | Value::Lock(_)))
                    && self.has_option("XX") =>
            {
                None
            }
            Change::Set | Change::SetMany if self.has_option("XX") => Some(change.has("EXISTS", None)),
            Change::Set if self.compares() || self.has_option("IFTOKEN") => {
                change.has_old_string().or_else(if_new)
            }
            Change::SetMany if self.has_option("NX") => if_new(),
            Change::Create | Change::Restore if !self.has_option("REPLACE") => if_new(),
            Change::MoveMember if is_source => Some(change.has("SISMEMBER", Some(self.args[3]))),
            _ if is_source && let (from, Some(_)) = self.effects.ends.of(self.args) => match old {
                Some(Value::List(list)) => Some(change.has("LPOS", list.peek(from))),
                _ => None,
            },
            _ => None,
        })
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
                let [from, to] = [old, new].map(|stream| {
                    stream.group(cause.args[3]).map(|group| group.last_id()).unwrap_or_default()
                });
                let entries = deferred
                    .added_entries
                    .get(change.at)
                    .into_iter()
                    .flat_map(|ids| ids.range(from..=to.max(from)));
                entries.filter(|(id, _)| **id > from).map(|(_, addition)| *addition).collect()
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
        if let (old, Some(Value::Stream(_))) = change.values() {
            let last = old.and_then(|old| old.as_stream().ok()).map(|old| old.last_id());
            self.shared_ids.entry(change.at.clone()).or_insert(last.unwrap_or_default());
        }
        let mut conditions = match (cause.effects.change, change.values()) {
            _ if self.acknowledgements.is_none() => return,
            (Change::FinishJobs, (Some(Value::Queue(old)), Some(Value::Queue(new)))) => {
                let was_claimed = |number: &u64| {
                    old.job(*number).is_some_and(|job| matches!(job.state, State::Claimed { .. }))
                };
                Vec::from_iter(
                    new.changed_jobs(old)
                        .into_iter()
                        .filter(was_claimed)
                        .map(|number| self.open_job(change, number)),
                )
            }
            (Change::AdvanceGroup, _) => vec![self.unmoved_group(change, cause.args[3])],
            _ => return,
        };
        // A key with a TTL may be missing during the replay.
        if change.old.expiry_ms > 0 {
            conditions.push(None);
        }
        self.acknowledgements.get_or_insert_default().extend(conditions);
    }

    pub(super) fn open_job(&self, change: &KeyChange<'_>, number: u64) -> Option<Condition> {
        let changed = self.queues.get(change.at).filter(|queue| queue.expiry_ms == 0)?;
        let Some((base, job)) = changed.base.as_ref().and_then(|base| Some((base, base.job(number)?))) else {
            return self.unless_skipped(changed.additions.get(&number));
        };
        // The target may have a later job with the same ID.
        let has_uid = self.has_job_uids && !self.written_jobs.contains(&(number, job.name.clone()));
        let lookup = if has_uid { Job::uid(number).into_bytes() } else { job.id() };
        let is_unambiguous = job.saga.is_none()
            && job.schedule.is_empty()
            && (has_uid || base.resolve_id(&job.id()) == [job.number]);
        // The redelivery of an unstarted claim changes only the due time.
        let due_ms = job.request.map(|_| job.due_ms.to_string()).unwrap_or_default();
        is_unambiguous.then(|| {
            change.condition(
                &[PRELUDE, IS_OPEN],
                &[&lookup, job.tries.to_string().as_bytes(), due_ms.as_bytes(), &job.id()],
            )
        })
    }

    fn unmoved_group(&self, change: &KeyChange<'_>, group: &[u8]) -> Option<Condition> {
        let position_in = |stream: Option<&Value>| Some(stream?.as_stream().ok()?.group(group)?.last_id());
        let (from, to) = (position_in(change.values().0)?, position_in(change.values().1)?);
        let Some(base) = self.streams.get(change.at) else {
            // The target captures the replayed changes under new IDs, and delivers them again.
            let lost = (to > self.shared_ids[change.at]).then(|| to.to_string());
            let from = from.to_string();
            let args = [group, from.as_bytes()].into_iter().chain(lost.as_ref().map(String::as_bytes));
            return Some(change.condition(&[PRELUDE, IS_AT], &Vec::from_iter(args)));
        };
        if from >= self.shared_ids[change.at] && from < to {
            let entries = self.added_entries.get(change.at)?.range(from.next()?..=to);
            return self.unless_skipped(entries.map(|(_, number)| number));
        }
        let base = base.as_ref()?.as_stream().ok()?;
        let position = base.group(group).filter(|_| to <= base.last_id())?.last_id().to_string();
        Some(change.condition(&[PRELUDE, IS_AT], &[group, position.as_bytes()]))
    }
}

//! Finds the conditions of lost writes. Each holds at a target whose keys have not changed, also if they have expired by then.

use quorate_data::encodings::EncodingRules;
use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, State};
use quorate_data::value::Value;
use quorate_script::Sha;

use super::checks::is_unchanged;
use super::commands::Cause;
use super::keys::KeyChange;
use super::streams::PRELUDE;
use super::strings::text_of;
use crate::command::{Change, Options, Region, Repeat};
use crate::psync::documents::slices;
use crate::state::deferred_effects::{Condition, DeferredEffects, Mark, StartOfKey};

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
const IS_OPEN: &[u8] = b"local job = redis.pcall('QINFO', KEYS[1], 'ID', ARGV[1]) \
    return job and field(job, 'id') == ARGV[4] and field(job, 'tries') == tonumber(ARGV[2]) and field(job, 'state') ~= 'done' \
    and (ARGV[3] == '' or field(job, 'due-ms') == tonumber(ARGV[3]))";
/// The arguments are a consumer group, its position, and optionally an entry that must exist.
const IS_AT: &[u8] = b"return position(ARGV[1]) == ARGV[2] and (not ARGV[3] or #redis.call('XRANGE', KEYS[1], ARGV[3], ARGV[3]) > 0)";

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
    pub(super) fn conditions(&self, change: &KeyChange<'_>, in_script: bool) -> Vec<Condition> {
        let (old, is_source) = (change.values().0, self.args.get(1) == Some(&&*change.at.1));
        let if_new = || (!change.old.existed).then(|| change.is_missing());
        Vec::from_iter(match self.effects.change {
            _ if let Repeat::Json(write) = self.repeat => {
                let checks = self.json.of(write, self.args, &change.at.1).checks(old, change.values().1);
                change.passes(&checks, change.old.expiry_ms)
            }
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
            // A script that releases or extends a lock has compared its value.
            _ if in_script
                && (self.effects.region == Region::Delete && self.args.len() == 2
                    || self.repeat == Repeat::Expiry) =>
            {
                change.has_old_string()
            }
            _ => None,
        })
    }
}

impl DeferredEffects {
    /// The client has not stated the `conditions` of a JSON write, so they must not skip only a part of its transaction.
    pub(super) fn note_documents(
        &mut self,
        cause: &Cause<'_>,
        changes: &[KeyChange<'_>],
        conditions: &[Condition],
    ) {
        let mut conditions = conditions.iter().peekable();
        for change in changes.iter().filter(|_| self.acknowledgements.is_some()) {
            let own = conditions.next_if(|condition| condition.at.as_ref() == Some(change.at));
            let start = self.starts.entry(change.at.clone()).or_insert_with(|| {
                let document = change.values().0.filter(|old| matches!(old, Value::Json(_))).cloned();
                Some(StartOfKey { document, expiry_ms: change.old.expiry_ms, ..StartOfKey::default() })
            });
            if let (Repeat::Json(write), Some(start)) = (cause.repeat, start) {
                let line = cause.json.of(write, cause.args, &change.at.1);
                let checks = line.checks_at_start(own.map_or(&[], |own| &own.args[1..]), start);
                self.start_conditions.extend(change.passes(&checks, start.expiry_ms));
            }
        }
    }

    /// A script that sets a key with NX, and does not write it again, uses it as a request ID. The rest of the script depends on it.
    pub(super) fn note_request_id(&mut self, cause: &Cause<'_>, changes: &[KeyChange<'_>], start: Mark) {
        if cause.repeat != Repeat::Expiry {
            self.request_id.take_if(|(_, id)| changes.iter().any(|change| Some(change.at) == id.at.as_ref()));
        }
        if self.in_script && self.record_id.is_none() && cause.is_set_nx() {
            self.request_id.get_or_insert_with(|| (start, changes[0].is_missing()));
        }
    }

    /// A script that creates a key or field with the value of a counter in its name has allocated an ID. The target may have given that ID to
    /// another record, which the rest of the script must not overwrite.
    pub(super) fn note_record_id(
        &mut self,
        cause: &Cause<'_>,
        change: &KeyChange<'_>,
        start: Mark,
        rules: &EncodingRules,
    ) {
        let number = |word: &[u8]| str::from_utf8(word).ok()?.parse::<u64>().ok();
        let is_id = |name: &[u8]| {
            name.split(|byte| !byte.is_ascii_alphanumeric())
                .filter_map(number)
                .any(|id| self.counters.contains(&id))
        };
        let (old, new) = change.values();
        let condition = match (cause.effects.change, new) {
            _ if !self.in_script || self.record_id.is_some() => None,
            (Change::Increment, _) => {
                return self.counters.extend(text_of(new).and_then(|text| number(&text)));
            }
            (Change::IncrementField, Some(Value::Hash(hash))) => {
                return self.counters.extend(hash.get(rules, cause.args[2]).and_then(number));
            }
            (Change::Set | Change::SetFields, _) | (_, Some(Value::Json(_)))
                if !change.old.existed && is_id(&change.at.1) =>
            {
                Some(change.is_missing())
            }
            (Change::SetFields, _) => {
                let mut fields = cause.args[2..].iter().step_by(2);
                let field =
                    fields.find(|name| is_id(name) && old.is_none_or(|old| !old.has_member(rules, name)));
                field.map(|name| change.condition(&[LACKS], &[b"HEXISTS", name]))
            }
            _ => None,
        };
        if let Some(condition) = condition {
            self.record_id = Some((start, condition));
        }
    }

    /// Notes the acknowledgement of a job or of entries that the target has too, and may have given to another consumer.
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

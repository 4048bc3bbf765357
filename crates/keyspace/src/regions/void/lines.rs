//! Translates one void effect into commands.
//!
//! Its key may have expired by the time of the replay, and the target may have a newer one. A command that
//! could bring back the first or remove the second runs in a script, which checks that first.

use quorate_data::value::Value;

use super::expiries::{Lifetime, parse_ms, replaced_expiry_ms};
use super::scripts::{
    ADD_ENTRY, EXPIRE, EXPIRE_MEMBER, INCREMENT_MEMBER, Line, REMOVE, REPLACE_ELEMENT, RESTORE_IF_EXPIRED,
    SET_MEMBER, WRITE, WRITE_CHECKED, fits_script, script,
};
use super::{LONG_AGO_MS, VoidWrites};
use crate::command::{JsonWrite, Region, named};
use crate::psync::documents::slices;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::regions::documents::names_of;
use crate::state::regions::effect::{Effect, Op, dump, encode};
use crate::state::regions::operands::{Member, Operands};
use crate::state::regions::run::only_removes;
use crate::state::snapshots::contents::take_whole;

/// What the void effects have done to a key.
#[derive(Default)]
pub(super) struct ChangedKey {
    /// The expiry time of its contents from before them. 0 if it had none, or if they have replaced the
    /// contents.
    pub(super) old_ms: u64,
    /// Whether the end of the file restores it if it has expired, once that is known.
    pub(super) is_restored: Option<bool>,
    /// The last whole value that the file has written so far, unless it has deleted the key since.
    pub(super) written: Option<WrittenValue>,
}

/// A whole value that the file has written.
#[derive(Clone, Copy)]
pub(super) struct WrittenValue {
    /// Its last expiry time, or 0.
    expiry_ms: u64,
    /// Its write had a condition, as that of a lock with SET NX has.
    is_conditional: bool,
}

/// An effect, with what the other effects say about its key.
struct KeyEffect<'a> {
    db: usize,
    key: &'a [u8],
    effect: &'a Effect,
    args: &'a [&'a [u8]],
    /// The lifetime of the key, with the expiry time that the commands of this effect use.
    lifetime: Lifetime,
}

impl KeyEffect<'_> {
    fn at(&self) -> (usize, Vec<u8>) {
        (self.db, self.key.to_vec())
    }

    /// The later of its own expiry time and that of the lifetime, or 0 if one of them has no TTL. The key
    /// keeps it until the write that shortens it, which may be withheld.
    fn longer_ms(&self) -> u64 {
        let own_ms = self.effect.expiry_ms();
        let last_ms = self.lifetime.expiry_ms;
        if own_ms == 0 || last_ms == 0 { 0 } else { own_ms.max(last_ms) }
    }
}

impl VoidWrites {
    /// The commands for the effect that was counted last. An effect on a queue is noted for the net change.
    pub(super) fn lines(&mut self, keyspace: &Keyspace, db: usize, key: &[u8], effect: &Effect) -> Vec<Line> {
        let op = effect.op();
        let args = effect.args();
        let lifetime = self.lifetime_for(keyspace, db, key, effect);
        let it = KeyEffect { db, key, effect, args: &args, lifetime };

        let whole = match Operands::decode(op, &args) {
            Operands::Put { value } => take_whole(value, &keyspace.settings.rules),
            _ => None,
        };
        let at = it.at();
        let was_lock = self.locks.remove(&at);

        match (op, &whole) {
            (Op::Queue, _) => _ = self.queues.change((db, key.into()), &args),
            (_, Some(Value::Queue(queue))) => self.queues.created((db, key.into()), queue),

            // The file omits locks, evictions, consumer groups, and the jobs that the target runs itself.
            (_, Some(Value::Lock(_))) => _ = self.locks.insert(at),
            (Op::Del, _) if was_lock => {}
            (Op::Invalid | Op::Evict | Op::XProducer | Op::XGroups | Op::XSetId, _) => {}
            _ if self.queues.in_inherited_job => {}

            (Op::Ttl, _) => return vec![self.ttl_line(keyspace, &it)],
            // XGROUP CREATE has made it, perhaps in the target too, so it is created only if it is missing.
            (_, Some(value @ Value::Stream(stream))) if stream.entries_added() == 0 => {
                let args = [text(LONG_AGO_MS), text(lifetime.expiry_ms), dump(value).unwrap_or_default()];
                return vec![script(RESTORE_IF_EXPIRED, key, args.iter().map(Vec::as_slice))];
            }
            _ if op.is_whole() => return vec![self.whole_line(keyspace, &it)],
            _ if op.has_path() || matches!(op, Op::BloomAdd | Op::Command) => {
                return self.module_lines(keyspace, &it);
            }
            _ => return self.part_lines(keyspace, &it),
        }
        Vec::new()
    }

    /// The lifetime of the key for the effect that was counted last.
    fn lifetime_for(&self, keyspace: &Keyspace, db: usize, key: &[u8], effect: &Effect) -> Lifetime {
        let op = effect.op();
        let mut lifetime = self.expiries.of(db, key, None, self.pushed.count);

        // The later write that gives the key a TTL may be withheld.
        let precedes_ttl = effect.expiry_ms() == 0 && op != Op::Ttl;
        // An addition to a key that has expired since needs that time, so that it stays out of a newer key.
        let is_part_of_expired = !op.is_whole() && is_past(lifetime.expiry_ms, keyspace.time_ms());
        if precedes_ttl && !is_part_of_expired {
            lifetime.expiry_ms = 0;
        }
        lifetime
    }

    /// The first argument of the scripts on a key: its expiry time before the void writes if the end of the
    /// file restores it, and otherwise 0.
    pub(super) fn old_expiry(&mut self, keyspace: &Keyspace, db: usize, key: &[u8]) -> u64 {
        let Some(changed) = self.keys.get_mut(&(db, key.to_vec())) else { return 0 };
        let old_ms = changed.old_ms;
        if old_ms == 0 {
            return 0;
        }

        let is_restored = changed
            .is_restored
            .get_or_insert_with(|| restore_if_expired(keyspace, db, key, old_ms).is_some());
        if *is_restored { old_ms } else { 0 }
    }

    /// The command for a change of the key's TTL.
    fn ttl_line(&mut self, keyspace: &Keyspace, it: &KeyEffect<'_>) -> Line {
        // If the file cannot restore a key that the region still has, the script reports its expiry.
        let is_lost =
            self.old_expiry(keyspace, it.db, it.key) == 0 && keyspace.record(it.db, it.key).is_some();
        let changed = self.keys.entry(it.at()).or_default();
        let reported_ms = if is_lost { changed.old_ms } else { 0 };

        let replaced_ms = replaced_expiry_ms(it.args).unwrap_or(0);
        let has_condition =
            it.effect.is_conditional() || changed.written.is_some_and(|written| written.is_conditional);

        let args =
            [reported_ms, it.lifetime.expiry_ms, replaced_ms, has_condition.into(), it.longer_ms()].map(text);
        script(EXPIRE, it.key, args.iter().map(Vec::as_slice))
    }

    /// The command for a new value or a delete.
    fn whole_line(&mut self, keyspace: &Keyspace, it: &KeyEffect<'_>) -> Line {
        let effect = it.effect;
        let op = effect.op();
        debug_assert!(matches!(op, Op::Put | Op::Del), "the file omits evictions");

        let bytes = encode(&mut Vec::new(), op as u8, it.longer_ms(), it.args);
        let line = Effect { bytes, ..effect.clone() }.command_line(it.key, &keyspace.settings.rules);

        let new = WrittenValue { expiry_ms: it.lifetime.expiry_ms, is_conditional: effect.is_conditional() };
        let written = &mut self.keys.entry(it.at()).or_default().written;
        let before = std::mem::replace(written, (op == Op::Put).then_some(new));
        // The write has found a value missing that had expired by then.
        let before = before.filter(|before| !is_past(before.expiry_ms, effect.time_ms));

        guarded_whole(it, &line, before).unwrap_or(line)
    }

    /// The commands for a change of a JSON document or a filter.
    fn module_lines(&mut self, keyspace: &Keyspace, it: &KeyEffect<'_>) -> Vec<Line> {
        let mut line = it.effect.command_line(it.key, &keyspace.settings.rules);
        if it.effect.op() == Op::Command {
            escape_json_path(&mut line);
        }
        let (checks, lines) = checked_lines(it, line);

        let mut head = Vec::from(part_args(self.old_expiry(keyspace, it.db, it.key), it.lifetime));
        head.push(text(checks.len() as u64));
        head.extend(checks);

        let guarded = |line| with_command(WRITE_CHECKED, &head, &line).filter(fits_script).unwrap_or(line);
        lines.into_iter().map(guarded).collect()
    }

    /// The commands for a change of a part of any other value.
    fn part_lines(&mut self, keyspace: &Keyspace, it: &KeyEffect<'_>) -> Vec<Line> {
        let op = it.effect.op();
        let old_ms = self.old_expiry(keyspace, it.db, it.key);
        let lines = it.effect.executable_lines(it.key, &keyspace.settings.rules);

        if let Operands::Member(member) = Operands::decode(op, it.args) {
            let last_ms = self.expiries.of(it.db, it.key, Some(member.name), self.pushed.count).expiry_ms;
            let has_ttl = last_ms > 0 || member.expiry_ms.unsigned() > 0;
            if op == Op::MemberTtl || (has_ttl && !op.is_deletion()) {
                return member_lines(op, member, &lines[0], part_args(old_ms, it.lifetime), last_ms);
            }
        }
        lines.into_iter().map(|line| guarded_part(it, &line, old_ms).unwrap_or(line)).collect()
    }
}

/// The command that creates a key as the removed region has it, if it has expired at `old_ms` in the target.
/// `None` if the region lacks it, or no script can restore it.
pub(super) fn restore_if_expired(keyspace: &Keyspace, db: usize, key: &[u8], old_ms: u64) -> Option<Line> {
    let record = keyspace.record(db, key)?;
    if matches!(record.value, Value::Lock(_) | Value::Queue(_)) {
        return None;
    }

    let args = [text(old_ms), text(record.expire_at_ms()), dump(&record.value)?];
    Some(script(RESTORE_IF_EXPIRED, key, args.iter().map(Vec::as_slice))).filter(fits_script)
}

/// Makes the path of a JSON command name the same members at every cluster version. In an effect it has the
/// dialect of version 8, where a backslash escapes only a quote or a backslash.
fn escape_json_path(line: &mut Line) {
    let region = named(&slices(line)).map(|command| command.effects.region);
    let Some(Region::Json(write)) = region else { return };
    // The path of JSON.STRAPPEND is optional, and precedes its text.
    let has_path = line.len() > if write == JsonWrite::AppendText { 3 } else { 2 };
    if !has_path {
        return;
    }

    let mut path = Vec::new();
    let mut bytes = line[2].iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        path.push(byte);
        if byte == b'\\' {
            path.push(bytes.next_if(|next| b"\\\"'".contains(next)).unwrap_or(b'\\'));
        }
    }
    line[2] = path;
}

/// The checks of an effect whose command is `line`, and the commands that repeat it. Only a filter has
/// checks, against false negatives.
fn checked_lines(it: &KeyEffect<'_>, line: Line) -> (Line, Vec<Line>) {
    let words = slices(&line);
    if let (Op::Command, [facts, ..]) = (it.effect.op(), it.args)
        && let Some(Region::Filter(write)) = named(&words).map(|command| command.effects.region)
    {
        return write.replay(&words, names_of(facts).iter().map(|word| word.to_vec()).collect());
    }
    (Vec::new(), vec![line])
}

/// The first arguments of a script that changes a part of a key.
fn part_args(old_ms: u64, lifetime: Lifetime) -> [Vec<u8>; 3] {
    [old_ms, lifetime.expiry_ms, lifetime.is_inherited.into()].map(text)
}

/// The script that executes the command of an effect on a part of a key, if it needs one and fits.
fn guarded_part(it: &KeyEffect<'_>, line: &Line, old_ms: u64) -> Option<Line> {
    let call = match it.effect.op() {
        Op::XAdd => {
            let head = part_args(old_ms, it.lifetime);
            let entry = &line[2..];
            script(ADD_ENTRY, &line[1], head.iter().chain(entry).map(Vec::as_slice))
        }
        Op::LReplace => {
            let [index, element, old, ..] = *it.args else { return None };
            script(REPLACE_ELEMENT, &line[1], [&text(old_ms)[..], index, element, old])
        }
        // A removal creates no key.
        op if only_removes(op) => return None,
        _ => return guarded_write(line, old_ms, it.lifetime),
    };
    Some(call).filter(fits_script)
}

/// The script that executes the command for a new value or a delete, if that could remove a newer key.
/// `before` is the value that the effect has replaced, if the file has written it.
fn guarded_whole(it: &KeyEffect<'_>, line: &Line, before: Option<WrittenValue>) -> Option<Line> {
    // From `from_ms` on the command removes the key, which must then have the expiry time `expected_ms`.
    let from_ms;
    let expected_ms;
    if it.effect.op() == Op::Put {
        from_ms = it.lifetime.expiry_ms;
        if from_ms == 0 {
            return None;
        }
        expected_ms = match before {
            Some(before) => before.expiry_ms,
            // Unless the TTL came later, no existing key has the expected time.
            None => it.effect.expiry_ms().min(LONG_AGO_MS),
        };
    } else {
        from_ms = LONG_AGO_MS;
        expected_ms = match before {
            Some(before) if before.is_conditional && before.expiry_ms > 0 => before.expiry_ms,
            _ => replaced_expiry_ms(it.args).filter(|ms| *ms != 0)?,
        };
    }
    with_command(REMOVE, &[0, from_ms, expected_ms].map(text), line)
}

/// The script that executes a command on a part of a key, if the key has had a TTL and the command fits.
pub(super) fn guarded_write(line: &Line, old_ms: u64, lifetime: Lifetime) -> Option<Line> {
    if old_ms == 0 && lifetime.expiry_ms == 0 {
        return None;
    }
    with_command(WRITE, &part_args(old_ms, lifetime), line)
}

/// The commands for an effect on a member that lasts until `expiry_ms`. `head` has the [`part_args`].
fn member_lines(op: Op, member: Member<'_>, line: &Line, head: [Vec<u8>; 3], expiry_ms: u64) -> Vec<Line> {
    let args = |earlier_ms| [&head[..], &[member.name.to_vec(), text(expiry_ms), text(earlier_ms)]].concat();
    let expire = |replaced_ms| script(EXPIRE_MEMBER, &line[1], args(replaced_ms).iter().map(Vec::as_slice));

    let source = match op {
        Op::MemberTtl => return vec![expire(parse_ms(member.operand))],
        Op::HIncrBy | Op::HIncrByFloat | Op::ZIncrBy => INCREMENT_MEMBER,
        _ => SET_MEMBER,
    };
    match with_command(source, &args(member.expiry_ms.unsigned()), line) {
        Some(call) => vec![call],
        // The value is too large for a script.
        None => vec![line.clone(), expire(0)],
    }
}

/// The call of a script whose last arguments are a command without its key, if that fits.
fn with_command(source: &[u8], head: &[Vec<u8>], line: &Line) -> Option<Line> {
    let name = &line[..1];
    let behind_key = &line[2..];
    let args = head.iter().chain(name).chain(behind_key).map(Vec::as_slice);
    fits_script(line).then(|| script(source, &line[1], args))
}

fn text(ms: u64) -> Vec<u8> {
    ms.to_string().into_bytes()
}

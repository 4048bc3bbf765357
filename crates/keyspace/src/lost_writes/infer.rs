//! Infers the [`Footprint`] of a write from its commands. That is all that the files of releases up to 0.2.0
//! offer.
//!
//! It decodes the scripts that those files have. Any other script counts as a change of its keys.

use memchr::memmem::find;
use quorate_resp::{Decoder, Limits};

use super::additions::{HAS_ANY, SKIP};
use super::guard::{FUNCTION_START, RUN_STEPS, SCRIPT_START};
use super::keys::{HOLD, KEEP_TTL, RESUME_TTL, REVIVE};
use super::modules::EXECUTE;
use super::queues::{MERGE_UNLESS_SKIPPED, REPLACE_OR_MERGE};
use super::replay::jobs::ended_jobs;
use super::retries::IS_NEW_REQUEST;
use super::streams::{CREATE, PRELUDE};
use super::strings::SCRATCH_KEY;
use super::{Commands, Words};
use crate::command::routing::{keys_of, resolve_any, unwrap_once};
use crate::command::{Change, Command, Group, KeyFlags, Props, Repeat, lookup};
use crate::psync::documents::slices;
use crate::psync::member_ttl::IF_KNOWN;
use crate::regions::void::scripts::{ADD_ENTRY, RESTORE_IF_EXPIRED, WRITE, WRITE_CHECKED};
use crate::state::timelines::deferred_effects::{SKIPPED_PREFIX, is_replay_state};
use crate::state::timelines::definitions::{
    LIBRARY, SETTING, USER, aliases_name, definition_name, index_name,
};
use crate::state::timelines::footprint::{Base, Footprint, Hazard, Role, Usage};

/// Begins the script in which release 0.2.0 has joined void effects.
const VOID_SCRIPT_START: &[u8] = b"local scripts = {";
/// Guards nest for a request, a transaction and a command. A deeper script is not from a node.
const DEPTH_MAX: usize = 16;

pub(super) fn number<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// Takes a count, and that many words.
fn take_counted<'a, 'b>(words: &mut &'a [&'b [u8]]) -> Option<&'a [&'b [u8]]> {
    let (count, rest) = words.split_first()?;
    let taken;
    (taken, *words) = rest.split_at_checked(number(count)?)?;
    Some(taken)
}

/// Takes the table of functions with which a script begins, and returns their sources.
fn take_functions<'a>(source: &mut &'a [u8], depth: usize) -> Option<Vec<&'a [u8]>> {
    let mut functions = Vec::new();
    while let Some(body) = source.strip_prefix(FUNCTION_START) {
        let len = match body.strip_prefix(SCRIPT_START).filter(|_| depth < DEPTH_MAX) {
            Some(mut nested) => {
                take_functions(&mut nested, depth + 1)?;
                body.len() - nested.strip_prefix(RUN_STEPS)?.len()
            }
            None => [" end, function(KEYS", " end, } ", " end} "]
                .iter()
                .filter_map(|end| find(body, end.as_bytes()))
                .min()?,
        };
        functions.push(&body[..len]);
        let rest = body[len..].strip_prefix(b" end")?;
        *source = rest.strip_prefix(b", ").unwrap_or(rest);
    }
    *source = source.strip_prefix(b"} ")?;
    Some(functions)
}

/// Parses `session n user hash`.
fn request_of(words: &[&[u8]]) -> Option<[u64; 3]> {
    let [session, n, _, hash] = words else { return None };
    Some([number(session)?, number(n)?, u64::from_str_radix(str::from_utf8(hash).ok()?, 16).ok()?])
}

/// Whether a command adds to its key, or merges into a stream or a queue without removing anything newer.
fn is_merged(command: &Command, args: &[&[u8]]) -> bool {
    let removes = command.keys.iter().any(|spec| spec.flags.contains(KeyFlags::DELETE));
    let has =
        |option: &[u8], from: usize| args.iter().skip(from).any(|word| word.eq_ignore_ascii_case(option));
    match command.effects.change {
        Change::Restore => has(b"MERGE", 4),
        Change::AddJob => !has(b"REPLACE", 3),
        Change::AddEntry => !has(b"MAXLEN", 2) && !has(b"MINID", 2),
        Change::ConfigureStream => false,
        _ => {
            command.has(Props::ADDITIVE | Props::CHECKS_TOKEN)
                || (command.effects.lost == Repeat::Stream && !removes)
        }
    }
}

/// The key that MOVE or COPY writes in a database that it names.
fn destination_of<'a>(command: &Command, args: &[&'a [u8]]) -> Option<(usize, &'a [u8])> {
    if command.group != Group::Generic || command.effects.change != Change::Create {
        return None;
    }
    match (command.has(Props::COPIES_KEY), args) {
        (false, [_, key, db]) => Some((number(db)?, key)),
        (true, [_, _, key, options @ ..]) => {
            let option = options.windows(2).rfind(|pair| pair[0].eq_ignore_ascii_case(b"DB"))?;
            Some((number(option[1])?, key))
        }
        _ => None,
    }
}

impl Footprint {
    /// The footprint of commands that begin in the database `db`.
    #[must_use]
    pub fn infer(mut db: usize, commands: &[Words]) -> Self {
        let mut footprint = Self::default();
        commands.iter().for_each(|words| footprint.add(&mut db, &slices(words)));
        if let [only] = commands {
            footprint.set_role(&slices(only));
        }
        footprint
    }

    pub(crate) fn of_encoded(commands: &Commands) -> Self {
        let mut footprint = Self::default();
        for (mut db, bytes) in commands.iter().map(|(db, bytes)| (*db, bytes)) {
            let mut decoder = Decoder::new(Limits::default());
            decoder.feed(bytes);
            let Ok(Some(request)) = decoder.next() else {
                footprint.is_unbounded = true;
                continue;
            };
            let words = Vec::from_iter(request.iter());
            footprint.add(&mut db, &words);
            if commands.len() == 1 {
                footprint.set_role(&words);
            }
        }
        footprint
    }

    fn set_role(&mut self, only_command: &[&[u8]]) {
        self.role = match only_command {
            [b"EVAL", RESUME_TTL, ..] => Role::ResumesTtl,
            [b"DEL", key] if key.starts_with(SKIPPED_PREFIX.as_bytes()) => Role::DeletesSkipped,
            _ => Role::Effect,
        };
    }

    /// Marks a part of the net change of a queue or a stream. The other parts need not wait for it.
    pub(crate) fn mark_net_change(&mut self) {
        self.keys.values_mut().for_each(|key| key.usage = Usage::Adds);
    }

    /// Adds one command. SELECT changes `db`.
    pub(crate) fn add(&mut self, db: &mut usize, words: &[&[u8]]) {
        self.is_unbounded |= self.add_command(db, words, 0).is_none();
    }

    fn add_key(&mut self, db: usize, key: &[u8], usage: Usage) {
        if !is_replay_state(key) && key != SCRATCH_KEY {
            let key = self.keys.entry((db, key.into())).or_default();
            key.usage = key.usage.max(usage);
            key.is_checked |= usage != Usage::Adds;
        }
    }

    /// This and the next methods return `None` if they cannot tell what may change.
    fn add_command(&mut self, db: &mut usize, words: &[&[u8]], depth: usize) -> Option<()> {
        let words = unwrap_once(Some(words).filter(|words| !words.is_empty())?);
        // The cluster refuses an unknown command.
        let Some(command) = resolve_any(words) else { return Some(()) };

        if command.reads_unnamed_keys(words) {
            self.hazards.insert(Hazard::UnnamedReads);
        }
        if let (Change::Restore, [_, key, _, changed, b"MERGE", base, ..]) = (command.effects.change, words) {
            self.ended_jobs.extend(ended_jobs(&(*db, (*key).into()), base, changed)?);
        }

        match (command.effects.change, words) {
            (_, [b"SELECT", index]) => *db = number(index)?,
            (_, [_, source, rest @ ..]) if command.is_script() => self.add_call(*db, source, rest, depth)?,
            (Change::FlushAll, _) => self.databases.extend([None]),
            (Change::FlushDb, _) => self.databases.extend([Some(*db)]),
            (Change::SwapDb, _) => self.databases.extend(words[1..].iter().map(|index| number(index))),
            _ if command.keys.is_empty() || command.group == Group::Search => {
                self.add_definitions(*db, words)?
            }
            _ => {
                let usage = match command.is_write() {
                    true if is_merged(command, words) => Usage::Adds,
                    true => Usage::Changes,
                    false => Usage::Reads,
                };
                keys_of(words).for_each(|key| self.add_key(*db, key, usage));
                if let Some((other_db, key)) = destination_of(command, words) {
                    self.add_key(other_db, key, Usage::Changes);
                }
            }
        }
        Some(())
    }

    fn add_definitions(&mut self, db: usize, words: &[&[u8]]) -> Option<()> {
        let [name, verb] =
            [0, 1].map(|at| words.get(at).map(|word| word.to_ascii_uppercase()).unwrap_or_default());
        let names = match (&name[..], &verb[..]) {
            (b"ACL", b"SETUSER") => vec![definition_name(USER, words.get(2)?)],
            (b"ACL", b"DELUSER") => words[2..].iter().map(|user| definition_name(USER, user)).collect(),
            (b"CONFIG", b"SET") => {
                words[2..].iter().step_by(2).map(|name| definition_name(SETTING, name)).collect()
            }
            (b"FUNCTION", b"DELETE") => vec![definition_name(LIBRARY, words.get(2)?)],
            (b"FUNCTION", b"LOAD") => {
                let mut shebang = words.last()?.split(u8::is_ascii_whitespace);
                vec![definition_name(LIBRARY, shebang.find_map(|word| word.strip_prefix(b"name="))?)]
            }
            (b"ACL" | b"FUNCTION", _) | (b"SCRIPT", b"FLUSH") => return None,
            // DD deletes the documents too.
            (b"FT.DROPINDEX", _) if words.len() > 2 => return None,
            (b"FT.DROPINDEX", _) => vec![index_name(db, words.get(1)?), aliases_name(db, words[1])],
            _ if name.starts_with(b"FT.") => vec![index_name(db, words.get(1)?)],
            _ => Vec::new(),
        };
        self.definitions.extend(names.into_iter().map(|name| (name, Base::Unknown)));
        Some(())
    }

    /// `args` start with the number of keys.
    fn add_call(&mut self, mut db: usize, source: &[u8], mut args: &[&[u8]], depth: usize) -> Option<()> {
        let keys = take_counted(&mut args).filter(|_| depth < DEPTH_MAX)?;
        if let Some(mut table) = source.strip_prefix(SCRIPT_START) {
            return self.add_guarded(db, &take_functions(&mut table, 0)?, args, depth + 1);
        }
        if let Some(mut table) = source.strip_prefix(VOID_SCRIPT_START) {
            return self.add_joined(&take_functions(&mut table, 0)?, args, depth + 1);
        }

        if source == MERGE_UNLESS_SKIPPED {
            self.ended_jobs.extend(ended_jobs(&(db, (*keys.first()?).into()), args.get(1)?, args[0])?);
            self.needs.extend(args.iter().skip(3).step_by(2).filter_map(|word| number::<usize>(word)));
        }

        let is_additive = |at: usize| Some(lookup(args.get(at)?)?.has(Props::ADDITIVE));
        let is_merged = match source {
            IF_KNOWN => return self.add_command(&mut db, args, depth + 1),
            KEEP_TTL => return self.add_command(&mut db, args.get(1..)?, depth + 1),
            WRITE => is_additive(3)?,
            WRITE_CHECKED => is_additive(number::<usize>(args.get(3)?)?.checked_add(4)?)?,
            HOLD | RESUME_TTL | REVIVE | MERGE_UNLESS_SKIPPED | REPLACE_OR_MERGE | ADD_ENTRY
            | RESTORE_IF_EXPIRED => true,
            _ if source == EXECUTE.as_bytes() => is_additive(1)?,
            _ => source.starts_with(PRELUDE) || source == CREATE,
        };
        keys.iter()
            .for_each(|key| self.add_key(db, key, if is_merged { Usage::Adds } else { Usage::Changes }));
        (!keys.is_empty()).then_some(())
    }

    /// Decodes the arguments of [`RUN_STEPS`].
    fn add_guarded(
        &mut self,
        mut db: usize,
        functions: &[&[u8]],
        mut steps: &[&[u8]],
        depth: usize,
    ) -> Option<()> {
        let function = |index: &[u8]| functions.get(number::<usize>(index)?.checked_sub(1)?).copied();
        loop {
            match take_counted(&mut steps)? {
                [b"ELSE"] => break,
                [b"IF" | b"OR", index, _, _, additions @ ..] if function(index)? == HAS_ANY => {
                    self.needs.extend(additions.iter().filter_map(|word| number::<usize>(word)));
                }
                [b"IF", index, _, request @ ..] if function(index)? == IS_NEW_REQUEST => {
                    self.request = request_of(request)
                }
                [b"IF" | b"OR", ..] => {}
                [b"CALL", index, args @ ..] => self.add_call(db, function(index)?, args, depth)?,
                words => self.add_command(&mut db, words, depth)?,
            }
        }

        while let Some(step) = take_counted(&mut steps) {
            if let [b"CALL", index, _, _, addition] = step
                && function(index)? == SKIP
            {
                self.additions.push(number(addition)?);
            }
        }
        Some(())
    }

    /// The arguments are a request, a count, and commands. Each follows its database and its length, and may
    /// name a function by number.
    fn add_joined(&mut self, functions: &[&[u8]], args: &[&[u8]], depth: usize) -> Option<()> {
        self.request = request_of(args.get(..4)?);
        let mut rest = args.get(5..)?;
        while let Some(db) = rest.split_off_first() {
            let mut db = number(db)?;
            let words = take_counted(&mut rest)?;
            match number::<usize>(words.first()?) {
                Some(index) => self.add_call(
                    db,
                    functions.get(index.checked_sub(1)?)?,
                    &[&[&b"1"[..]], &words[1..]].concat(),
                    depth,
                )?,
                None => self.add_command(&mut db, words, depth)?,
            }
        }
        Some(())
    }
}

//! Infers the [`Footprint`] of a write from its commands. That is all that the files of releases up to 0.2.0
//! offer.
//!
//! It decodes the scripts that those files have. Any other script counts as a change of its keys.

use memchr::memmem::find;
use quorate_resp::{Decoder, Limits};

use super::guard::{FUNCTION_START, SCRIPT_START};
use super::replay::jobs::{ended_jobs, owners};
use super::scripts::{
    CREATE_GROUP, EXECUTE, HAS_ANY, HOLD, IS_AT, IS_NEW_REQUEST, IS_OPEN, KEEP_TTL, MERGE_UNLESS_SKIPPED,
    REPLACE_OR_MERGE, RESUME_TTL, REVIVE, RUN_STEPS, SKIP, STREAM_PRELUDE,
};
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

/// Parses a decimal number.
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
        let (function, rest) = body.split_at(function_len(body, depth)?);
        functions.push(function);

        let rest = rest.strip_prefix(b" end")?;
        *source = rest.strip_prefix(b", ").unwrap_or(rest);
    }
    *source = source.strip_prefix(b"} ")?;
    Some(functions)
}

/// The length of the source with which the body of a function in such a table begins.
fn function_len(body: &[u8], depth: usize) -> Option<usize> {
    // A nested script has the separators too, so it is parsed.
    if depth < DEPTH_MAX
        && let Some(mut nested) = body.strip_prefix(SCRIPT_START)
    {
        take_functions(&mut nested, depth + 1)?;
        let rest = nested.strip_prefix(RUN_STEPS)?;
        return Some(body.len() - rest.len());
    }

    let separators = [" end, function(KEYS", " end, } ", " end} "];
    separators.iter().filter_map(|separator| find(body, separator.as_bytes())).min()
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

/// Whether a script only adds to its keys, or merges into them without removing anything newer. `None` if its
/// arguments are not those that its Lua file describes.
fn is_merged_script(source: &[u8], args: &[&[u8]]) -> Option<bool> {
    let is_additive_at = |at: usize| Some(lookup(args.get(at)?)?.has(Props::ADDITIVE));
    match source {
        EXECUTE => is_additive_at(1),
        WRITE => is_additive_at(3),
        WRITE_CHECKED => {
            let check_words = number::<usize>(args.get(3)?)?;
            is_additive_at(check_words.checked_add(4)?)
        }
        HOLD | RESUME_TTL | REVIVE | RESTORE_IF_EXPIRED => Some(true),
        MERGE_UNLESS_SKIPPED | REPLACE_OR_MERGE | ADD_ENTRY | CREATE_GROUP => Some(true),
        _ => Some(source.strip_prefix(STREAM_PRELUDE).is_some_and(|rest| rest.starts_with(b" "))),
    }
}

/// Whether a rule of ACL SETUSER can only take access away.
fn only_revokes(rule: &[u8]) -> bool {
    const WORDS: [&str; 7] =
        ["off", "reset", "resetkeys", "resetchannels", "resetpass", "nocommands", "clearselectors"];
    matches!(rule, [b'-' | b'<' | b'!', ..])
        || WORDS.iter().any(|word| rule.eq_ignore_ascii_case(word.as_bytes()))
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
        for words in commands {
            footprint.add(&mut db, &slices(words));
        }
        if let [only] = commands {
            footprint.set_role(&slices(only));
        }
        footprint
    }

    /// The footprint of commands in RESP, each with its database.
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

    /// Recognizes the writes that clean up after a replay.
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

    /// Adds a key, unless it is one of the replay's own.
    fn add_key(&mut self, db: usize, key: &[u8], usage: Usage) {
        if !is_replay_state(key) && key != SCRATCH_KEY {
            let key = self.keys.entry((db, key.into())).or_default();
            key.usage = key.usage.max(usage);
            key.is_checked |= usage != Usage::Adds;
        }
    }

    /// Adds a command within `depth` scripts. `None` if it cannot tell what may change.
    fn add_command(&mut self, db: &mut usize, words: &[&[u8]], depth: usize) -> Option<()> {
        if words.is_empty() {
            return None;
        }
        let words = unwrap_once(words);
        // The cluster refuses an unknown command.
        let Some(command) = resolve_any(words) else { return Some(()) };

        if command.reads_unnamed_keys(words) {
            self.hazards.insert(Hazard::UnnamedReads);
        }
        if let (Change::Restore, [_, key, _, changed, b"MERGE", base, ..]) = (command.effects.change, words) {
            self.ended_jobs.extend(ended_jobs(&(*db, (*key).into()), base, changed)?);
            self.job_owners.extend(owners(base));
        }
        if let (Change::Restore, [_, _, _, payload, ..]) = (command.effects.change, words) {
            self.job_owners.extend(owners(payload));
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
            _ => self.add_keys(*db, command, words),
        }
        Some(())
    }

    /// Adds the keys that a command names.
    fn add_keys(&mut self, db: usize, command: &Command, words: &[&[u8]]) {
        let usage = if !command.is_write() {
            Usage::Reads
        } else if is_merged(command, words) {
            Usage::Adds
        } else {
            Usage::Changes
        };
        for key in keys_of(words) {
            self.add_key(db, key, usage);
        }

        if let Some((other_db, key)) = destination_of(command, words) {
            self.add_key(other_db, key, Usage::Changes);
        }
    }

    /// Adds the users, settings, libraries and indexes that a command changes. `None` if it may change
    /// something that it does not name.
    fn add_definitions(&mut self, db: usize, words: &[&[u8]]) -> Option<()> {
        let [name, verb] =
            [0, 1].map(|at| words.get(at).map(|word| word.to_ascii_uppercase()).unwrap_or_default());
        let names = match (&name[..], &verb[..]) {
            (b"ACL", b"SETUSER") => {
                let user = definition_name(USER, words.get(2)?);
                self.grants_access |= !words[3..].iter().all(|rule| only_revokes(rule));
                vec![user]
            }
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

    /// Adds the call of a script. `args` start with the number of keys. `None` if it cannot tell what may
    /// change.
    fn add_call(&mut self, mut db: usize, source: &[u8], mut args: &[&[u8]], depth: usize) -> Option<()> {
        let keys = take_counted(&mut args).filter(|_| depth < DEPTH_MAX)?;

        // The scripts that only execute their arguments.
        if let Some(mut table) = source.strip_prefix(SCRIPT_START) {
            return self.add_guarded(db, &take_functions(&mut table, 0)?, args, depth + 1);
        }
        if let Some(mut table) = source.strip_prefix(VOID_SCRIPT_START) {
            return self.add_joined(&take_functions(&mut table, 0)?, args, depth + 1);
        }
        match source {
            IF_KNOWN => return self.add_command(&mut db, args, depth + 1),
            KEEP_TTL => return self.add_command(&mut db, args.get(1..)?, depth + 1),
            _ => {}
        }

        if source == MERGE_UNLESS_SKIPPED {
            let queue = (db, (*keys.first()?).into());
            let [changed, base, ..] = args else { return None };
            self.ended_jobs.extend(ended_jobs(&queue, base, changed)?);
            self.job_owners.extend([base, changed].into_iter().flat_map(|payload| owners(payload)));

            let additions = args.iter().skip(3).step_by(2);
            self.needs.extend(additions.filter_map(|word| number::<usize>(word)));
        }

        let usage = if is_merged_script(source, args)? { Usage::Adds } else { Usage::Changes };
        for key in keys {
            self.add_key(db, key, usage);
        }
        // A script without keys may change any.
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

        // The conditions and the effects.
        loop {
            match take_counted(&mut steps)? {
                [b"ELSE"] => break,
                [b"IF" | b"OR", index, _, _, additions @ ..] if function(index)? == HAS_ANY => {
                    self.needs.extend(additions.iter().filter_map(|word| number::<usize>(word)));
                }
                [b"IF", index, _, request @ ..] if function(index)? == IS_NEW_REQUEST => {
                    self.request = request_of(request)
                }
                [b"IF" | b"OR", index, _, key, ..] if matches!(function(index)?, IS_OPEN | IS_AT) => {
                    self.acknowledged.insert((db, (*key).into()));
                }
                [b"IF" | b"OR", ..] => {}
                [b"CALL", index, args @ ..] => self.add_call(db, function(index)?, args, depth)?,
                words => self.add_command(&mut db, words, depth)?,
            }
        }

        // The steps for a skipped write name its additions.
        while let Some(step) = take_counted(&mut steps) {
            if let [b"CALL", index, _, _, addition] = step
                && function(index)? == SKIP
            {
                self.additions.push(number(addition)?);
            }
        }
        Some(())
    }

    /// Decodes the arguments of the script in which release 0.2.0 has joined void effects: a request, a
    /// count, and commands. Each follows its database and its length, and may name a function by number.
    fn add_joined(&mut self, functions: &[&[u8]], args: &[&[u8]], depth: usize) -> Option<()> {
        self.request = request_of(args.get(..4)?);

        let mut rest = args.get(5..)?;
        while let Some(db) = rest.split_off_first() {
            let mut db = number(db)?;
            let words = take_counted(&mut rest)?;
            let (name, key_and_args) = words.split_first()?;

            if let Some(index) = number::<usize>(name) {
                let source = functions.get(index.checked_sub(1)?)?;
                self.add_call(db, source, &[&[&b"1"[..]], key_and_args].concat(), depth)?;
            } else {
                self.add_command(&mut db, words, depth)?;
            }
        }
        Some(())
    }
}

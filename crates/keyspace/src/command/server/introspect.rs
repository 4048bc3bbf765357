//! `COMMAND` and its subcommands. All replies are derived from the command table.

use quorate_data::{
    error::CommandError,
    glob::Glob,
    level::{Behaviour, NEWEST, behaviour},
};

use crate::command::invoke::context::ReadCtx;
use crate::command::lookup::{lookup, lookup_session_only, subcommand};
use crate::command::reply::Reply;
use crate::command::routing::unwrap_once;
use crate::command::spec::variable_flags::{declared_flags, flags_by_arguments};
use crate::command::{
    ALWAYS_KNOWN_LEVEL, Argument, ArgumentFlags, BeginSearch, Command, FindKeys, Flags, KeyFlags,
    KeyPositions, KeySpec, table,
};

type Outcome = Result<(), CommandError>;

const INVALID_COMMAND: CommandError = CommandError::fixed("ERR Invalid command specified");

/// The cluster version that is reported. Outside of the log, the key flags are always the newest, which the
/// session enforces.
fn reported_level(ctx: &ReadCtx<'_>) -> &'static Behaviour {
    let level = ctx.keyspace.level();
    match ctx.is_node_local() {
        // Clients cache the table, so a node without any state omits nothing.
        true if ctx.keyspace.index() == 0 => behaviour(NEWEST),
        true => behaviour(level.level.max(ALWAYS_KNOWN_LEVEL)),
        false => level,
    }
}

/// Whether COMMAND reports a command at a cluster version. The release of version 6 reports its own commands
/// at version 5, too.
fn is_listed(command: &Command, level: &Behaviour) -> bool {
    command.level <= level.level.max(6)
}

/// The commands that COMMAND reports.
fn listed(level: &Behaviour) -> impl Iterator<Item = &'static Command> {
    let of_sessions = table::session_only().filter(|_| level.has_newer_options);
    table::all().filter(|command| is_listed(command, level)).chain(of_sessions)
}

fn subcommands_of(command: &Command, level: &Behaviour) -> Vec<&'static Command> {
    command.listed_subcommands().iter().filter(|sub| is_listed(sub, level)).collect()
}

/// `COMMAND`
pub(crate) fn command(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.array(listed(reported_level(ctx)).count());
    for command in listed(reported_level(ctx)) {
        info(Some(command), reported_level(ctx), reply);
    }
    Ok(())
}

/// `COMMAND COUNT`
pub(crate) fn command_count(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(listed(reported_level(ctx)).count());
    Ok(())
}

/// `COMMAND INFO [name ...]`
pub(crate) fn command_info(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.args.len() == 2 {
        return command(ctx, reply);
    }
    reply.array(ctx.args.len() - 2);
    for name in &ctx.args[2..] {
        info(by_full_name(name, reported_level(ctx)), reported_level(ctx), reply);
    }
    Ok(())
}

/// `COMMAND DOCS [name ...]`
pub(crate) fn command_docs(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let level = reported_level(ctx);
    let commands: Vec<&Command> = match &ctx.args[2..] {
        [] => listed(level).collect(),
        names => names.iter().filter_map(|name| by_full_name(name, level)).collect(),
    };
    reply.map(commands.len());
    for command in commands {
        docs(command, level, reply);
    }
    Ok(())
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`
pub(crate) fn command_list(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let mut pattern = None;
    let wanted: &dyn Fn(&Command) -> bool = match ctx.args {
        [_, _] => &|_| true,
        [_, _, by, what, value] if by.eq_ignore_ascii_case(b"filterby") => {
            match what.to_ascii_lowercase().as_slice() {
                b"module" => &|command| {
                    command.group.module().is_some_and(|name| value.eq_ignore_ascii_case(name.as_bytes()))
                },
                b"aclcat" => &|command| {
                    let mut names = command.all_categories().iter_names();
                    names.any(|(name, _)| value.eq_ignore_ascii_case(name.as_bytes()))
                },
                b"pattern" => {
                    pattern = Some(Glob::ignoring_case(value));
                    &|_| true
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let level = reported_level(ctx);
    let every =
        listed(level).flat_map(|command| std::iter::once(command).chain(subcommands_of(command, level)));
    let mut names = Vec::new();
    for name in every.filter(|command| wanted(command)).map(|command| command.name) {
        if pattern.as_ref().map_or(Ok(true), |pattern| pattern.matches(name.as_bytes()))? {
            names.push(name);
        }
    }
    reply.array(names.len());
    for name in names {
        reply.bulk(name.as_bytes());
    }
    Ok(())
}

/// `COMMAND GETKEYS command [arg ...]`
pub(crate) fn command_getkeys(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = unwrap_once(&ctx.args[2..]);
    let found = described_keys(args, reported_level(ctx))?;
    reply.array(found.len());
    for (key, _) in found {
        reply.bulk(key);
    }
    Ok(())
}

/// `COMMAND GETKEYSANDFLAGS command [arg ...]`
pub(crate) fn command_getkeysandflags(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = unwrap_once(&ctx.args[2..]);
    let found = described_keys(args, reported_level(ctx))?;
    reply.array(found.len());
    for (key, flags) in found {
        reply.array(2);
        reply.bulk(key);
        key_flags(flags, reply);
    }
    Ok(())
}

/// The keys of a command line, with their flags. If keys are optional for the command and cannot be found,
/// the list is empty.
fn described_keys<'a>(
    args: &[&'a [u8]],
    level: &Behaviour,
) -> Result<Vec<(&'a [u8], KeyFlags)>, CommandError> {
    let command = described_command(args, level)?;
    let by_arguments = flags_by_arguments(command, args, level);
    let mut found = Vec::new();
    for (index, spec) in command.keys.iter().enumerate() {
        let mut positions = KeyPositions::new();
        match spec.positions(args, level, &mut positions) {
            Err(_) if command.flags.contains(Flags::NO_MANDATORY_KEYS) => return Ok(Vec::new()),
            result => result?,
        }
        let mut flags = by_arguments.unwrap_or_else(|| declared_flags(command, index, level));
        if level.follows_redis_8_8 {
            // INCOMPLETE describes the specification, not a key that was found.
            flags.remove(KeyFlags::INCOMPLETE);
        }
        found.extend(positions.into_iter().map(|i| (args[i], flags)));
    }
    Ok(found)
}

/// `COMMAND HELP`
pub(crate) fn command_help(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    help("command", reply);
    Ok(())
}

/// Writes the `HELP` reply of a container command from the table. Writes nothing if there is no such
/// container.
pub fn help(container: &str, reply: &mut Reply<'_>) {
    let Some(container) = lookup(container.as_bytes()) else { return };
    reply.array(1 + 2 * container.subcommands.len());
    let name = container.name.to_ascii_uppercase();
    reply.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for sub in container.subcommands {
        reply.simple(&usage(sub));
        reply.simple(&format!("    {}", sub.summary));
    }
}

/// The syntax of a command, such as `GETEX key [EX seconds | ...]`. A subcommand is shown without its
/// container.
#[must_use]
pub fn usage(command: &Command) -> String {
    let mut text = command.short_name().to_ascii_uppercase();
    for argument in command.arguments {
        text.push(' ');
        text.push_str(&argument_usage(argument));
    }
    text
}

fn argument_usage(argument: &Argument) -> String {
    let inner: Vec<String> = argument.arguments.iter().map(argument_usage).collect();
    let mut text = match argument.kind {
        "pure-token" => argument.token.to_owned(),
        "oneof" => inner.join(" | "),
        "block" => inner.join(" "),
        _ => argument.name.to_owned(),
    };
    if !argument.token.is_empty() && argument.kind != "pure-token" {
        text = format!("{} {text}", argument.token);
    }
    let optional = argument.flags.contains(ArgumentFlags::OPTIONAL);
    if argument.kind == "oneof" && !optional {
        text = format!("<{text}>");
    }
    if argument.flags.contains(ArgumentFlags::MULTIPLE) {
        text = format!("{text} [{text} ...]");
    }
    if optional { format!("[{text}]") } else { text }
}

/// Resolves the command that GETKEYS asks about.
fn described_command(args: &[&[u8]], level: &Behaviour) -> Result<&'static Command, CommandError> {
    const WRONG_ARITY: CommandError =
        CommandError::fixed("ERR Invalid number of arguments specified for command");
    const NO_KEYS: CommandError = CommandError::fixed("ERR The command has no key arguments");
    let known = args.first().and_then(|name| lookup(name)).filter(|command| command.is_known_at(level));
    let mut command = known.ok_or(INVALID_COMMAND)?;
    if let (false, Some(word)) = (command.subcommands.is_empty(), args.get(1)) {
        command = subcommand(command, word).ok_or(INVALID_COMMAND)?;
    }
    let is_no_key = |spec: &KeySpec| level.follows_redis_8_8 && spec.flags.contains(KeyFlags::NOT_KEY);
    if command.keys.iter().all(is_no_key) {
        return Err(NO_KEYS);
    }
    if command.accepts_arg_count(args.len()) { Ok(command) } else { Err(WRONG_ARITY) }
}

/// Looks up a name such as `get` or `config|get`.
fn by_full_name(name: &[u8], level: &Behaviour) -> Option<&'static Command> {
    let found = match name.iter().position(|&b| b == b'|') {
        None => lookup(name).or_else(|| lookup_session_only(name).filter(|_| level.has_newer_options)),
        Some(bar) => subcommand(lookup(&name[..bar])?, &name[bar + 1..]),
    };
    found.filter(|command| is_listed(command, level))
}

pub(crate) fn info(command: Option<&Command>, level: &Behaviour, reply: &mut Reply<'_>) {
    let Some(command) = command else {
        reply.null();
        return;
    };
    reply.array(10);
    reply.bulk(command.name.as_bytes());
    reply.int(command.arity.into());
    // Redis has this flag but does not report it.
    let flags = command.flags.difference(Flags::MAY_REPLICATE);
    let of_module = command.group.module().map(|_| "module".to_owned());
    names(flags.iter_names().map(|(name, _)| name.to_ascii_lowercase()).chain(of_module), reply);
    let (first, last, step) = legacy_range(command.keys);
    reply.int(first);
    reply.int(last);
    reply.int(step);
    names(
        command.all_categories().iter_names().map(|(name, _)| format!("@{}", name.to_ascii_lowercase())),
        reply,
    );
    reply.array(command.tips.len());
    for tip in command.tips {
        reply.bulk(tip.as_bytes());
    }
    reply.array(command.keys.len());
    for (index, spec) in command.keys.iter().enumerate() {
        key_spec(&KeySpec { flags: declared_flags(command, index, level), ..*spec }, reply);
    }
    let subcommands = subcommands_of(command, level);
    reply.array(subcommands.len());
    for sub in subcommands {
        info(Some(sub), level, reply);
    }
}

/// Writes a set of simple strings.
fn names(names: impl Iterator<Item = String>, reply: &mut Reply<'_>) {
    let names: Vec<String> = names.collect();
    reply.set(names.len());
    for name in names {
        reply.simple(&name);
    }
}

fn key_flags(flags: KeyFlags, reply: &mut Reply<'_>) {
    // RO, RW, OW and RM are upper case, all other flags lower case.
    let letters = |name: &str| if name.len() == 2 { name.to_owned() } else { name.to_ascii_lowercase() };
    names(flags.iter_names().map(|(name, _)| letters(name)), reply);
}

fn key_spec(spec: &KeySpec, reply: &mut Reply<'_>) {
    let text = |reply: &mut Reply<'_>, name: &str| reply.bulk(name.as_bytes());
    let number = |reply: &mut Reply<'_>, name: &str, n: i64| {
        reply.bulk(name.as_bytes());
        reply.int(n);
    };
    reply.map(3);
    text(reply, "flags");
    key_flags(spec.flags, reply);
    text(reply, "begin_search");
    reply.map(2);
    text(reply, "type");
    match spec.begin {
        BeginSearch::Index(i) | BeginSearch::CustomIndex(i, _) => {
            text(reply, "index");
            text(reply, "spec");
            reply.map(1);
            number(reply, "index", i as i64);
        }
        BeginSearch::CustomKeyword(word, from, _) => keyword(word, from, reply),
        BeginSearch::Custom(_) | BeginSearch::CustomVersioned(..) => unknown(reply),
    }
    text(reply, "find_keys");
    reply.map(2);
    text(reply, "type");
    match spec.find {
        _ if matches!(spec.begin, BeginSearch::Custom(_) | BeginSearch::CustomVersioned(..)) => {
            unknown(reply)
        }
        FindKeys::Range { last, step } => {
            text(reply, "range");
            text(reply, "spec");
            reply.map(3);
            number(reply, "lastkey", last.into());
            number(reply, "keystep", step as i64);
            number(reply, "limit", 0);
        }
        FindKeys::Part { parts, step } => {
            text(reply, "range");
            text(reply, "spec");
            reply.map(3);
            number(reply, "lastkey", -1);
            number(reply, "keystep", step as i64);
            number(reply, "limit", parts as i64);
        }
        FindKeys::KeyNum { number: at, first, step } => {
            text(reply, "keynum");
            text(reply, "spec");
            reply.map(3);
            number(reply, "keynumidx", at as i64);
            number(reply, "firstkey", first as i64);
            number(reply, "keystep", step as i64);
        }
    }
}

/// Writes a `keyword` search specification.
fn keyword(word: &str, from: i64, reply: &mut Reply<'_>) {
    reply.bulk(b"keyword");
    reply.bulk(b"spec");
    reply.map(2);
    reply.bulk(b"keyword");
    reply.bulk(word.as_bytes());
    reply.bulk(b"startfrom");
    reply.int(from);
}

/// Writes an `unknown` search specification, which clients cannot evaluate.
fn unknown(reply: &mut Reply<'_>) {
    reply.bulk(b"unknown");
    reply.bulk(b"spec");
    reply.map(0);
}

/// First key, last key and step, for clients that predate key specifications. Zeros if the keys cannot be
/// described that way.
fn legacy_range(specs: &[KeySpec]) -> (i64, i64, i64) {
    let mut whole = (0, 0, 0);
    for spec in specs {
        let (BeginSearch::Index(first) | BeginSearch::CustomIndex(first, _), FindKeys::Range { last, step }) =
            (spec.begin, spec.find)
        else {
            continue;
        };
        let (first, step) = (first as i64, step as i64);
        let last = if last < 0 { last.into() } else { first + i64::from(last) };
        whole = match whole {
            (0, ..) => (first, last, step),
            (begin, end, 1) if end == first - 1 && step == 1 => (begin, last, 1),
            unconnected => unconnected,
        };
    }
    whole
}

pub(crate) fn docs(command: &Command, level: &Behaviour, reply: &mut Reply<'_>) {
    let subcommands = subcommands_of(command, level);
    reply.bulk(command.name.as_bytes());
    let module = command.group.module();
    let more = [module.is_some(), !command.arguments.is_empty(), !subcommands.is_empty()];
    reply.map(4 + more.into_iter().filter(|&there| there).count());
    let group = module.map_or(command.group.name(), |_| "module");
    let summary = command.old_summary.filter(|_| !level.has_module_types).unwrap_or(command.summary);
    let fields = [
        ("summary", summary),
        ("since", command.since),
        ("group", group),
        ("complexity", command.complexity),
    ];
    for (name, text) in fields.into_iter().chain(module.map(|name| ("module", name))) {
        reply.bulk(name.as_bytes());
        reply.bulk(text.as_bytes());
    }
    if !command.arguments.is_empty() {
        reply.bulk(b"arguments");
        arguments(command.arguments, level, reply);
    }
    if !subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map(subcommands.len());
        for sub in subcommands {
            docs(sub, level, reply);
        }
    }
}

fn arguments(list: &[Argument], level: &Behaviour, reply: &mut Reply<'_>) {
    let list = list.iter().filter(|argument| argument.level <= level.level);
    reply.array(list.clone().count());
    for argument in list {
        let is_group = !argument.arguments.is_empty();
        let has_flags = !argument.flags.is_empty();
        let fields = [
            true,
            true,
            !is_group,
            argument.key_spec.is_some(),
            !argument.token.is_empty(),
            has_flags,
            is_group,
        ];
        reply.map(fields.into_iter().filter(|&there| there).count());
        let text = |reply: &mut Reply<'_>, name: &str, value: &str| {
            reply.bulk(name.as_bytes());
            reply.bulk(value.as_bytes());
        };
        text(reply, "name", argument.name);
        text(reply, "type", argument.kind);
        if !is_group {
            text(reply, "display_text", argument.name);
        }
        if let Some(i) = argument.key_spec {
            reply.bulk(b"key_spec_index");
            reply.int(i.into());
        }
        if !argument.token.is_empty() {
            text(reply, "token", argument.token);
        }
        if has_flags {
            reply.bulk(b"flags");
            names(argument.flags.iter_names().map(|(name, _)| name.to_ascii_lowercase()), reply);
        }
        if is_group {
            reply.bulk(b"arguments");
            arguments(argument.arguments, level, reply);
        }
    }
}

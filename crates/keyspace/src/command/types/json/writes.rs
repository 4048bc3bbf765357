//! The commands that change a JSON document.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;
use quorate_data::types::json::{Condition, Dialect, Document, Editor, Kind, Path, Steps, Write, Written};

use super::{LEGACY_ROOT, NO_SUCH_PATH, Outcome, integer, put_number, refuse_unsupported};
use crate::command::JsonWrite;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

/// Defines the handlers of the writes of one key, each with its notification.
macro_rules! handlers {
    ($($name:ident: $write:ident,)*) => {$(
        pub(crate) fn $name(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
            execute(ctx, reply, steps, JsonWrite::$write, concat!("json.", stringify!($name)))
        }
    )*};
}

handlers! {
    set: Set,
    merge: Merge,
    del: Delete,
    clear: Clear,
    toggle: Toggle,
    numincrby: Increment,
    nummultby: Multiply,
    strappend: AppendText,
    arrappend: Append,
    arrinsert: Insert,
    arrpop: Pop,
    arrtrim: Trim,
}

/// Parses the arguments after the key.
fn parse<'a>(
    command: JsonWrite,
    args: &[&'a [u8]],
    dialect: Dialect,
    steps: &mut Steps,
) -> Outcome<(Path<'a>, Write)> {
    let (path, rest) = match args {
        [_] if command == JsonWrite::AppendText => (LEGACY_ROOT, args),
        [path, rest @ ..] => (*path, rest),
        [] => (LEGACY_ROOT, args),
    };
    let path = Path::parse_within(path, dialect, steps)?;
    let number = |text| match Document::parse(text)?.root().kind() {
        Kind::Number(number) => Ok(number),
        _ => Err(CommandError::fixed("ERR the value is not a JSON number")),
    };
    let write = match (command, rest) {
        (JsonWrite::Set | JsonWrite::SetMany, [json, options @ ..]) => {
            Write::Set(Document::parse(json)?, condition(options)?)
        }
        (JsonWrite::Merge, [json]) => Write::Merge(Document::parse(json)?),
        (JsonWrite::Delete, []) => Write::Delete,
        (JsonWrite::Clear, []) => Write::Clear,
        (JsonWrite::Toggle, []) => Write::Toggle,
        (JsonWrite::Increment, [by]) => Write::Increment(number(by)?),
        (JsonWrite::Multiply, [by]) => Write::Multiply(number(by)?),
        (JsonWrite::AppendText, [json]) => match Document::parse(json)? {
            suffix if matches!(suffix.root().kind(), Kind::String(_)) => Write::AppendText(suffix),
            _ => return Err(CommandError::fixed("ERR the value is not a JSON string")),
        },
        (JsonWrite::Append, elements) => Write::Insert(None, Document::parse_elements(elements)?),
        (JsonWrite::Insert, [index, elements @ ..]) => {
            Write::Insert(Some(integer(index)?), Document::parse_elements(elements)?)
        }
        (JsonWrite::Pop, []) => Write::Pop(-1),
        (JsonWrite::Pop, [index]) => Write::Pop(integer(index)?),
        (JsonWrite::Trim, [start, stop]) => Write::Trim(integer(start)?, integer(stop)?),
        _ => return Err(unknown_options(args)),
    };
    Ok((path, write))
}

fn condition(options: &[&[u8]]) -> Outcome<Condition> {
    match options {
        [] => Ok(Condition::Always),
        [word] if word.eq_ignore_ascii_case(b"nx") => Ok(Condition::Missing),
        [word] if word.eq_ignore_ascii_case(b"xx") => Ok(Condition::Exists),
        _ => Err(unknown_options(options)),
    }
}

fn unknown_options(args: &[&[u8]]) -> CommandError {
    args.iter().find_map(|word| refuse_unsupported(word).err()).unwrap_or(CommandError::SYNTAX)
}

fn execute(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    steps: &mut Steps,
    command: JsonWrite,
    event: &'static str,
) -> Outcome {
    let key = ctx.arg(1);
    let mut editor = Editor::new(ctx.get_json(key)?);
    let (path, write) = parse(command, &ctx.args[2..], Dialect::of(ctx.keyspace.level()), steps)?;
    let results = editor.write(&path, &write, steps)?;
    put_results(reply, &write, &results, path.is_legacy())?;
    store(ctx, key, editor, event);
    Ok(())
}

fn store(ctx: &mut WriteCtx<'_>, key: &[u8], editor: Editor, event: &'static str) {
    if !editor.is_changed() {
        return;
    }
    match editor.into_document() {
        None => _ = ctx.remove(key),
        Some(new) => {
            let old_bytes = ctx.peek(key).map_or(0, |old| old.size().bytes);
            let added = (new.byte_len() as u64).saturating_sub(old_bytes);
            ctx.keyspace.charge_bytes(added, added);
            match ctx.modify_json(key) {
                Ok(Some(document)) => *document = new,
                _ => ctx.set(key, new, Expiry::Clear),
            }
        }
    }
    ctx.notify(NotifyFlags::MODULE, event, key);
}

/// `JSON.MSET key path json [key path json ...]`
pub(crate) fn mset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    let (triples, []) = ctx.args[1..].as_chunks::<3>() else {
        return Err(CommandError::wrong_arity("json.mset"));
    };
    let editors = triples.iter().map(|[key, ..]| Ok((*key, Editor::new(ctx.get_json(key)?))));
    let mut editors = editors.collect::<Outcome<BTreeMap<_, _>>>()?;
    for [key, args @ ..] in triples {
        let (path, write) = parse(JsonWrite::SetMany, args, Dialect::of(ctx.keyspace.level()), steps)?;
        if editors.get_mut(key).expect("each key has an editor").write(&path, &write, steps)?.is_empty() {
            return Err(NO_SUCH_PATH);
        }
    }
    for (key, editor) in triples.iter().filter_map(|[key, ..]| editors.remove_entry(key)) {
        store(ctx, key, editor, "json.mset");
    }
    reply.ok();
    Ok(())
}

/// Repeats a command that has only one key in an editor.
pub(crate) fn repeat(
    command: JsonWrite,
    args: &[&[u8]],
    dialect: Dialect,
    editor: &mut Editor,
    steps: &mut Steps,
) -> Outcome {
    let width = if command == JsonWrite::SetMany { 3 } else { args.len() };
    for part in args[1..].chunks(width) {
        let (path, write) = parse(command, &part[1..], dialect, steps)?;
        editor.write(&path, &write, steps)?;
    }
    Ok(())
}

/// A legacy path gets the result of the last match to which the write applies.
fn put_results(reply: &mut Reply<'_>, write: &Write, results: &[Written], is_legacy: bool) -> Outcome {
    let mut applied = results.iter().filter(|result| **result != Written::Skipped);
    let put_all = |reply: &mut Reply<'_>| {
        reply.array(results.len());
        results.iter().for_each(|result| put_result(reply, result));
    };
    match write {
        Write::Set(..) | Write::Merge(_) if results.is_empty() => reply.null(),
        Write::Set(..) | Write::Merge(_) => reply.ok(),
        Write::Delete | Write::Clear => reply.count(applied.count()),
        Write::Increment(_) | Write::Multiply(_) => reply.by_protocol(
            |resp2| match (is_legacy, applied.next_back()) {
                (true, None) => resp2.error(&no_match(write)),
                (true, Some(last)) => resp2.bulk(&numbers_text("", std::slice::from_ref(last), "")),
                (false, _) => resp2.bulk(&numbers_text("[", results, "]")),
            },
            put_all,
        ),
        _ if !is_legacy => put_all(reply),
        _ => match applied.next_back().ok_or_else(|| no_match(write))? {
            Written::Boolean(yes) => reply.bulk(if *yes { b"true" } else { b"false" }),
            last => put_result(reply, last),
        },
    }
    Ok(())
}

fn put_result(reply: &mut Reply<'_>, result: &Written) {
    match result {
        Written::Skipped | Written::Done | Written::Popped(None) => reply.null(),
        Written::Length(len) => reply.count(*len),
        Written::Number(number) => put_number(reply, *number),
        Written::Boolean(yes) => reply.int((*yes).into()),
        Written::Popped(Some(element)) => reply.bulk(&element.to_text()),
    }
}

fn numbers_text(open: &str, results: &[Written], close: &str) -> Vec<u8> {
    let mut text = Vec::from(open);
    for (at, result) in results.iter().enumerate() {
        text.extend((at > 0).then_some(b','));
        if let Written::Number(number) = result { number.put_text(&mut text) } else { text.extend(b"null") }
    }
    text.extend(close.as_bytes());
    text
}

fn no_match(write: &Write) -> CommandError {
    CommandError::fixed(match write {
        Write::Toggle => "ERR Path does not exist or not a bool",
        Write::Increment(_) | Write::Multiply(_) => "ERR Path does not exist or does not contains a number",
        Write::AppendText(_) => "ERR Path does not exist or not a string",
        _ => "ERR Path does not exist or not an array",
    })
}

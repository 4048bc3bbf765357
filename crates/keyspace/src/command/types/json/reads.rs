//! The commands that read a JSON document.

use std::collections::BTreeSet;

use quorate_data::error::CommandError;
use quorate_data::types::json::{
    Dialect, Document, Equality, Format, Kind, NO_SUCH_KEY, Node, Path, Steps, TextWriter,
};
use quorate_data::types::string::STRING_BYTES_MAX;
use smallvec::SmallVec;

use super::{LEGACY_ROOT, NO_SUCH_PATH, Outcome, integer, put_number, refuse_unsupported};
use crate::command::estimates::BYTES_PER_STEP;
use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;
use crate::command::server::introspect;

/// The limit for each option of `JSON.GET`, which repeats it for every value.
const WHITESPACE_BYTES_MAX: usize = 64;

type Matches<'d> = SmallVec<Node<'d>, 1>;

/// The matches of a path; only the first one if `is_legacy`.
fn find<'d>(
    document: &'d Document,
    path: &Path<'_>,
    is_legacy: bool,
    steps: &mut Steps,
) -> Outcome<Matches<'d>> {
    let mut matches = path.find(document.root(), steps)?;
    matches.truncate(if is_legacy { 1 } else { usize::MAX });
    Ok(matches)
}

fn bytes_of(matches: &[Node<'_>]) -> usize {
    matches.iter().map(|node| node.byte_len()).sum()
}

fn put_text(out: &mut TextWriter<'_>, matches: &[Node<'_>], is_legacy: bool) -> Outcome {
    if is_legacy {
        out.value(*matches.first().ok_or(NO_SUCH_PATH)?)
    } else {
        out.array(matches.iter().copied())
    }
}

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [path ...]`
pub(crate) fn get(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    let (format, texts) = parse_get(&ctx.args[2..])?;
    let paths: SmallVec<_, 1> = texts
        .iter()
        .map(|text| Path::parse_within(text, Dialect::of(ctx.keyspace.level()), steps))
        .collect::<Outcome<_>>()?;
    let Some(document) = ctx.get_json(ctx.arg(1))? else {
        reply.null();
        return Ok(());
    };
    let is_legacy = paths.iter().all(Path::is_legacy);
    let found: SmallVec<_, 1> =
        paths.iter().map(|path| find(document, path, is_legacy, steps)).collect::<Outcome<_>>()?;
    let bytes = found.iter().map(|matches| bytes_of(matches)).sum();
    steps.charge_bytes(bytes)?;
    let text = TextWriter::write_within(format, bytes, text_bytes_max(ctx), |out| match &found[..] {
        [matches] => put_text(out, matches, is_legacy),
        _ => {
            let mut seen = BTreeSet::new();
            let members = texts.iter().copied().zip(&found).filter(|(text, _)| seen.insert(*text));
            out.object(members, |out, matches| put_text(out, matches, is_legacy))
        }
    });
    // Whitespace is not among the steps, so a text that fails may have been long.
    if text.as_ref().is_err_and(|error| *error != NO_SUCH_PATH) {
        reply.set_scanned(STRING_BYTES_MAX as u64 / BYTES_PER_STEP);
    }
    reply.bulk(&text?);
    Ok(())
}

type PathTexts<'a> = SmallVec<&'a [u8], 1>;

fn parse_get<'a>(args: &[&'a [u8]]) -> Outcome<(Format<'a>, PathTexts<'a>)> {
    let (mut format, mut paths, mut args) = (Format::default(), PathTexts::new(), args.iter().copied());
    while let Some(word) = args.next() {
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        let options =
            [("indent", &mut format.indent), ("newline", &mut format.newline), ("space", &mut format.space)];
        if let Some((_, setting)) = options.into_iter().find(|(option, _)| is(option)) {
            *setting = args.next().ok_or(CommandError::SYNTAX)?;
            if setting.len() > WHITESPACE_BYTES_MAX {
                return Err(CommandError::fixed("ERR INDENT, NEWLINE and SPACE may have at most 64 bytes"));
            }
        } else if is("format") && args.len() > 0 {
            refuse_unsupported(word)?;
        } else if !is("noescape") {
            paths.push(word);
        }
    }
    paths.extend(paths.is_empty().then_some(LEGACY_ROOT));
    Ok((format, paths))
}

/// `JSON.MGET key [key ...] path`
pub(crate) fn mget(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    let keys = &ctx.args[1..ctx.args.len() - 1];
    let path = Path::parse_within(ctx.arg(keys.len() + 1), Dialect::of(ctx.keyspace.level()), steps)?;
    // An error must not hide a key from the routing of a cross-shard read, so all are looked up first.
    let documents = Vec::from_iter(keys.iter().map(|key| ctx.get_json(key).ok().flatten()));
    reply.array(keys.len());
    for document in documents {
        let matches = document.map(|document| find(document, &path, path.is_legacy(), steps)).transpose()?;
        match matches.filter(|matches| !(path.is_legacy() && matches.is_empty())) {
            None => reply.null(),
            Some(matches) => {
                let bytes = bytes_of(&matches);
                steps.charge_bytes(bytes)?;
                reply.bulk(&TextWriter::write_within(
                    Format::default(),
                    bytes,
                    text_bytes_max(ctx),
                    |out| put_text(out, &matches, path.is_legacy()),
                )?);
            }
        }
    }
    Ok(())
}

/// What the arguments `key [path]` select.
struct Selection<'d, 's> {
    /// `None` if the key is missing.
    matches: Option<Matches<'d>>,
    is_legacy: bool,
    steps: &'s mut Steps,
}

impl<'d, 's> Selection<'d, 's> {
    fn new(ctx: &ReadCtx<'d>, args: &[&[u8]], steps: &'s mut Steps) -> Outcome<Self> {
        if args.len() > 2 {
            return Err(CommandError::SYNTAX);
        }
        let path = Path::parse_within(
            args.get(1).unwrap_or(&LEGACY_ROOT),
            Dialect::of(ctx.keyspace.level()),
            steps,
        )?;
        let is_legacy = path.is_legacy();
        let matches =
            ctx.get_json(args[0])?.map(|document| find(document, &path, is_legacy, steps)).transpose()?;
        Ok(Self { matches, is_legacy, steps })
    }

    /// Treats a legacy path without a match like a missing key.
    fn or_null(mut self) -> Self {
        self.matches.take_if(|matches| self.is_legacy && matches.is_empty());
        self
    }

    /// Replies with `put` for each match that has the `wanted` type, if one is given.
    fn reply(
        self,
        reply: &mut Reply<'_>,
        wanted: Option<&str>,
        put: impl Fn(&mut Reply<'_>, Node<'d>, &mut Steps) -> Outcome,
    ) -> Outcome {
        match (self.matches.as_deref(), self.is_legacy) {
            (None, false) if wanted.is_some() => return Err(NO_SUCH_KEY),
            (None, _) => reply.null(),
            (Some([]), true) => return Err(NO_SUCH_PATH),
            (Some(_), true) => {}
            (Some(matches), false) => reply.array(matches.len()),
        }
        for node in self.matches.unwrap_or_default() {
            self.steps.charge_lookup(node)?;
            let found = node.kind().name();
            match wanted.filter(|wanted| *wanted != found) {
                None => put(reply, node, self.steps)?,
                Some(wanted) if self.is_legacy => {
                    return Err(CommandError::new(format!(
                        "WRONGTYPE wrong type of path value - expected {wanted} but found {found}"
                    )));
                }
                Some(_) => reply.null(),
            }
        }
        Ok(())
    }
}

/// `JSON.TYPE key [path]`
pub(crate) fn type_of(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    reply.by_protocol(|_| {}, |resp3| resp3.array(1));
    Selection::new(ctx, &ctx.args[1..], steps)?.or_null().reply(reply, None, |reply, node, _| {
        reply.bulk(node.kind().name().as_bytes());
        Ok(())
    })
}

fn put_length(reply: &mut Reply<'_>, node: Node<'_>, _: &mut Steps) -> Outcome {
    reply.count(if let Kind::String(text) = node.kind() { text.len() } else { node.count() });
    Ok(())
}

/// `JSON.STRLEN key [path]`
pub(crate) fn strlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    Selection::new(ctx, &ctx.args[1..], steps)?.reply(reply, Some("string"), put_length)
}

/// `JSON.ARRLEN key [path]`
pub(crate) fn arrlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    Selection::new(ctx, &ctx.args[1..], steps)?.reply(reply, Some("array"), put_length)
}

/// `JSON.OBJLEN key [path]`
pub(crate) fn objlen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    Selection::new(ctx, &ctx.args[1..], steps)?.or_null().reply(reply, Some("object"), put_length)
}

/// `JSON.OBJKEYS key [path]`
pub(crate) fn objkeys(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    Selection::new(ctx, &ctx.args[1..], steps)?.or_null().reply(
        reply,
        Some("object"),
        |reply, object, steps| {
            steps.charge(object.count())?;
            reply.array(object.count());
            object
                .members()
                .try_for_each(|(name, _)| steps.charge_bytes(name.len()).map(|()| reply.bulk(name)))
        },
    )
}

/// `JSON.ARRINDEX key path json [start [stop]]`
pub(crate) fn arrindex(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    let (start, stop) = match ctx.args[4..] {
        [] => (0, 0),
        [start] => (integer(start)?, 0),
        [start, stop] => (integer(start)?, integer(stop)?),
        _ => return Err(CommandError::SYNTAX),
    };
    let (wanted, selection) = (Document::parse(ctx.arg(3))?, Selection::new(ctx, &ctx.args[1..3], steps)?);
    selection.matches.as_ref().ok_or(NO_SUCH_KEY)?;
    selection.reply(reply, Some("array"), |reply, array, steps| {
        let len = array.count() as i64;
        let start = if start < 0 { len + start } else { start.min(len - 1) }.max(0);
        let (stop, mut found) = (if stop <= 0 { len + stop } else { stop }, -1);
        for (index, element) in (start..stop).zip(array.items_from(start as usize)) {
            if element.equals(wanted.root(), Equality::Typed, steps)? {
                found = index;
                break;
            }
        }
        reply.int(found);
        Ok(())
    })
}

/// `JSON.RESP key [path]`
pub(crate) fn resp(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    Selection::new(ctx, &ctx.args[1..], steps)?.reply(reply, None, put_resp)
}

fn put_resp(reply: &mut Reply<'_>, node: Node<'_>, steps: &mut Steps) -> Outcome {
    match node.kind() {
        Kind::Null => reply.null(),
        Kind::Boolean(yes) => reply.simple(if yes { "true" } else { "false" }),
        Kind::Number(number) => put_number(reply, number),
        Kind::String(text) => steps.charge_bytes(text.len()).map(|()| reply.bulk(text))?,
        Kind::Array | Kind::Object => {
            let (opening, items) =
                if node.is_array() { ("[", node.count()) } else { ("{", 2 * node.count()) };
            steps.charge(items)?;
            reply.array(1 + items);
            reply.simple(opening);
            node.items().try_for_each(|item| put_resp(reply, item, steps))?;
        }
    }
    Ok(())
}

/// `JSON.DEBUG MEMORY key [path]`
pub(crate) fn debug_memory(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, steps: &mut Steps) -> Outcome {
    let selection = Selection::new(ctx, &ctx.args[2..], steps)?;
    if selection.matches.is_none() {
        if selection.is_legacy {
            reply.int(0)
        } else {
            reply.array(0)
        }
        return Ok(());
    }
    selection.reply(reply, None, |reply, node, _| {
        reply.count(node.estimated_memory());
        Ok(())
    })
}

/// `JSON.DEBUG HELP`
pub(crate) fn debug_help(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    introspect::help("json.debug", reply);
    Ok(())
}

/// The longest text that the memory limit allows. Its buffer doubles as it grows, and the reply copies it.
fn text_bytes_max(ctx: &ReadCtx<'_>) -> usize {
    usize::try_from(ctx.limits().bytes / 3).unwrap_or(usize::MAX)
}

//! Publishing from within the log (R18).

use memchr::memchr2_iter;
use quorate_data::{error::CommandError, number::parse_i64};
use quorate_script::Sha;

use crate::{
    command::{Command, context::WriteCtx, reply::Reply},
    state::{
        keyspace::Keyspace,
        listeners::{Listeners, Named},
    },
};

type Outcome = Result<(), CommandError>;

/// `\0listeners kind name count [kind name count ...]`: how many listen to what, as the node knows that sends this before a command
/// that may publish. Its kinds are `c` for channels, `p` for patterns and `s` for channels of shards.
pub(super) fn listeners(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (all, rest) = ctx.args[1..].as_chunks::<3>();
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let parse = |[kind, name, count]: &[&[u8]; 3]| -> Result<Named, CommandError> {
        let kind = *kind.first().ok_or(CommandError::SYNTAX)?;
        Ok(Named { kind, name: (*name).into(), count: parse_i64(count).ok_or(CommandError::SYNTAX)? })
    };
    ctx.keyspace.listeners = Listeners::of_entry(all.iter().map(parse).collect::<Result<_, _>>()?);
    reply.ok();
    Ok(())
}

/// `PUBLISH channel message` within a transaction or a script. How many hear it differs from node to node, and the reply must
/// be the same on all: it is what the entry says ([`listeners`]), or 0.
pub(super) fn publish(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    say(ctx, false, reply)
}

/// `SPUBLISH channel message`, likewise.
pub(super) fn spublish(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    say(ctx, true, reply)
}

fn say(ctx: &mut WriteCtx<'_>, sharded: bool, reply: &mut Reply<'_>) -> Outcome {
    let (channel, message) = (ctx.arg(1), ctx.arg(2));
    ctx.keyspace.gazette.message(channel, message, sharded);
    reply.int(ctx.keyspace.listeners.of(channel, sharded));
    Ok(())
}

impl Keyspace {
    /// Whether a command may ask, when it is carried out, how many listen to a channel: then `\0listeners` is to stand before
    /// it. At a level that does not know that, no command does.
    #[must_use]
    pub fn may_publish(&self, command: &Command, args: &[&[u8]]) -> bool {
        if command.name == "once" {
            let inner = crate::command::admission::behind_once(args)
                .and_then(|line| Some((super::resolve(line).ok()?, line)));
            return inner
                .is_some_and(|(command, line)| command.name != "once" && self.may_publish(command, line));
        }
        let Some(what) = args.get(1).filter(|_| self.level().tells_listeners) else { return false };
        match command.name {
            "publish" | "spublish" => true,
            "eval" => names_publish(what),
            "evalsha" => {
                let source = Sha::parse(what).and_then(|sha| self.scripts.source(&sha));
                source.is_some_and(|source| names_publish(&source))
            }
            "fcall" => {
                let library = self.scripts.registered(&String::from_utf8_lossy(what));
                library.is_some_and(|(library, ..)| names_publish(&library.code))
            }
            _ => false,
        }
    }
}

/// Whether a script names the command.
fn names_publish(source: &[u8]) -> bool {
    // Its rarest letter.
    let mut places = memchr2_iter(b'b', b'B', source).filter(|at| *at >= 2);
    places.any(|at| source.get(at - 2..at + 5).is_some_and(|word| word.eq_ignore_ascii_case(b"publish")))
}

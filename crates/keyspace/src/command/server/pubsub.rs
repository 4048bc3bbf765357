//! Publishing from transactions and scripts, which run inside log entries (R18).

use memchr::memchr2_iter;
use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_script::Sha;

use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::{Command, Control, Nested, ScriptSource};
use crate::state::keyspace::Keyspace;
use crate::state::observers::subscribers::{SubscriberCount, SubscriberCounts};

type Outcome = Result<(), CommandError>;

/// `\0listeners kind name count [kind name count ...]`: the subscriber counts that the gateway node knows. It
/// sends this before a command that may publish. `kind` is `c` for a channel, `p` for a pattern and `s` for a
/// shard channel.
pub(crate) fn listeners(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (all, rest) = ctx.args[1..].as_chunks::<3>();
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let parse = |[kind, name, count]: &[&[u8]; 3]| -> Result<SubscriberCount, CommandError> {
        let kind = *kind.first().ok_or(CommandError::SYNTAX)?;
        Ok(SubscriberCount {
            kind,
            name: (*name).into(),
            count: parse_i64(count).ok_or(CommandError::SYNTAX)?,
        })
    };
    ctx.keyspace.subscribers = SubscriberCounts::of_entry(all.iter().map(parse).collect::<Result<_, _>>()?);
    reply.ok();
    Ok(())
}

/// `PUBLISH channel message` in a transaction or a script. Nodes know different subscriber counts, but all
/// must give the same reply, so it is the count in the entry ([`listeners`]), or 0.
pub(crate) fn publish(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    publish_message(ctx, false, reply)
}

/// `SPUBLISH channel message`, like [`publish`].
pub(crate) fn spublish(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    publish_message(ctx, true, reply)
}

fn publish_message(ctx: &mut WriteCtx<'_>, sharded: bool, reply: &mut Reply<'_>) -> Outcome {
    let (channel, message) = (ctx.arg(1), ctx.arg(2));
    ctx.keyspace.events.message(channel, message, sharded);
    ctx.keyspace.send_message(channel, message, sharded);
    reply.int(ctx.keyspace.subscribers.receivers(channel, sharded));
    Ok(())
}

impl Keyspace {
    /// Whether a command may need subscriber counts when it runs, so that `\0listeners` must precede it.
    /// Always false at a cluster version without `\0listeners`.
    #[must_use]
    pub fn may_publish(&self, command: &Command, args: &[&[u8]]) -> bool {
        if command.nested == Nested::Once {
            let inner = crate::command::admission::once_inner(args)
                .and_then(|line| Some((crate::command::resolve(line).ok()?, line)));
            return inner.is_some_and(|(command, line)| {
                command.nested != Nested::Once && self.may_publish(command, line)
            });
        }
        let Some(what) = args.get(1).filter(|_| self.level().counts_subscribers) else { return false };
        match command.writing_script() {
            Some(ScriptSource::Text) => mentions_publish(what),
            Some(ScriptSource::Sha) => {
                let source = Sha::parse(what).and_then(|sha| self.scripts.source(&sha));
                source.is_some_and(|source| mentions_publish(&source))
            }
            Some(ScriptSource::Function) => {
                let library = self.scripts.registered(&String::from_utf8_lossy(what));
                library.is_some_and(|(library, ..)| mentions_publish(&library.code))
            }
            None => command.control == Control::Publish,
        }
    }
}

/// Whether a script's source contains "publish", in any case.
fn mentions_publish(source: &[u8]) -> bool {
    // Search for its rarest letter.
    let mut places = memchr2_iter(b'b', b'B', source).filter(|at| *at >= 2);
    places.any(|at| source.get(at - 2..at + 5).is_some_and(|word| word.eq_ignore_ascii_case(b"publish")))
}

//! Keys as a command has left them: `\0put` and `\0gone`, with what was told of them.

use std::collections::BTreeMap;

use quorate_data::{
    collection::{self, kind},
    error::CommandError,
    number::parse_i64,
    rules::Rules,
    types::{lock::Lock, string::Str},
    value::Value,
    varint::{take_array, take_bytes, take_varint},
};
use quorate_script::Sha;

use super::Done;
use crate::{
    command::{context::WriteCtx, keys::tell_replaced, reply::Reply},
    state::{
        contents::put_whole,
        keyspace::{Expiry, Keyspace},
        news::{Events, News},
    },
};

type Outcome = Result<(), CommandError>;

const NO_VALUE: CommandError = CommandError::fixed("ERR these bytes are no value");

/// What commands tell that make new values out of others.
const TOLD: [(&str, Events); 21] = [
    ("append", Events::STRING),
    ("copy_to", Events::GENERIC),
    ("del", Events::GENERIC),
    ("evicted", Events::EVICTED),
    ("expire", Events::GENERIC),
    ("georadiusstore", Events::SORTED_SET),
    ("geosearchstore", Events::SORTED_SET),
    ("new", Events::NEW),
    ("pfadd", Events::STRING),
    ("rename_from", Events::GENERIC),
    ("rename_to", Events::GENERIC),
    ("sdiffstore", Events::SET),
    ("set", Events::STRING),
    ("setbit", Events::STRING),
    ("sinterstore", Events::SET),
    ("sortstore", Events::LIST),
    ("sunionstore", Events::SET),
    ("zdiffstore", Events::SORTED_SET),
    ("zinterstore", Events::SORTED_SET),
    ("zrangestore", Events::SORTED_SET),
    ("zunionstore", Events::SORTED_SET),
];

/// A key that a command has changed, and what was told of it.
struct Changed<'a> {
    db: usize,
    key: &'a [u8],
    told: Vec<&'static str>,
}

impl Keyspace {
    /// Puts down the keys that a command has changed, as they are now.
    pub(super) fn put_values(&mut self, done: &Done<'_>) {
        for Changed { db, key, told } in changed(done) {
            debug_assert!(told.iter().all(|word| TOLD.iter().any(|(event, _)| event == word)), "{told:?}");
            let record = self.live(db, self.hash(key), key);
            let (deadline, mut payload) = (record.map_or(0, |record| record.expire_at_ms()), Vec::new());
            let deadline = deadline.to_string();
            let mut line: Vec<&[u8]> = match record {
                Some(record) => {
                    put_whole(&mut payload, &record.value);
                    vec![b"\0put", key, deadline.as_bytes(), &payload]
                }
                None => vec![b"\0gone", key],
            };
            line.extend(told.iter().map(|word| word.as_bytes()));
            self.put_line_in(self.shard_of(key), db, done, &line);
        }
    }
}

/// Each key once.
fn changed<'a>(done: &Done<'a>) -> Vec<Changed<'a>> {
    let (mut all, mut places) = (Vec::<Changed<'a>>::new(), BTreeMap::new());
    let mut note = |db: usize, key: &'a [u8], word: Option<&'static str>| {
        let place = *places.entry((db, key)).or_insert_with(|| {
            all.push(Changed { db, key, told: Vec::new() });
            all.len() - 1
        });
        all[place].told.extend(word);
    };
    for news in done.news {
        match news {
            News::Changed { db, key, .. } => note(*db, key, None),
            News::Event { db, event, key, .. } if *event != "expired" => note(*db, key, Some(event)),
            // There were too many to be told.
            News::AnyChanged => {
                let positions = done.command.key_positions(done.args).unwrap_or_default();
                positions.iter().for_each(|at| note(done.db, done.args[*at], None));
            }
            _ => {}
        }
    }
    all
}

/// `\0put key deadline value [event ...]`: a key gets a value, with its deadline in milliseconds since 1970 or 0, as a command has
/// left it that needed keys of several shards.
pub(in crate::command) fn put(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, told) = (ctx.arg(1), &ctx.args[4..]);
    let deadline = parse_i64(ctx.arg(2)).and_then(|ms| u64::try_from(ms).ok());
    let deadline = deadline.ok_or(CommandError::NOT_AN_INTEGER)?;
    let value = take_value(ctx.arg(3), &ctx.rules()).ok_or(NO_VALUE)?;
    if told.contains(&&b"new"[..]) {
        tell_replaced(ctx, ctx.db(), key);
    }
    ctx.set(key, value, if deadline == 0 { Expiry::Clear } else { Expiry::At(deadline) });
    tell(ctx, key, told);
    reply.ok();
    Ok(())
}

/// `\0gone key [event ...]`: likewise, a key is gone.
pub(in crate::command) fn gone(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, told) = (ctx.arg(1), &ctx.args[2..]);
    ctx.remove(key);
    tell(ctx, key, told);
    reply.ok();
    Ok(())
}

/// `\0script source`: EVAL has brought a script.
pub(in crate::command) fn script(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let source = ctx.arg(1);
    ctx.keyspace.remember_script(Sha::of(source), source, false);
    reply.ok();
    Ok(())
}

fn tell(ctx: &mut WriteCtx<'_>, key: &[u8], told: &[&[u8]]) {
    for (event, class) in
        told.iter().filter_map(|word| TOLD.iter().find(|(event, _)| event.as_bytes() == *word))
    {
        if *event != "new" {
            ctx.notify(*class, event, key);
        }
    }
}

/// The value that [`put_whole`] has written.
pub(in crate::command) fn take_value(mut bytes: &[u8], rules: &Rules) -> Option<Value> {
    let [kind, layout] = take_array(&mut bytes).ok()?;
    let len = take_varint(&mut bytes).ok()?;
    if [kind::STRING, kind::LOCK].contains(&kind) {
        let string = Str::restore(layout, bytes.to_vec())?;
        return if kind == kind::LOCK {
            Lock::from_string(string).map(Value::Lock)
        } else {
            Some(string.into())
        };
    }
    let mut builder = collection::builder(kind, rules)?;
    for _ in 0..len {
        if !builder.push(take_bytes(&mut bytes).ok()?) {
            return None;
        }
    }
    builder.finish(layout).filter(|_| bytes.is_empty())
}

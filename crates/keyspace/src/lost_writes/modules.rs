//! Repeats the writes of JSON documents and filters.

use quorate_data::types::bloom::{Bloom, ItemHash};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::commands::Cause;
use super::keys::KeyChange;
use super::{SCRIPT_ARGS_MAX, fits_script};
use crate::command::types::bloom::inserted_items;
use crate::command::{FilterWrite, JsonWrite, Region};
use crate::psync::documents::slices;
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::regions::effect::Op;
use crate::state::regions::filters::{command_args, settings_of};

/// Defines the Lua function `execute` for a command without its key. It returns an error if the command
/// fails, also if its reply only shows that an item did not fit or that its path has matched nothing. A chunk
/// does not overwrite other bits of a filter.
macro_rules! execute {
    () => {
        "local function execute(name, ...) local function fail(text) return redis.error_reply('CONFLICT ' .. \
         text .. ' this key: ' .. KEYS[1]:sub(1, 200):gsub('%c', '?')) end local cursor, chunk = ... if \
         name:find('CHUNK') and cursor ~= '1' then local old = (redis.pcall(name:sub(1, 3) .. 'SCANDUMP', \
         KEYS[1], cursor - #chunk)[2] or ''):sub(1, #chunk) if old ~= chunk and old ~= ('\\0'):rep(#old) \
         then return fail('a lost chunk would overwrite items of') end end local reply, found = \
         redis.pcall(name, KEYS[1], ...) for _, part in ipairs(type(reply) == 'table' and not (reply.ok or \
         reply.err) and reply or {reply}) do if part == -1 then return fail('some lost items do not fit') \
         end if type(part) == 'table' and part.err then return part end found = found or part end if not \
         found or name:find('NUM') and not found:find('%d') then return fail('the path of a lost write is \
         gone from') end end "
    };
}

pub(crate) use execute;

/// The arguments are an expiry time or 0, which only a new key gets, and a command without its key.
pub(super) const EXECUTE: &str = concat!(
    execute!(),
    "local now, expires = redis.call('TIME'), ARGV[1] ~= '0' and redis.call('EXISTS', KEYS[1]) == 0 if \
     expires and now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1]) then return end local failure = \
     execute(unpack(ARGV, 2)) if expires then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end return failure"
);

/// The items of a command that did not get an error.
pub(crate) fn accepted_items<'a>(region: Region, args: &[&'a [u8]], filter: &Bloom) -> Vec<&'a [u8]> {
    let items = if region == Region::BloomInsert { inserted_items(args) } else { &args[2..] };
    items.iter().copied().filter(|item| filter.contains(ItemHash::of(item))).collect()
}

impl KeyWriter<'_> {
    fn execute(&mut self, name: &str, behind_key: &[&[u8]]) {
        let expiry = self.journal.deferred().expiry_ms.to_string();
        let args = [&[expiry.as_bytes(), name.as_bytes()], behind_key].concat();
        if fits_script(&args) { self.script(EXECUTE.as_bytes(), &args) } else { self.line(name, behind_key) }
    }
}

pub(super) fn put_json(journal: &mut Journal, cause: &Cause<'_>, write: JsonWrite, change: &KeyChange<'_>) {
    let line = cause.json.of(write, cause.args, &change.at.1);
    change.write_within(journal, |out| out.execute(&cause.name.to_uppercase(), &line.args[2..]));
}

pub(super) fn put_filter(
    journal: &mut Journal,
    cause: &Cause<'_>,
    write: FilterWrite,
    change: &KeyChange<'_>,
) {
    let (old, new) = change.values();
    let (checks, lines) = write.replay(cause.args, write.facts(cause.args, old, new));
    for line in lines {
        change.write_within(journal, |out| {
            out.guarded(change.passes(&checks, change.old.expiry_ms), |out| {
                out.execute(&cause.name.to_uppercase(), &slices(&line[2..]))
            });
        });
    }
}

pub(super) fn put_items(journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
    let Some(Value::Bloom(filter)) = change.values().1 else { return };
    let settings = settings_of(filter);
    for items in accepted_items(cause.effects.region, cause.args, filter).chunks(SCRIPT_ARGS_MAX / 2) {
        let args = [&settings.each_ref().map(String::as_bytes), items].concat();
        change.write_within(journal, |out| out.execute("BF.INSERT", &command_args(Op::BloomAdd, &args)));
    }
}

impl Keyspace {
    /// An item may have changed nothing only because of a false positive, which the target need not share.
    pub(super) fn touch_filter(&self, journal: &mut Journal, db: usize, key: &[u8]) {
        if let Some(record) = self.record(db, key).filter(|_| !is_injected(Bug::KnownBloomItemNotSent)) {
            journal.save_old(db, record, false);
        }
    }
}

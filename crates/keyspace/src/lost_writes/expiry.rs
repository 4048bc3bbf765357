//! The condition of a lost TTL that makes a key expire earlier. The key must not take newer writes with it.

use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::types::queue::Queue;
use quorate_data::value::Value;
use quorate_script::Sha;

use super::checks::check_reply;
use super::streams::PRELUDE;
use crate::state::deferred_effects::{Condition, DbKey};

/// The expiry time of a key until it gets its final one. It tells the key from one whose extension was skipped.
pub(super) const SUSPENDED_MS: u64 = 253_402_300_798_765;
/// A value with more elements or bytes is compared only by its length.
const COMPARED_MAX: (usize, usize) = (1000, 1 << 20);

/// Follows the function `is_same`. The arguments are the new and the old expiry time, [`SUSPENDED_MS`], and those of that function.
const MAY_EXPIRE: &[u8] = b" local ms = redis.call('PEXPIRETIME', KEYS[1]) \
    if ms == -2 or ms > 0 and ms <= ARGV[1] + 0 or is_same(unpack(ARGV, 4)) then return true end \
    if ms >= ARGV[3] + 0 and ARGV[2] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end";
/// Compares the length, and optionally the [`checksum`] of a command's reply.
const SAME_ELEMENTS: &[u8] =
    b"local function is_same(count, length, sum, read, ...) local found = redis.pcall(count, KEYS[1]) \
    if type(found) ~= 'number' or found > length + 0 then return false elseif not sum then return true end \
    local words, paired = redis.pcall(read, KEYS[1], ...), read == 'HGETALL' or read == 'ZRANGE' \
    if type(words) == 'string' then words = {words} end for i = 1, #words, paired and 2 or 1 do \
    local other = paired and words[i + 1] or read == 'LRANGE' and i or '' \
    if read == 'ZRANGE' then other = struct.pack('<d', tonumber(other) + 0) end \
    sum = sum - tonumber(redis.sha1hex(words[i] .. ' ' .. other):sub(1, 7), 16) end return sum == 0 end";
/// Compares the SHA-1 of a command's text, or of the integers in its reply.
const SAME_REPLY: &[u8] = b"local function is_same(read, sha) local reply, numbers = redis.pcall(read, KEYS[1]), {} \
    if type(reply) == 'table' then for _, part in ipairs(reply) do \
    if type(part) == 'number' then numbers[#numbers + 1] = part end end reply = table.concat(numbers, ' ') end \
    return redis.sha1hex(reply) == sha end";
const SAME_ENTRIES: &[u8] = b"local function is_same(id, length) return last() == id and redis.call('XLEN', KEYS[1]) <= length + 0 end";
/// The arguments are the number of unfinished and dead-letter jobs, and a job number beyond them.
const SAME_JOBS: &[u8] = b"local function is_same(count, beyond) local counts = redis.pcall('QINFO', KEYS[1]) \
    for _, state in ipairs({'waiting', 'delayed', 'taken', 'dead'}) do \
    if counts.err or #redis.call('QINFO', KEYS[1], 'LIST', state, beyond, 'COUNT', 1)[2] > 0 then return false end \
    count = count - field(counts, state) end return count >= 0 end";

/// The arguments are a field, which may be missing, and the SHA-1 of its value.
const SAME_FIELD: &[u8] =
    b"local text = redis.pcall('HGET', KEYS[1], ARGV[1]) return not text or type(text) == 'string' and redis.sha1hex(text) == ARGV[2]";

/// The condition for changing the TTL of a hash field.
pub(super) fn field_may_expire(at: &DbKey, field: &[u8], value: &[u8]) -> Condition {
    Condition {
        at: Some(at.clone()),
        source: SAME_FIELD.to_vec(),
        args: vec![field.to_vec(), Sha::of(value).to_string().into()],
    }
}

/// The condition for changing the expiry time of `value` from `old_ms`, which may be 0, to `new_ms`.
pub(super) fn may_expire(at: &DbKey, value: &Value, old_ms: u64, new_ms: u64) -> Option<Condition> {
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    let (count, length, read, sum) = match value {
        Value::String(text) => ("STRLEN", text.len(), "GET", checksum(1, [(text.bytes(&mut scratch), b"")])),
        Value::List(list) => (
            "LLEN",
            list.len(),
            "LRANGE 0 -1",
            checksum(list.len(), list.iter_from(0).zip((1_usize..).map(|at| at.to_string()))),
        ),
        Value::Hash(hash) => ("HLEN", hash.len(), "HGETALL", checksum(hash.len(), hash.iter())),
        Value::Set(set) => {
            let members = set.iter().map(move |member| (member.bytes(&mut scratch).to_vec(), b""));
            ("SCARD", set.len(), "SMEMBERS", checksum(set.len(), members))
        }
        Value::SortedSet(set) => {
            // Adding 0 removes the sign of -0.
            let pairs = set.iter().map(|(member, score)| (member, (score + 0.0).to_le_bytes()));
            ("ZCARD", set.len(), "ZRANGE 0 -1 WITHSCORES", checksum(set.len(), pairs))
        }
        Value::Stream(stream) => {
            let args = format!("{} {}", stream.last_id(), stream.len());
            return Some(condition(at, &[PRELUDE, SAME_ENTRIES], old_ms, new_ms, &args));
        }
        Value::Queue(queue) => return Some(queue_may_expire(at, queue, new_ms)),
        Value::Json(document) => {
            let args = format!("JSON.GET {}", Sha::of(&document.to_text()));
            return Some(condition(at, &[SAME_REPLY], old_ms, new_ms, &args));
        }
        Value::Bloom(_) | Value::Cuckoo(_) => {
            let read = if matches!(value, Value::Bloom(_)) { "BF.INFO" } else { "CF.INFO" };
            let [_, sha, _] = check_reply(value, &[read.as_bytes()]);
            let args = format!("{read} {}", sha.escape_ascii());
            return Some(condition(at, &[SAME_REPLY], old_ms, new_ms, &args));
        }
        Value::Lock(_) => return None,
    };
    // Members with a TTL may be gone at the target.
    let contents = sum.filter(|_| value.expirations().is_none()).map(|sum| format!(" {sum} {read}"));
    Some(condition(
        at,
        &[SAME_ELEMENTS],
        old_ms,
        new_ms,
        &format!("{count} {length}{}", contents.unwrap_or_default()),
    ))
}

pub(super) fn queue_may_expire(at: &DbKey, queue: &Queue, new_ms: u64) -> Condition {
    let count = queue.len() + queue.jobs_from(0).filter(|job| job.is_dead_letter()).count();
    let beyond = queue.jobs_from(0).last().map_or(0, |job| job.number) + 1;
    condition(at, &[PRELUDE, SAME_JOBS], 0, new_ms, &format!("{count} {beyond}"))
}

fn condition(at: &DbKey, is_same: &[&[u8]], old_ms: u64, new_ms: u64, args: &str) -> Condition {
    Condition {
        at: Some(at.clone()),
        source: [is_same, &[MAY_EXPIRE]].concat().concat(),
        args: format!("{new_ms} {old_ms} {SUSPENDED_MS} {args}").split(' ').map(Into::into).collect(),
    }
}

/// The sum of the first 28 bits of each pair's SHA-1, which does not depend on their order. `None` beyond [`COMPARED_MAX`].
fn checksum(
    count: usize,
    pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
) -> Option<u64> {
    let mut room = Some(COMPARED_MAX.1).filter(|_| count <= COMPARED_MAX.0)?;
    pairs.into_iter().try_fold(0, |sum, (first, second)| {
        let pair = [first.as_ref(), second.as_ref()];
        room = room.checked_sub(pair[0].len() + pair[1].len())?;
        Some(sum + u64::from_str_radix(&Sha::of(&pair.join(&b' ')).to_string()[..7], 16).ok()?)
    })
}

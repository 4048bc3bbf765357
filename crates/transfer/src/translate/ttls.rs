//! Every TTL in a command becomes an absolute, [postponed](crate::postponed_ttls) time in milliseconds.

use std::borrow::Cow;
use std::sync::atomic::Ordering::SeqCst;

use quorate_env::wall_ms;
use quorate_resp::parse_integer;

use super::{Destination, Translator, Words, is, word};
use crate::postponed_ttls::{MEMBER_MS_MAX, is_late, original, postponed};

/// Returns the expiry time for an option such as `EX 10`. `None` if `unit` is not a TTL option.
fn expiry_ms(unit: &[u8], amount: &[u8]) -> Option<u64> {
    let (factor, from_ms) = match &unit[..unit.len().min(5)].to_ascii_lowercase()[..] {
        b"ex" => (1000, wall_ms()),
        b"px" => (1, wall_ms()),
        b"exat" => (1000, 0),
        b"pxat" => (1, 0),
        _ => return None,
    };
    Some(
        parse_integer(amount)?.saturating_mul(factor).saturating_add_unsigned(from_ms).max(1).cast_unsigned(),
    )
}

fn postponed_word<'a>(ms: u64) -> Cow<'a, [u8]> {
    postponed(ms).to_string().into_bytes().into()
}

/// An amount that is not a number is passed on unchanged, and the destination rejects it.
fn postponed_amount<'a>(unit: &str, amount: &'a [u8]) -> Cow<'a, [u8]> {
    expiry_ms(unit.as_bytes(), amount).map_or(amount.into(), postponed_word)
}

/// The argument for `RESTORE … ABSTTL`.
pub(super) fn restore_ttl<'a>(args: &[&'a [u8]]) -> Cow<'a, [u8]> {
    let unit = if args[4..].iter().any(|arg| is(arg, "absttl")) { "pxat" } else { "px" };
    if args[2] == b"0" { word("0") } else { postponed_amount(unit, args[2]) }
}

/// Translates SETEX or PSETEX. `unit` is the corresponding option of SET.
pub(super) fn set_with_ttl<'a>(unit: &str, args: &[&'a [u8]]) -> Words<'a> {
    vec![word("SET"), args[1].into(), args[3].into(), word("PXAT"), postponed_amount(unit, args[2])]
}

/// Translates EXPIRE or one of its variants. Its condition was met, or it would not be replicated.
pub(super) fn expire<'a>(unit: &str, args: &[&'a [u8]]) -> Words<'a> {
    vec![word("PEXPIREAT"), args[1].into(), postponed_amount(unit, args[2])]
}

/// Postpones the TTL of MSETEX.
pub(super) fn postpone_option_after_pairs(words: &mut Words<'_>) {
    let keys = parse_integer(&words[1]).and_then(|keys| u32::try_from(keys).ok()).unwrap_or(0);
    postpone_option(words, 2 + 2 * keys as usize);
}

/// Postpones the TTL among the options that begin at `at`.
pub(super) fn postpone_option(words: &mut Words<'_>, at: usize) {
    const WITH_VALUE: [&str; 8] = ["ifeq", "ifne", "ifdeq", "ifdne", "byint", "byfloat", "lbound", "ubound"];
    let option_len =
        |rest: &[Cow<'_, [u8]>]| 1 + usize::from(WITH_VALUE.iter().any(|word| is(&rest[0], word)));
    if let Some(ms) = take_expiry(words, at, option_len) {
        words.extend([word("PXAT"), postponed_word(ms)]);
    }
}

/// Removes the TTL options from `at` on, and returns the last one, which counts if a client has repeated the
/// option. Other repeated flags are removed too. `option_len` returns the number of words of any other
/// option.
fn take_expiry(
    words: &mut Words<'_>,
    mut at: usize,
    option_len: impl Fn(&[Cow<'_, [u8]>]) -> usize,
) -> Option<u64> {
    let (mut last_ms, mut flags) = (None, Vec::new());
    while at < words.len() {
        let len = option_len(&words[at..]);
        if let Some(ms) = words.get(at + 1).and_then(|amount| expiry_ms(&words[at], amount)) {
            last_ms = Some(ms);
            words.drain(at..at + 2);
        } else if len == 1 && flags.iter().any(|flag: &usize| words[*flag].eq_ignore_ascii_case(&words[at])) {
            words.remove(at);
        } else {
            flags.push(at);
            at += len;
        }
    }
    last_ms
}

/// The length of `FIELDS n …` or `MEMBERS n …`, if `words` begin with that. Each element has `width` words.
fn list_len(words: &[impl AsRef<[u8]>], width: usize) -> Option<usize> {
    let [keyword, count, ..] = words else { return None };
    let count = u32::try_from(parse_integer(count.as_ref())?).ok()?;
    let is_list = is(keyword.as_ref(), "fields") || is(keyword.as_ref(), "members");
    Some(2 + width * count as usize).filter(|len| is_list && *len <= words.len())
}

impl Translator<'_> {
    /// The time that a field or member gets in the destination, before it is postponed.
    fn member_ms(&self, ms: u64, key: &[u8]) -> u64 {
        self.has_late_ttls.fetch_or(is_late(ms), SeqCst);
        if ms > MEMBER_MS_MAX {
            self.left_out.record("TTLs of fields beyond the year 4199 (they end in that year)", Some(key));
        }
        ms.min(MEMBER_MS_MAX)
    }

    /// Postpones the TTL of HSETEX, HGETEX and SADDEX, whose options may come before or after the elements of
    /// `width` words.
    pub(super) fn postpone_option_of_members(&self, width: usize, words: &mut Words<'_>) {
        if let Some(ms) = take_expiry(words, 2, |rest| list_len(rest, width).unwrap_or(1)) {
            let time = postponed_word(self.member_ms(ms, &words[1]));
            words.splice(2..2, [word("PXAT"), time]);
        }
    }

    /// Translates HEXPIRE and its relatives. Valkey replicates all named fields with all conditions, but
    /// Quorate accepts only one condition.
    pub(super) fn expire_members(
        &self,
        unit: &str,
        args: &[&[u8]],
        to: &mut impl Destination,
    ) -> anyhow::Result<()> {
        let (family, key) = (char::from(args[0][0]).to_ascii_uppercase(), args[1]);
        let list = (3..args.len()).find_map(|at| Some(at..at + list_len(&args[at..], 1)?));
        let ms = expiry_ms(unit.as_bytes(), args[2]);
        let Some((list, ms)) = list.zip(ms) else { return self.send(args, to) };
        let (ms, mut options) = (self.member_ms(ms, key), [&args[3..list.start], &args[list.end..]].concat());
        let [xx, gt, lt] = ["xx", "gt", "lt"].map(|flag| options.iter().any(|option| is(option, flag)));
        let (keyword, mut members) = (args[list.start], args[list.start + 2..list.end].to_vec());
        // GT implies XX, because a field without a TTL never expires.
        options.retain(|option| !((gt || lt) && is(option, "xx")));
        // Evaluate the condition here: no single condition means XX LT, and postponed TTLs do not compare
        // correctly with late ones.
        if xx && lt || (gt || lt) && self.has_late_ttls.load(SeqCst) {
            let reply =
                to.query(&[&[format!("{family}PEXPIRETIME").as_bytes(), key], &args[list]].concat())?;
            if let Some(times) = reply.as_array() {
                let mut are_met = times.iter().map(|time| match time.as_int().map(u64::try_from) {
                    Some(Ok(old_ms)) if gt => ms > original(old_ms),
                    Some(Ok(old_ms)) => ms < original(old_ms),
                    _ => lt && !xx,
                });
                members.retain(|_| are_met.next() == Some(true));
                options.retain(|option| !is(option, "gt") && !is(option, "lt"));
            }
        }
        if members.is_empty() {
            return Ok(());
        }
        let (name, time, count) =
            (format!("{family}PEXPIREAT"), postponed_word(ms), members.len().to_string());
        let head: [&[u8]; 3] = [name.as_bytes(), key, &time];
        self.send(&[&head[..], &options, &[keyword, count.as_bytes()], &members].concat(), to)
    }
}

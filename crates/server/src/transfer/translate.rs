//! From a command that a primary sends its replicas to one that a client may send: deadlines are [put off](super::deadlines), and what
//! only a primary may say is dropped.

use std::borrow::Cow;

use quorate_data::rdb::file::payload;
use quorate_env::wall_ms;

use quorate_resp::parse_integer;

use super::deadlines::{postponed, postponed_in};

type Words<'a> = Vec<Cow<'a, [u8]>>;

/// `name` is in small letters, and the command has as many arguments as it needs. No words: it has changed nothing.
pub(super) fn translate<'a>(name: &str, args: &[&'a [u8]]) -> Words<'a> {
    let mut words: Words<'a> = args.iter().copied().map(Cow::Borrowed).collect();
    let time = |unit: &str| deadline(unit.as_bytes(), args[2]).unwrap_or(args[2].into());
    let word = |text: &'static str| Cow::Borrowed(text.as_bytes());
    match name {
        "set" => put_off_option(&mut words, 3),
        "getex" | "hsetex" | "hgetex" | "saddex" | "increx" => put_off_option(&mut words, 2),
        "msetex" => {
            let keys = parse_integer(args[1]).and_then(|keys| u32::try_from(keys).ok()).unwrap_or(0);
            put_off_option(&mut words, 2 + 2 * keys as usize);
        }
        "setex" | "psetex" => {
            let time = time(if name == "setex" { "ex" } else { "px" });
            words = vec![word("SET"), args[1].into(), args[3].into(), word("PXAT"), time];
        }
        // Its condition has held, or it would not be here.
        "expire" | "pexpire" | "expireat" | "pexpireat" => {
            let unit = name.replace("pexpire", "px").replace("expire", "ex");
            words = vec![word("PEXPIREAT"), args[1].into(), time(&unit)];
        }
        "hpexpireat" | "spexpireat" => words[2] = time("pxat"),
        "restore" | "restore-asking" => {
            let is_absolute = args[4..].iter().any(|arg| is(arg, "absttl"));
            let time =
                if args[2] == b"0" { word("0") } else { time(if is_absolute { "pxat" } else { "px" }) };
            let value = postponed_in(with_checksum(args[3])).into();
            words = vec![word("RESTORE"), args[1].into(), time, value, word("REPLACE"), word("ABSTTL")];
        }
        "xadd" | "xtrim" => drop_options_of_primaries(&mut words),
        // Each primary of a cluster tells of the same library.
        "function|load" if args.len() == 3 => words.insert(2, word("REPLACE")),
        "function|restore" if args.get(3).is_none_or(|policy| is(policy, "append")) => {
            words.truncate(3);
            words.push(word("REPLACE"));
        }
        _ => {}
    }
    words
}

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// For PXAT, if `unit` is one.
fn deadline(unit: &[u8], amount: &[u8]) -> Option<Cow<'static, [u8]>> {
    let (factor, from_ms) = match &unit.get(..unit.len().min(5))?.to_ascii_lowercase()[..] {
        b"ex" => (1000, wall_ms()),
        b"px" => (1, wall_ms()),
        b"exat" => (1000, 0),
        b"pxat" => (1, 0),
        _ => return None,
    };
    let ms = parse_integer(amount)?.saturating_mul(factor).saturating_add_unsigned(from_ms).max(1);
    Some(postponed(ms.cast_unsigned()).to_string().into_bytes().into())
}

/// Finds the deadline among options that begin at `at`.
fn put_off_option(words: &mut Words<'_>, mut at: usize) {
    while let Some([option, value]) = words.get_mut(at..at + 2) {
        if is(option, "fields") || is(option, "members") {
            return;
        }
        if let Some(time) = deadline(option, value) {
            (*option, *value) = (Cow::Borrowed(&b"PXAT"[..]), time);
            return;
        }
        at += if ["ifeq", "ifne", "ifdeq", "ifdne"].iter().any(|word| is(option, word)) { 2 } else { 1 };
    }
}

/// A primary makes trimming exact and leaves LIMIT in, and names the id beside the number of a producer. It names none for a repetition,
/// which has added nothing.
fn drop_options_of_primaries(words: &mut Words<'_>) {
    let mut at = 2;
    while let Some(option) = words.get(at) {
        let (kept, dropped) = match &option.to_ascii_lowercase()[..] {
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => (1, 0),
            b"maxlen" | b"minid" => {
                (2 + usize::from(words.get(at + 1).is_some_and(|how| is(how, "=") || is(how, "~"))), 0)
            }
            b"limit" | b"idmpauto" => (0, 2),
            b"idmp" => (0, 3),
            b"*" => return words.clear(),
            _ => return,
        };
        words.drain(at..words.len().min(at + dropped));
        at += kept;
    }
}

/// A primary may leave the checksum out.
fn with_checksum(sent: &[u8]) -> Vec<u8> {
    match sent.strip_suffix(&[0; 8]) {
        Some([kind, value @ .., low, high]) => payload(*kind, value, u16::from_le_bytes([*low, *high])),
        _ => sent.to_vec(),
    }
}

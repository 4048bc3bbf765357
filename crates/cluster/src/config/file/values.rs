//! Maps values that Redis or Valkey accepts but Quorate does not to the nearest supported value.

use super::super::kind::{Kind, Unit, split_bytes};
use super::super::parameters::Parameter;

/// Parameter, value in the file, value used.
const REPLACED: &[(&str, &str, &str)] = &[
    ("appendfsync", "no", "everysec"),
    ("log-format", "legacy", "text"),
    ("log-format", "logfmt", "text"),
    ("loglevel", "nothing", "warning"),
    ("maxmemory-policy", "allkeys-lrm", "allkeys-lru"),
    ("maxmemory-policy", "volatile-lrm", "volatile-lru"),
    ("repl-diskless-load", "flush-before-load", "disabled"),
    ("repl-diskless-load", "flushdb", "disabled"),
    ("tls-auth-clients-user", "URI", "off"),
];

const INT: i128 = i32::MAX as i128;
const LONG: i128 = i64::MAX as i128;
const UNSIGNED_LONG: i128 = u64::MAX as i128;

/// Parameters whose range is wider in Redis or Valkey, with that range.
const RANGES: &[(&str, i128, i128)] = &[
    ("cluster-link-sendbuf-limit", 0, UNSIGNED_LONG),
    ("databases", 1, INT),
    ("hash-max-listpack-entries", 0, LONG),
    ("hash-max-listpack-value", 0, LONG),
    ("hll-sparse-max-bytes", 0, LONG),
    ("hz", 0, INT),
    ("io-threads", 1, 256),
    ("list-max-listpack-size", -INT - 1, INT),
    ("maxmemory", 0, UNSIGNED_LONG),
    ("proto-max-bulk-len", 1 << 20, LONG),
    ("set-max-intset-entries", 0, LONG),
    ("set-max-listpack-entries", 0, LONG),
    ("set-max-listpack-value", 0, LONG),
    ("stream-node-max-bytes", 0, LONG),
    ("stream-node-max-entries", 0, LONG),
    ("zset-max-listpack-entries", 0, LONG),
    ("zset-max-listpack-value", 0, LONG),
];

/// Classes of keyspace notifications that are never published: key misses, overwrites, type changes, arrays.
const UNPUBLISHED_EVENTS: [char; 4] = ['m', 'o', 'c', 'a'];

/// The value to use instead of `value`, or `None` if it is supported or Redis rejects it too.
pub(super) fn replacement(parameter: &Parameter, value: &str) -> Option<String> {
    match parameter.kind {
        Kind::Enum(words) if !words.iter().any(|word| word.eq_ignore_ascii_case(value)) => REPLACED
            .iter()
            .find(|(name, given, _)| *name == parameter.name && given.eq_ignore_ascii_case(value))
            .map(|(.., used)| (*used).to_owned()),
        Kind::Integer { min, max, unit } => {
            let (_, least, most) = RANGES.iter().find(|(name, ..)| *name == parameter.name)?;
            let number = number(value, unit).filter(|number| (*least..=*most).contains(number))?;
            let clamped = number.clamp(min.into(), max.into());
            (clamped != number).then(|| clamped.to_string())
        }
        Kind::KeyspaceEvents if value.contains(UNPUBLISHED_EVENTS) => {
            Some(value.replace(UNPUBLISHED_EVENTS, ""))
        }
        Kind::Text if parameter.name == "tls-protocols" => without_old_tls(value),
        _ => None,
    }
}

fn number(text: &str, unit: Unit) -> Option<i128> {
    let (digits, factor) = if unit == Unit::Bytes { split_bytes(text)? } else { (text, 1) };
    digits.parse::<i128>().ok()?.checked_mul(factor.into())
}

fn without_old_tls(versions: &str) -> Option<String> {
    let is_old = |word: &&str| ["TLSv1", "TLSv1.1"].iter().any(|old| old.eq_ignore_ascii_case(word));
    let (old, kept): (Vec<&str>, Vec<&str>) = versions.split_whitespace().partition(is_old);
    (!old.is_empty()).then(|| if kept.is_empty() { "TLSv1.2".to_owned() } else { kept.join(" ") })
}

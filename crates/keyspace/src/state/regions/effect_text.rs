//! Shows an effect to clients and operators: as a keyspace notification, or as command lines.

use quorate_data::collection::kind;
use quorate_data::encodings::EncodingRules;
use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::types::json::path_text;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;

use super::documents::names_of;
use super::effect::{Effect, Op, dump, stream_id};
use super::filters::command_args;
use super::operands::Operands;
use crate::state::observers::events::NotifyFlags;
use crate::state::snapshots::contents::take_whole;

impl Effect {
    /// The keyspace notification that other regions publish for it, if any.
    pub(crate) fn event(&self) -> Option<(NotifyFlags, &'static str)> {
        match self.op() {
            Op::Invalid | Op::XProducer | Op::XGroups | Op::Queue | Op::MemberTtl => None,
            Op::BloomReserve | Op::BloomAdd | Op::Command => None,
            Op::Put if self.puts_string() => Some((NotifyFlags::STRING, "set")),
            op @ Op::Ttl if self.expiry_ms() == 0 => Some((op.class(), "persist")),
            op @ Op::ZIncrBy => Some((op.class(), "zincr")),
            Op::Evict => Some((NotifyFlags::EVICTED, "evicted")),
            op => Some((op.class(), op.name())),
        }
    }

    fn puts_string(&self) -> bool {
        matches!(Operands::decode(self.op(), &self.args()), Operands::Put { value: [kind::STRING, ..] })
    }

    /// Commands that repeat the effect on a list, a string or a key. Unlike [`Self::command_line`], a server
    /// accepts all of them.
    pub(crate) fn executable_lines(&self, key: &[u8], rules: &EncodingRules) -> Vec<Vec<Vec<u8>>> {
        let count: &[u8] = match self.op() {
            Op::LPop | Op::LTrim | Op::PopFront | Op::TrimFront => b"1",
            Op::RPop | Op::RTrim | Op::PopBack | Op::TrimBack => b"-1",
            _ => return vec![self.command_line(key, rules)],
        };

        let elements = self.args();
        elements.iter().map(|element| [b"LREM", key, count, element].map(<[u8]>::to_vec).into()).collect()
    }

    /// The effect as a command line, for people. Pops and trims are followed by the elements that they have
    /// removed. Arguments that fit no pattern here are shown as they are.
    pub(crate) fn command_line(&self, key: &[u8], rules: &EncodingRules) -> Vec<Vec<u8>> {
        let op = self.op();
        let name = op.name();
        let (expiry_ms, args) = self.parse();
        let line = |name: &str, rest: &[&[u8]]| line_of(name, key, rest);
        let id_text = |id: &&[u8]| stream_id(id).unwrap_or(StreamId::MIN).to_string().into_bytes();

        match (op, &args[..]) {
            (Op::Put, [value]) => line_of_whole(key, take_whole(value, rules), expiry_ms),
            (Op::Del, _) => line(name, &[]),
            (Op::Ttl, _) if expiry_ms == 0 => line("persist", &[]),
            (Op::Ttl, _) => line("pexpireat", &[expiry_ms.to_string().as_bytes()]),
            (Op::SetBits, [offset, b"1", bit]) => line(name, &[offset, bit]),
            (Op::SetBits, [offset, bits, value]) => line(
                "bitfield",
                &[b"SET", &[if *bits == b"64" { b"i" } else { b"u" }, *bits].concat(), offset, value],
            ),
            (Op::HSet | Op::HIncrBy | Op::HIncrByFloat, [field, value, _]) => line(name, &[field, value]),
            (Op::SAdd, [member, ..]) => line(name, &[member]),
            (Op::ZAdd | Op::ZIncrBy, [member, score, _]) => line(name, &[score, member]),
            (Op::ZMax, [member, score, _]) => line(name, &[b"GT", score, member]),
            (Op::ZMin, [member, score, _]) => line(name, &[b"LT", score, member]),
            (Op::LReplace, [index, element, ..]) => line(name, &[index, element]),
            (Op::MemberTtl, [member, _, b"0"]) => line("hpersist", &[b"FIELDS", b"1", member]),
            (Op::MemberTtl, [member, _, ms]) => line(name, &[ms, b"FIELDS", b"1", member]),
            (Op::XAdd | Op::XProducer, [id, rest @ ..]) => line(name, &[&[&id_text(id)[..]], rest].concat()),
            (Op::XSetId, [id, ..]) => line(name, &[&id_text(id)]),
            (Op::XDel | Op::XTrim, ids) => {
                line("xdel", &[]).into_iter().chain(ids.iter().map(id_text)).collect()
            }
            (Op::JsonDel, [path, ..]) => line(name, &[&path_text(&names_of(path))]),
            (Op::JsonSet | Op::JsonObject, [path, value, ..]) => {
                line(name, &[&path_text(&names_of(path)), value])
            }
            (_, [path, rest @ ..]) if op.has_path() => {
                line(name, &[&[&path_text(&names_of(path))[..]], rest].concat())
            }
            (Op::BloomReserve | Op::BloomAdd, args) => line(name, &command_args(op, args)),
            (Op::Command, [_, name, rest @ ..]) => line(&String::from_utf8_lossy(name), rest),
            (_, args) => line(name, args),
        }
    }
}

fn line_of(name: &str, key: &[u8], rest: &[&[u8]]) -> Vec<Vec<u8>> {
    let rest = [key].into_iter().chain(rest.iter().copied()).map(<[u8]>::to_vec);
    [name.to_ascii_uppercase().into_bytes()].into_iter().chain(rest).collect()
}

/// SET or RESTORE. The payload is empty if the value is malformed, or if Redis lacks its type.
fn line_of_whole(key: &[u8], value: Option<Value>, expiry_ms: u64) -> Vec<Vec<u8>> {
    let expiry = expiry_ms.to_string();
    let mut scratch = [0; I64_TEXT_BYTES_MAX];

    match value {
        Some(Value::String(text)) if expiry_ms == 0 => line_of("set", key, &[text.bytes(&mut scratch)]),
        Some(Value::String(text)) => {
            line_of("set", key, &[text.bytes(&mut scratch), b"PXAT", expiry.as_bytes()])
        }
        value => {
            let payload = value.as_ref().and_then(dump).unwrap_or_default();
            line_of(Op::Put.name(), key, &[expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"])
        }
    }
}

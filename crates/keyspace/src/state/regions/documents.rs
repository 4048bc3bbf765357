//! Runs the effects on JSON documents.
//!
//! Their first argument is a path: member names, each after its length. A path thus starts with the paths of
//! all its ancestors.

use quorate_data::types::json::{Change, Document};
use quorate_data::varint::{put_bytes, take_bytes};

use super::effect::{Args, Op};
use super::operands::Operands;

/// The path that has these member names.
pub(crate) fn encode_path(names: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut path = Vec::new();
    names.iter().for_each(|name| put_bytes(&mut path, name.as_ref()));
    path
}

/// The member names of a path.
pub(crate) fn names_of(mut path: &[u8]) -> Args<'_> {
    std::iter::from_fn(|| take_bytes(&mut path).ok()).collect()
}

/// The ancestors of a path, from the root on.
pub(super) fn ancestors(path: &[u8]) -> Args<'_> {
    let mut rest = path;
    let next = || {
        let ancestor = &path[..path.len() - rest.len()];
        take_bytes(&mut rest).ok().map(|_| ancestor)
    };
    std::iter::from_fn(next).collect()
}

/// Returns `None` if the effect fails in this place.
pub(super) fn run(op: Op, operands: Operands<'_, '_>, document: &mut Document) -> Option<()> {
    let path = operands.name()?;
    let parse = |text: Option<&[u8]>| Document::parse(text?).ok();

    let change = match (op, operands) {
        (Op::JsonSet, Operands::Json { path: [], value, .. }) => {
            *document = parse(value)?;
            return Some(());
        }
        (Op::JsonSet, Operands::Json { value, .. }) => Change::Set(parse(value)?),
        (Op::JsonDel, _) => Change::Delete,
        (Op::JsonObject, _) => Change::Object,
        (Op::JsonIncrBy, Operands::Json { value, .. }) => Change::Increment(parse(value)?),
        (Op::JsonAppendText, Operands::Json { value, .. }) => Change::AppendText(parse(value)?),
        (_, Operands::JsonAppend { elements, .. }) => {
            Change::Append(Document::parse_elements(elements).ok()?)
        }
        _ => return None,
    };
    document.apply(&names_of(path), &change).then_some(())
}

pub(crate) fn op_of(change: &Change) -> Op {
    match change {
        Change::Set(_) => Op::JsonSet,
        Change::Delete => Op::JsonDel,
        Change::Object => Op::JsonObject,
        Change::Increment(_) => Op::JsonIncrBy,
        Change::AppendText(_) => Op::JsonAppendText,
        Change::Append(_) => Op::JsonAppend,
    }
}

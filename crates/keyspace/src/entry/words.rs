//! What an entry says of transactions over several shards, for whoever reads the logs of all shards side by side.

use quorate_data::number::parse_i64;

use crate::{
    command::{resolve_logged, steps::take_step},
    entry::batch::{BatchReader, Element},
    state::{holding::Parts, holds::Tid, keyspace::Keyspace},
};

/// One of the commands that drive a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word<'a> {
    /// `\0hold`, `\0join`
    Hold,
    /// `\0verdict`: the transaction's time, its steps here, and those of other shards.
    Verdict(u64, &'a [u8], Parts<'a>),
    /// `\0part`: the transaction's time, and its steps here.
    Part(u64, &'a [u8]),
    /// `\0settled`: these shards have done their parts.
    Settled(Vec<u64>),
}

impl<'a> Word<'a> {
    /// What an element says, and of which transaction. `None`: it is something else.
    #[must_use]
    pub fn of(element: &Element<'a>) -> Option<(Tid, Self)> {
        let Element::Command { args, .. } = element else { return None };
        let number = |arg: &[u8]| u64::try_from(parse_i64(arg)?).ok();
        let word = match &args[..] {
            [b"\0hold" | b"\0join", _, ..] => Self::Hold,
            [b"\0verdict", _, time, steps, parts @ ..] => {
                let parts =
                    parts.as_chunks::<2>().0.iter().map(|[shard, steps]| Some((number(shard)?, *steps)));
                Self::Verdict(number(time)?, steps, parts.collect::<Option<_>>()?)
            }
            [b"\0part", _, time, steps] => Self::Part(number(time)?, steps),
            [b"\0settled", _, shards @ ..] => {
                Self::Settled(shards.iter().filter_map(|shard| number(shard)).collect())
            }
            _ => return None,
        };
        Some((Tid::from_bytes(args[1])?, word))
    }
}

impl Keyspace {
    /// The words of an entry that is still to come. None if it is certain to be passed over (R15); `is_next`: no other one comes first.
    #[must_use]
    pub fn words<'a>(&self, entry_term: u64, payload: &'a [u8], is_next: bool) -> Vec<(Tid, Word<'a>)> {
        let Ok((header, mut reader)) = BatchReader::new(payload) else { return Vec::new() };
        let last = self.origin(header.origin_node).unwrap_or_default();
        let (old, new) = ((last.start, last.epoch), (header.origin_start, header.origin_epoch));
        let due = if new == old { last.seq.saturating_add(1) } else { 1 };
        if header.term != entry_term
            || new < old
            || header.origin_seq < due
            || is_next && header.origin_seq > due
        {
            return Vec::new();
        }
        let elements = std::iter::from_fn(|| reader.next_element().ok().flatten());
        elements.filter_map(|element| Word::of(&element)).collect()
    }

    /// The home of a transaction that holds something here.
    #[must_use]
    pub fn home_of(&self, tid: Tid) -> Option<u64> {
        self.holds.by_tid.get(&tid).map(|hold| hold.home)
    }

    /// Whether a transaction holds all keys that these steps name. It may have got them in several rounds.
    #[must_use]
    pub fn is_held_for(&self, tid: Tid, steps: &[u8]) -> bool {
        let Some(hold) = self.holds.by_tid.get(&tid) else { return false };
        hold.part.whole || self.keys_in(steps).iter().all(|key| hold.part.keys.contains(*key))
    }

    /// The keys that a transaction holds here, or that it is known here to change elsewhere.
    #[must_use]
    pub fn keys_of(&self, tid: Tid) -> Vec<Vec<u8>> {
        let held = self.holds.by_tid.get(&tid).into_iter().flat_map(|hold| &hold.part.keys).map(|key| &**key);
        let (_, parts) = self.verdict(tid).unwrap_or_default();
        held.chain(parts.into_iter().flat_map(|(_, steps)| self.keys_in(steps))).map(<[u8]>::to_vec).collect()
    }

    fn keys_in<'a>(&self, mut steps: &'a [u8]) -> Vec<&'a [u8]> {
        let mut keys = Vec::new();
        while let Ok(Some(step)) = take_step(&mut steps) {
            let places = resolve_logged(&step.args, self.level())
                .and_then(|command| command.key_positions(&step.args));
            keys.extend(places.iter().flatten().map(|at| step.args[*at]));
        }
        keys
    }
}

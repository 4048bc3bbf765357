//! The outline of a log: its two-phase commit state and commands, without any data.
//!
//! Where the logs of a cluster can be cut depends only on their outlines. A restore can therefore find that
//! cut while it has at most one log's keys in memory.

use quorate_resp::Protocol;

use crate::command::internal::participant::put_step;
use crate::command::internal::shared_locks::commit_order;
use crate::command::internal::two_phase_commit::number;
use crate::command::reply::Reply;
use crate::entry::apply::{Applied, Host};
use crate::entry::batch::{BatchBuilder, BatchReader, Element, Header};
use crate::state::catalog::settings::SHARD;
use crate::state::keyspace::Keyspace;

/// Finds the commands of an entry that acquire locks.
#[derive(Default)]
struct Grants {
    /// For each element: whether it requests locks, and then whether they were granted.
    is_granted: Vec<bool>,
}

impl Host for Grants {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(is_granted) = self.is_granted.get_mut(n).filter(|is_request| **is_request) else {
            return run(&mut Reply::discard());
        };
        let mut reply = Vec::new();
        run(&mut Reply::new(&mut reply, Protocol::Resp2));
        *is_granted = reply == b"+HELD\r\n";
    }
}

impl Keyspace {
    /// The outline of this state, which belongs to log `shard`.
    #[must_use]
    pub fn outline(&self, shard: usize) -> Self {
        let mut outline = Self::new(1);
        outline.set_metadata(SHARD, Some(shard.to_string().as_bytes()));
        outline.skip_entry((self.index(), self.term()), self.meta.level, self.time_ms());
        outline.meta.gateways = self.meta.gateways.clone();
        outline.txn_locks = self.txn_locks.clone();
        // An outline repeats only the requests that were granted, so nothing may refuse them.
        outline.txn_locks.reservations.clear();
        outline
    }

    /// Applies an entry, and returns the payload that has the same effect on the outline. With
    /// `keeps_positions`, each element has a counterpart.
    pub fn apply_and_outline(
        &mut self,
        index: u64,
        term: u64,
        payload: &[u8],
        keeps_positions: bool,
    ) -> (Applied, Vec<u8>) {
        let mut reader = BatchReader::new(payload).ok().map(|(_, reader)| reader);
        let elements = Vec::from_iter(std::iter::from_fn(|| reader.as_mut()?.next_element().ok()?));
        let is_request = |element: &Element<'_>| {
            matches!(
                element,
                Element::Command { args, .. } if matches!(args[0], b"\0hold" | b"\0join" | b"\0share")
            )
        };
        let mut grants = Grants { is_granted: elements.iter().map(is_request).collect() };
        let applied = self.apply(index, term, payload, &mut grants);
        let mut batch = BatchBuilder::new();
        for (element, is_granted) in elements.iter().zip(grants.is_granted) {
            match self.outline_of(element, is_granted) {
                Some(line) => {
                    _ = batch.command_by(
                        crate::state::catalog::users::NODE_USER,
                        0,
                        &Vec::from_iter(line.iter().map(Vec::as_slice)),
                    )
                }
                None if keeps_positions => _ = batch.command(0, &[b"PING"]),
                None => {}
            }
        }
        // No entry has term 0, so the outline skips the batch too.
        let term = if applied.skipped() && applied.commands == 0 { 0 } else { term };
        (applied, batch.finish(&Header { term, ..applied.header }))
    }

    fn outline_of(&self, element: &Element<'_>, is_granted: bool) -> Option<Vec<Vec<u8>>> {
        let Element::Command { args, .. } = element else { return None };
        let line = || Vec::from_iter(args.iter().map(|arg| arg.to_vec()));
        match args[..] {
            [b"\0hold", tid, coordinator, age, count, ref rest @ ..] if is_granted => {
                // A watched key is locked like any other.
                let (watches, keys) = rest.split_at_checked(4 * number(count).ok()? as usize)?;
                let keys = watches.chunks(4).map(|watch| watch[1]).chain(keys.iter().copied());
                Some(
                    [args[0], tid, coordinator, age, b"0"]
                        .into_iter()
                        .chain(keys)
                        .map(<[u8]>::to_vec)
                        .collect(),
                )
            }
            [b"\0share", tid, _] if is_granted => {
                Some(vec![args[0].to_vec(), tid.to_vec(), BatchBuilder::new().finish_alone()])
            }
            [b"\0join", ..] if is_granted => Some(line()),
            [b"\0order" | b"\0settled" | b"\0void", ..] => Some(line()),
            // A release at time 0 would reserve the keys.
            [b"\0part", tid, b"0", b""] => Some([args[0], tid, b"1", b""].map(<[u8]>::to_vec).into()),
            [b"\0verdict" | b"\0part", _, _, _, ..] => {
                let mut line = line();
                line.iter_mut().skip(3).step_by(2).for_each(|steps| *steps = self.outline_of_steps(steps));
                Some(line)
            }
            _ => None,
        }
    }

    /// Steps that name the same keys, and change nothing.
    fn outline_of_steps(&self, steps: &[u8]) -> Vec<u8> {
        if steps.is_empty() || !commit_order(steps).is_empty() {
            return steps.to_vec();
        }
        let mut outline = Vec::new();
        put_step(&mut outline, 0, 0, 0, &[&[&b"EXISTS"[..]], &self.keys_in(steps)[..]].concat());
        outline
    }
}

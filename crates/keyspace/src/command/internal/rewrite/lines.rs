//! Rewrites a multi-key command on elements as one command per shard, so that the cost does not depend on the
//! size of the values.

use quorate_data::types::list::End;
use quorate_data::value::Value;

use super::ExecutedCommand;
use crate::command::invoke::context::WriteCtx;
use crate::command::{FindKeys, KeyPositions, Split};
use crate::state::keyspace::Keyspace;
use crate::state::observers::events::KeyspaceEvent;

impl WriteCtx<'_> {
    /// Records a command line for a part that the handler has already executed.
    pub(crate) fn record_part(&mut self, key: &[u8], line: &[&[u8]]) {
        if let Some(access_set) = &mut self.keyspace.access_set {
            access_set
                .lines
                .push((access_set.slot_map.shard_of(key), line.iter().map(|word| word.to_vec()).collect()));
        }
    }
}

impl Keyspace {
    /// Rewrites a cross-shard command as ordinary commands for each shard. Returns false if it has no such
    /// form.
    pub(super) fn put_lines(&mut self, done: &ExecutedCommand<'_>) -> bool {
        let own = self
            .access_set
            .as_mut()
            .map(|access_set| std::mem::take(&mut access_set.lines))
            .unwrap_or_default();
        match done.command.effects.split {
            _ if !own.is_empty() => {
                for (shard, line) in &own {
                    self.put_line(*shard, done, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
                }
            }
            Split::Move if let (from, Some(to)) = done.command.effects.ends.of(done.args) => {
                self.put_move(done, from, to)
            }
            Split::Move => {
                let (source, destination, member) = (done.args[1], done.args[2], done.args[3]);
                self.put_line(self.shard_of(source), done, &[b"SREM", source, member]);
                self.put_line(self.shard_of(destination), done, &[b"SADD", destination, member]);
            }
            split @ (Split::Keys | Split::Pairs | Split::Triples | Split::Streams) => {
                self.put_parts(done, split)
            }
            Split::Pop => self.put_pop(done),
            Split::Values | Split::AlwaysValues | Split::AllShards(_) => return false,
        }
        true
    }

    /// Rewrites a list move as a pop and a push. The element is read from its new position in the
    /// destination.
    fn put_move(&mut self, done: &ExecutedCommand<'_>, from: End, to: End) {
        let (source, destination) = (done.args[1], done.args[2]);
        let record = self.live(done.db, self.hash(destination), destination);
        let Some(Value::List(list)) = record.map(|record| &record.value) else { return };
        let Some(element) = list.peek(to).map(<[u8]>::to_vec) else { return };
        let pop: &[u8] = if from == End::Front { b"LPOP" } else { b"RPOP" };
        let push: &[u8] = if to == End::Front { b"LPUSH" } else { b"RPUSH" };
        self.put_line(self.shard_of(destination), done, &[push, destination, &element]);
        self.put_line(self.shard_of(source), done, &[pop, source]);
    }

    /// Sends each shard the same command, restricted to its own keys.
    fn put_parts(&mut self, done: &ExecutedCommand<'_>, split: Split) {
        let positions = done.command.key_positions(done.args).unwrap_or_default();
        let shards: Vec<usize> = positions.iter().map(|at| self.shard_of(done.args[*at])).collect();
        for shard in 0..=shards.iter().copied().max().unwrap_or(0) {
            if shards.contains(&shard) {
                let is_there = |number: usize| shards[number] == shard;
                self.put_line(shard, done, &with_keys(done.args, &positions, split, is_there));
            }
        }
    }

    /// Rewrites a multi-key pop for the one key that changed.
    fn put_pop(&mut self, done: &ExecutedCommand<'_>) {
        let positions = done.command.key_positions(done.args).unwrap_or_default();
        let is_changed = |key: &[u8]| {
            done.events.iter().any(
                |event| matches!(event, KeyspaceEvent::Changed { key: changed, .. } if **changed == *key),
            )
        };
        let Some(popped) = positions.iter().position(|at| is_changed(done.args[*at])) else { return };
        let mut line = with_keys(done.args, &positions, Split::Keys, |number| number == popped);
        if let FindKeys::KeyNum { .. } = done.command.keys[0].find {
            line[positions[0] - 1] = b"1";
        }
        self.put_line(self.shard_of(done.args[positions[popped]]), done, &line);
    }
}

/// The command line restricted to the keys whose ordinal numbers `is_meant` accepts.
fn with_keys<'a>(
    args: &[&'a [u8]],
    positions: &KeyPositions,
    split: Split,
    is_meant: impl Fn(usize) -> bool,
) -> Vec<&'a [u8]> {
    let mut numbers = vec![None; args.len()];
    positions.iter().enumerate().for_each(|(number, at)| numbers[*at] = Some(number));
    let key_of = |at: usize| numbers.get(at).copied().flatten();
    let number = |at: usize| match split {
        Split::Pairs => key_of(at).or_else(|| key_of(at.wrapping_sub(1))),
        Split::Triples => (0..3).find_map(|back| key_of(at.wrapping_sub(back))),
        Split::Streams => key_of(at).or_else(|| key_of(at.wrapping_sub(positions.len()))),
        _ => key_of(at),
    };
    let is_left = |at: usize| number(at).is_none_or(&is_meant);
    args.iter().enumerate().filter(|(at, _)| is_left(*at)).map(|(_, arg)| *arg).collect()
}

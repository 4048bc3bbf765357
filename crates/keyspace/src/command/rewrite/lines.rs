//! Commands on elements of several values: a line for each shard, so that the size of the values does not matter.

use quorate_data::{types::list::End, value::Value};

use super::Done;
use crate::{
    command::{self, Handler, KeyPositions, context::WriteCtx, reply::Reply},
    state::{keyspace::Keyspace, news::News},
};

/// What stands beside the keys of a command.
#[derive(Clone, Copy)]
enum Beside {
    /// Nothing.
    Nothing,
    /// A value behind each key.
    Value,
    /// Behind the keys, as many others.
    Others,
}

impl WriteCtx<'_> {
    /// Does a part of the command at hand by a line that writes one key and cannot fail. Such a command does everything so: if its keys
    /// are in several shards, these lines are its steps.
    pub(in crate::command) fn run(&mut self, line: &[&[u8]]) {
        let Some(Handler::Write(handler)) = command::lookup(line[0]).map(|command| &command.handler) else {
            unreachable!("a part is a write")
        };
        let db = self.db();
        handler(&mut WriteCtx::new(self.keyspace, db, line, 0), &mut Reply::discard())
            .expect("types and arguments are judged");
        self.note_line(line[1], line);
    }

    /// The same for a part that is done already.
    pub(in crate::command) fn note_line(&mut self, key: &[u8], line: &[&[u8]]) {
        if let Some(notebook) = &mut self.keyspace.notebook {
            notebook
                .lines
                .push((notebook.division.shard_of(key), line.iter().map(|word| word.to_vec()).collect()));
        }
    }
}

impl Keyspace {
    /// Puts down a command in several shards by lines of its own kind. False: there is no such way.
    pub(super) fn put_lines(&mut self, done: &Done<'_>) -> bool {
        let end = |at: usize| match done.args.get(at) {
            Some(word) if word.eq_ignore_ascii_case(b"left") => End::Front,
            _ => End::Back,
        };
        let own =
            self.notebook.as_mut().map(|notebook| std::mem::take(&mut notebook.lines)).unwrap_or_default();
        match done.command.name {
            _ if !own.is_empty() => {
                for (shard, line) in &own {
                    self.put_line(*shard, done, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
                }
            }
            "lmove" | "blmove" => self.put_move(done, end(3), end(4)),
            "rpoplpush" | "brpoplpush" => self.put_move(done, End::Back, End::Front),
            "smove" => {
                let (source, destination, member) = (done.args[1], done.args[2], done.args[3]);
                self.put_line(self.shard_of(source), done, &[b"SREM", source, member]);
                self.put_line(self.shard_of(destination), done, &[b"SADD", destination, member]);
            }
            "del" | "unlink" => self.put_parts(done, Beside::Nothing),
            "mset" => self.put_parts(done, Beside::Value),
            "xreadgroup" => self.put_parts(done, Beside::Others),
            "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => self.put_pop(done, None),
            "lmpop" | "zmpop" => self.put_pop(done, Some(1)),
            "blmpop" | "bzmpop" => self.put_pop(done, Some(2)),
            _ => return false,
        }
        true
    }

    /// An element has left one list, and stands at an end of another one now.
    fn put_move(&mut self, done: &Done<'_>, from: End, to: End) {
        let (source, destination) = (done.args[1], done.args[2]);
        let record = self.live(done.db, self.hash(destination), destination);
        let Some(Value::List(list)) = record.map(|record| &record.value) else { return };
        let Some(element) = list.peek(to).map(<[u8]>::to_vec) else { return };
        let pop: &[u8] = if from == End::Front { b"LPOP" } else { b"RPOP" };
        let push: &[u8] = if to == End::Front { b"LPUSH" } else { b"RPUSH" };
        self.put_line(self.shard_of(destination), done, &[push, destination, &element]);
        self.put_line(self.shard_of(source), done, &[pop, source]);
    }

    /// The same line for each shard, with the keys that it has.
    fn put_parts(&mut self, done: &Done<'_>, beside: Beside) {
        let positions = done.command.key_positions(done.args).unwrap_or_default();
        let shards: Vec<usize> = positions.iter().map(|at| self.shard_of(done.args[*at])).collect();
        for shard in 0..=shards.iter().copied().max().unwrap_or(0) {
            if shards.contains(&shard) {
                let is_there = |number: usize| shards[number] == shard;
                self.put_line(shard, done, &only(done.args, &positions, beside, is_there));
            }
        }
    }

    /// Only the first key with anything in it has changed. `number`: where the number of keys stands.
    fn put_pop(&mut self, done: &Done<'_>, number: Option<usize>) {
        let positions = done.command.key_positions(done.args).unwrap_or_default();
        let is_changed = |key: &[u8]| {
            done.news
                .iter()
                .any(|news| matches!(news, News::Changed { key: changed, .. } if **changed == *key))
        };
        let Some(popped) = positions.iter().position(|at| is_changed(done.args[*at])) else { return };
        let mut line = only(done.args, &positions, Beside::Nothing, |number| number == popped);
        if let Some(at) = number {
            line[at] = b"1";
        }
        self.put_line(self.shard_of(done.args[positions[popped]]), done, &line);
    }
}

/// A command line with some of its keys, which are told by their numbers.
fn only<'a>(
    args: &[&'a [u8]],
    positions: &KeyPositions,
    beside: Beside,
    is_meant: impl Fn(usize) -> bool,
) -> Vec<&'a [u8]> {
    let mut numbers = vec![None; args.len()];
    positions.iter().enumerate().for_each(|(number, at)| numbers[*at] = Some(number));
    let key_of = |at: usize| numbers.get(at).copied().flatten();
    let number = |at: usize| match beside {
        Beside::Nothing => key_of(at),
        Beside::Value => key_of(at).or_else(|| key_of(at.wrapping_sub(1))),
        Beside::Others => key_of(at).or_else(|| key_of(at.wrapping_sub(positions.len()))),
    };
    let is_left = |at: usize| number(at).is_none_or(&is_meant);
    args.iter().enumerate().filter(|(at, _)| is_left(*at)).map(|(_, arg)| *arg).collect()
}

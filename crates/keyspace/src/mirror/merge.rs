//! One sequence of commands out of what the shards of a node have done, each at its own pace.
//!
//! A transaction over shards stands at the place of its verdict, with all its parts. A part may go ahead of what its shard did
//! since the transaction held its keys there, for none of that has touched them. Holds are committed before their verdict, and that
//! before its parts, so no two shards wait for each other.

use std::collections::VecDeque;

use quorate_planted::{Bug, is_planted};
use quorate_resp::encode_command;

use super::Changes;
use crate::state::{
    holds::Tid,
    journal::{EVENT_BYTES, Event, Line, WAITING_BYTES_MAX},
};

/// Why a mirror has to begin anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    /// The keyspace is not the one that it began with.
    #[error("a shard is new here, or has taken a snapshot of another node")]
    Replaced,
    /// A bound was reached.
    #[error("too many changes wait to be sent")]
    TooMuch,
    /// The shards are not those that it began with.
    #[error("the shards have changed")]
    Shards,
}

/// See the module.
#[derive(Debug)]
pub struct Merge {
    queues: Vec<VecDeque<Event>>,
    bytes: usize,
}

impl Merge {
    /// For so many shards, while no transaction has happened in only some of them.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self { queues: (0..shards).map(|_| VecDeque::new()).collect(), bytes: 0 }
    }

    /// Takes the changes of each shard. Returns the commands that can be sent by now, as one transaction.
    ///
    /// # Errors
    /// If they cannot be put in order.
    pub fn advance(&mut self, changes: Vec<Changes>) -> Result<Vec<u8>, Gap> {
        if changes.len() != self.queues.len() {
            return Err(Gap::Shards);
        }
        for (queue, Changes { events, .. }) in self.queues.iter_mut().zip(changes) {
            self.bytes += events.iter().map(weight).sum::<usize>();
            queue.extend(events);
        }
        let (mut lines, mut before) = (Vec::new(), None);
        while before.replace(self.bytes) != Some(self.bytes) {
            for shard in 0..self.queues.len() {
                while self.step(shard, &mut lines)? {}
            }
        }
        if self.bytes > WAITING_BYTES_MAX { Err(Gap::TooMuch) } else { Ok(encode(&lines)) }
    }

    /// Takes the first event of a shard, if it is its turn.
    fn step(&mut self, shard: usize, out: &mut Vec<Line>) -> Result<bool, Gap> {
        let mut places = Vec::new();
        match self.queues[shard].front() {
            None | Some(Event::Part(..)) => return Ok(false),
            Some(Event::Own(_) | Event::Held(_)) => {}
            Some(Event::Verdict(tid, others, _)) => {
                for other in others {
                    let queue = self.queues.get(*other).ok_or(Gap::Shards)?;
                    let Some(at) = ready_part(queue, *tid) else { return Ok(false) };
                    places.push((*other, at));
                }
            }
        }
        match self.remove(shard, 0) {
            Some(Event::Own(line)) => out.push(line),
            Some(Event::Verdict(.., lines)) => {
                let parts = places.into_iter().filter_map(|(other, at)| match self.remove(other, at) {
                    Some(Event::Part(_, lines)) => Some(lines),
                    _ => None,
                });
                interleave(parts.chain([lines]).collect(), out);
            }
            _ => {}
        }
        Ok(true)
    }

    fn remove(&mut self, shard: usize, at: usize) -> Option<Event> {
        self.queues[shard].remove(at).inspect(|event| self.bytes -= weight(event))
    }
}

/// Where the part of a transaction is, if it is there and all before its holds has gone.
fn ready_part(queue: &VecDeque<Event>, tid: Tid) -> Option<usize> {
    let at = queue.iter().position(|event| match event {
        Event::Held(of) => *of == tid && !is_planted(Bug::MirrorPartBeforeHold),
        Event::Part(of, _) => *of == tid,
        _ => false,
    })?;
    matches!(queue[at], Event::Part(..)).then_some(at)
}

/// What each shard tells of, such as FLUSHDB, stands once: behind all that any did before it.
fn interleave(parts: Vec<Vec<Line>>, out: &mut Vec<Line>) {
    let mut parts: Vec<_> = parts.into_iter().map(|lines| lines.into_iter().peekable()).collect();
    loop {
        let mut common = None;
        for part in &mut parts {
            out.extend(std::iter::from_fn(|| part.next_if(|line| !line.is_common)));
            common = part.next().or(common);
        }
        let Some(common) = common else { return };
        out.push(common);
    }
}

fn weight(event: &Event) -> usize {
    EVENT_BYTES
        + match event {
            Event::Own(line) => line.bytes.len(),
            Event::Held(_) => 0,
            Event::Verdict(.., lines) | Event::Part(_, lines) => {
                lines.iter().map(|line| line.bytes.len()).sum()
            }
        }
}

fn encode(lines: &[Line]) -> Vec<u8> {
    let (mut out, mut db) = (Vec::new(), None);
    for (n, line) in lines.iter().enumerate() {
        if db.replace(line.db) != Some(line.db) {
            encode_command(&mut out, &["SELECT", &line.db.to_string()]);
        }
        if n == 0 && lines.len() > 1 {
            encode_command(&mut out, &["MULTI"]);
        }
        out.extend_from_slice(&line.bytes);
    }
    if lines.len() > 1 {
        encode_command(&mut out, &["EXEC"]);
    }
    out
}

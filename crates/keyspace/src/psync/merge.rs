//! Merges the journals of a node's shards, which advance independently, into one command stream.
//!
//! A cross-shard transaction is emitted at the position of its commit record, with the writes of all
//! participants. A participant's writes may overtake what its shard did after the transaction locked its
//! keys, because none of that touched those keys. Locks commit before the commit record, and the commit
//! record before the participants, so no two shards wait for each other.

use std::collections::VecDeque;

use quorate_inject::{Bug, is_injected};
use quorate_resp::encode_command;

use super::Changes;
use crate::state::observers::psync_journal::{EVENT_BYTES, JournalEvent, Line, PENDING_BYTES_MAX};
use crate::state::transactions::txn_locks::TxnId;

/// Why a Redis replica needs a new full sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResyncReason {
    /// The keyspace was replaced since the full sync.
    #[error("a shard is new here, or has taken a snapshot of another node or a copy of another region")]
    Replaced,
    /// The buffer limit was exceeded.
    #[error("too many changes wait to be sent")]
    Overflow,
    /// The set of shards has changed since the full sync.
    #[error("the shards have changed")]
    ShardsChanged,
}

/// The journal events of each shard that cannot be sent yet.
#[derive(Debug)]
pub struct Merge {
    queues: Vec<VecDeque<JournalEvent>>,
    bytes: usize,
}

impl Merge {
    /// Starts a merge of `shards` shards. No transaction may be committed in only some of its shards at this
    /// point.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self { queues: (0..shards).map(|_| VecDeque::new()).collect(), bytes: 0 }
    }

    /// Adds the changes of each shard. Returns the commands that can be sent now, as one transaction.
    ///
    /// # Errors
    /// If the shards have changed, or too many changes wait for their turn.
    pub fn advance(&mut self, changes: Vec<Changes>) -> Result<Vec<u8>, ResyncReason> {
        if changes.len() != self.queues.len() {
            return Err(ResyncReason::ShardsChanged);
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
        if self.bytes > PENDING_BYTES_MAX { Err(ResyncReason::Overflow) } else { Ok(encode(&lines)) }
    }

    /// Emits the first event of a shard, unless it must wait for another shard.
    fn step(&mut self, shard: usize, out: &mut Vec<Line>) -> Result<bool, ResyncReason> {
        let mut places = Vec::new();
        match self.queues[shard].front() {
            None | Some(JournalEvent::ParticipantCommit(..)) => return Ok(false),
            Some(JournalEvent::Command(_) | JournalEvent::Locked(_)) => {}
            Some(JournalEvent::Commit(tid, others, _)) => {
                for other in others {
                    let queue = self.queues.get(*other).ok_or(ResyncReason::ShardsChanged)?;
                    let Some(at) = ready_participant(queue, *tid) else { return Ok(false) };
                    places.push((*other, at));
                }
            }
        }
        match self.remove(shard, 0) {
            Some(JournalEvent::Command(line)) => out.push(line),
            Some(JournalEvent::Commit(.., lines)) => {
                let parts = places.into_iter().filter_map(|(other, at)| match self.remove(other, at) {
                    Some(JournalEvent::ParticipantCommit(_, lines)) => Some(lines),
                    _ => None,
                });
                interleave(parts.chain([lines]).collect(), out);
            }
            _ => {}
        }
        Ok(true)
    }

    fn remove(&mut self, shard: usize, at: usize) -> Option<JournalEvent> {
        self.queues[shard].remove(at).inspect(|event| self.bytes -= weight(event))
    }
}

/// The position of a participant's writes, if they have arrived and everything before the transaction's locks
/// was emitted.
fn ready_participant(queue: &VecDeque<JournalEvent>, tid: TxnId) -> Option<usize> {
    let at = queue.iter().position(|event| match event {
        JournalEvent::Locked(of) => *of == tid && !is_injected(Bug::ReplicaGetsCommitEarly),
        JournalEvent::ParticipantCommit(of, _) => *of == tid,
        _ => false,
    })?;
    matches!(queue[at], JournalEvent::ParticipantCommit(..)).then_some(at)
}

/// Concatenates the writes of the shards. A command that every shard records, such as FLUSHDB, is emitted
/// once, after all that preceded it in any shard.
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

fn weight(event: &JournalEvent) -> usize {
    EVENT_BYTES
        + match event {
            JournalEvent::Command(line) => line.bytes.len(),
            JournalEvent::Locked(_) => 0,
            JournalEvent::Commit(.., lines) | JournalEvent::ParticipantCommit(_, lines) => {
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

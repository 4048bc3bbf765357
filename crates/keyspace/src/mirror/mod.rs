//! What a *mirror* needs, a replica of Redis that follows a node: all keys as of one moment, and from then on their changes as
//! commands of Redis 7.2 that depend on neither time nor chance.
//!
//! None of it is state. Until [`Mirroring::begin_copy`] nothing is noted, and a write pays a branch.
//!
//! | module | holds |
//! |---|---|
//! | `lines`, `members`, `streams` | from what a command did to the commands that do the same |
//! | `merge` | one sequence of those of all shards |
//! | `copy` | the keys as a file |

mod copy;
mod lines;
mod members;
mod merge;
mod streams;

pub use self::{
    copy::{File, LEFT_OUT, Slice},
    members::{Timed, words_of_deadline},
    merge::{Gap, Merge},
};
use crate::state::{
    holds::Tid,
    journal::{Event, Journal},
    keyspace::Keyspace,
    walk::Walk,
};

/// What has happened in a shard, for [`Merge`].
#[derive(Debug)]
pub struct Changes {
    events: Vec<Event>,
    /// A lock, a queue, or the settings or producers of a stream were left out.
    pub is_incomplete: bool,
}

/// A keyspace between two entries, as far as mirrors are concerned.
pub struct Mirroring<'a>(&'a mut Keyspace);

impl Mirroring<'_> {
    /// Ends all copies, and the noting of changes.
    pub fn end(&mut self) {
        for walk in self.0.walks.journal.take().into_iter().flat_map(|journal| journal.walks.into_values()) {
            self.0.throw_away_tables(walk.abort());
        }
    }

    /// Begins a copy of the keys as they are now, and notes changes from now on. The caller gives it a number.
    pub fn begin_copy(&mut self, number: u64) {
        let walk = Walk::new(self.0.databases(), self.0.version());
        self.0.walks.journal.get_or_insert_default().walks.insert(number, walk);
    }

    /// Abandons it.
    pub fn end_copy(&mut self, number: u64) {
        if let Some(walk) = self.0.walks.journal.as_mut().and_then(|journal| journal.walks.remove(&number)) {
            self.0.throw_away_tables(walk.abort());
        }
    }

    /// What has happened since the last call.
    ///
    /// # Errors
    /// If not all of it is known.
    pub fn changes(&mut self) -> Result<Changes, Gap> {
        self.0.settle_journal();
        let journal = self.0.walks.journal.as_mut().ok_or(Gap::Replaced)?;
        if journal.is_over() {
            return Err(Gap::TooMuch);
        }
        journal.bytes = 0;
        let is_incomplete = std::mem::take(&mut journal.is_incomplete);
        Ok(Changes { events: std::mem::take(&mut journal.events), is_incomplete })
    }
}

impl Keyspace {
    /// See [`Mirroring`].
    pub fn mirroring(&mut self) -> Mirroring<'_> {
        Mirroring(self)
    }

    /// The journal, if there is one, with lines for everything that has happened.
    pub(crate) fn journal(&mut self) -> Option<&mut Journal> {
        self.settle_journal();
        self.walks.journal.as_deref_mut()
    }

    /// Carries out the steps of a transaction over shards. At its home, `others` are the shards that have steps, too.
    pub(crate) fn carry_out_jointly(
        &mut self,
        tid: Tid,
        others: Option<Vec<usize>>,
        time_ms: u64,
        steps: &[u8],
    ) {
        if let Some(journal) = self.journal().filter(|_| others.is_some() || !steps.is_empty()) {
            journal.event(match others {
                Some(others) => Event::Verdict(tid, others, Vec::new()),
                None => Event::Part(tid, Vec::new()),
            });
            journal.is_joint = true;
        }
        self.carry_out(tid, time_ms, steps);
        if let Some(journal) = self.journal() {
            journal.is_joint = false;
        }
    }
}

//! Leaving what is there for a command that waits to its own node (R57).
//!
//! What is given to a client that cannot take it is lost, and an entry cannot know which nodes are alive: it may be applied long
//! after it was written. So the entries of a node serve its own clients only. What is there for a client of another node stays where it is
//! until that node has applied the entry, too, and fetches it by an entry of its own. A node that is dead fetches nothing; after a while the
//! others fetch what it has left (see [`Keyspace::passed_over`]).

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::{
    types::queue::{Now, Queue},
    value::Value,
};
use quorate_planted::{Bug, is_planted};

use crate::{
    command::{group_of, group_of_worker},
    state::{
        keyspace::Keyspace,
        waiters::{Waiter, WaiterId, WaitsFor},
    },
};

/// So many clients are told at a time that something is there for them. When they have fetched it, others are.
const CALLED_MAX: usize = 128;

/// What an entry does about a command that waits for a key with something in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// It is tried.
    Now,
    /// Its node is told to fetch.
    Later,
    /// There is nothing for it; there may be for the next one.
    Never,
    /// All that is there belongs to those before it.
    Over,
}

/// What of one key is left for whom, so far.
#[derive(Debug, Default)]
pub(crate) struct Left {
    elements: usize,
    /// Of each group, one client is told at a time: it may take everything.
    groups: BTreeSet<Box<[u8]>>,
    /// Jobs, by what workers ask for.
    jobs: BTreeMap<Box<[u8]>, usize>,
}

impl Left {
    /// Whose turn it is: `waiter` is the next one in the order in which they came.
    pub(crate) fn turn(&mut self, value: Option<&Value>, now: Now, waiter: &Waiter, is_own: bool) -> Turn {
        let is_own = is_own || is_planted(Bug::ServedWithoutItsNode);
        if waiter.kind == WaitsFor::Fill {
            return Turn::Now;
        }
        if waiter.kind == WaitsFor::Lock {
            // One of them can have it.
            if self.elements > 0 {
                return Turn::Over;
            }
            self.elements = usize::from(!is_own);
            return if is_own { Turn::Now } else { Turn::Later };
        }
        let elements = match value {
            Some(Value::List(list)) => list.len(),
            Some(Value::SortedSet(set)) => set.len(),
            Some(Value::Queue(queue)) if waiter.kind == WaitsFor::Job => {
                return self.turn_at_queue(queue, now, waiter, is_own);
            }
            Some(Value::Stream(stream)) if waiter.kind == WaitsFor::Group && !is_own => {
                // Without its group, it gets an error: that takes nothing.
                let Some(group) = group_of(&waiter.args).and_then(|name| stream.group(name)) else {
                    return Turn::Now;
                };
                let is_late = |(_, ms): (&[u8], u64)| stream.idle_entries(group, ms, now.ms).next().is_some();
                let has_some = group.last_id() < stream.last_id() || waiter.claims().is_some_and(is_late);
                let is_next = has_some && self.groups.insert(group.name().into());
                return if is_next { Turn::Later } else { Turn::Never };
            }
            // XREAD takes nothing away.
            _ => return Turn::Now,
        };
        if self.elements >= elements.min(CALLED_MAX) {
            return Turn::Over;
        }
        self.elements += usize::from(!is_own);
        if is_own { Turn::Now } else { Turn::Later }
    }

    fn turn_at_queue(&mut self, queue: &Queue, now: Now, waiter: &Waiter, is_own: bool) -> Turn {
        if self.elements >= queue.available(None, now).min(CALLED_MAX) {
            return Turn::Over;
        }
        if let Some(group) = group_of_worker(&waiter.args) {
            let given = self.jobs.entry(group.into()).or_default();
            if *given >= queue.available(Some(group), now) {
                return Turn::Never;
            }
            *given += usize::from(!is_own);
        }
        self.elements += usize::from(!is_own);
        if is_own { Turn::Now } else { Turn::Later }
    }

    /// Whether anything is left for anybody.
    pub(crate) fn is_something(&self) -> bool {
        self.elements > 0 || !self.groups.is_empty()
    }
}

impl Keyspace {
    /// Commands that wait for clients of this start of a node beside something that was left for others before the last call, and
    /// that nobody has fetched. The node fetches it for them: who was before them is dead, or too slow.
    pub fn passed_over(&mut self, origins: &[(u64, u64)]) -> Vec<WaiterId> {
        let mut found = Vec::new();
        let left = self.waiters.take_left();
        if !self.level().waiters_fetch {
            return found;
        }
        let now = self.queue_time();
        for (db, key) in left {
            let value = self.live(db, self.hash(&key), &key).map(|record| &record.value);
            let (mut left, mut from) = (Left::default(), 0);
            while let Some(number) = self.waiters.next_for((db, &key), value, now, from) {
                from = number + 1;
                let waiter = self.waiters.by_number(number).expect("it is in the queue");
                if !origins.contains(&(waiter.id.node, waiter.id.start)) {
                    continue;
                }
                match left.turn(value, now, waiter, false) {
                    Turn::Later => found.push(waiter.id),
                    Turn::Now | Turn::Never => {}
                    Turn::Over => break,
                }
            }
        }
        found
    }

    /// Who waits behind this one is looked at anew: what was there for it may be there for them.
    pub(crate) fn pass_on(&mut self, waiter: &Waiter) {
        for key in &waiter.args[waiter.keys.clone()] {
            self.waiters.signal(waiter.db, key, false);
        }
    }
}

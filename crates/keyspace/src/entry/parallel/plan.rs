//! Finds the next run of a batch, and divides it into tasks that have no key in common.

use std::collections::BTreeMap;

use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use super::RUN_MAX;
use crate::command;
use crate::command::invoke::speculation::uses_only_its_keys;
use crate::entry::batch::{BatchReader, Element, Step};
use crate::state::keyspace::Keyspace;

/// An element with more keys than this ends a run, because copying them would take as long as executing it.
const KEYS_MAX: usize = 256;

/// The database, hash and name of each key of an element.
type Keys<'a> = SmallVec<(usize, u64, &'a [u8]), 4>;

/// An element of a run.
pub(super) struct Planned<'a> {
    pub(super) element: Element<'a>,
    pub(super) keys: Keys<'a>,
    /// The batch after this element.
    pub(super) rest: BatchReader<'a>,
}

/// Consecutive elements that may run speculatively.
pub(super) struct Run<'a> {
    pub(super) elements: Vec<Planned<'a>>,
    /// The positions of the elements of each task, in log order. The longest task is first.
    pub(super) tasks: Vec<Vec<usize>>,
}

impl Keyspace {
    /// The longest run at the start of `reader`.
    pub(super) fn plan<'a>(&self, mut reader: BatchReader<'a>) -> Run<'a> {
        let next = || {
            let element = reader.next_element().ok().flatten()?;
            Some(Planned { keys: self.keys_for_speculation(&element)?, element, rest: reader.clone() })
        };
        let elements: Vec<_> = std::iter::from_fn(next).take(RUN_MAX).collect();
        Run { tasks: tasks(&elements), elements }
    }

    /// The keys of an element. `None` if it must run serially.
    fn keys_for_speculation<'a>(&self, element: &Element<'a>) -> Option<Keys<'a>> {
        let mut keys = Keys::new();
        let mut add = |db: usize, args: &[&'a [u8]]| {
            let command = command::resolve_logged(args, self.level()).ok()?;
            let positions = command.key_positions(args).ok()?;
            let is_eligible = (command.is_script() || uses_only_its_keys(command, args))
                && db < self.databases()
                && keys.len() + positions.len() <= KEYS_MAX
                && positions.iter().all(|at| self.owns(args[*at]));
            is_eligible.then(|| keys.extend(positions.iter().map(|at| (db, self.hash(args[*at]), args[*at]))))
        };
        match element {
            Element::Command { db, args, .. } => add(*db, args)?,
            Element::Transaction { watches, .. } if !watches.is_empty() => return None,
            Element::Transaction { steps, .. } => steps.iter().try_for_each(|step| match step {
                Step::Command { db, args } => add(*db, args),
                Step::Local(_) => None,
            })?,
        }
        // A script that declares no key nearly always uses undeclared ones.
        (!keys.is_empty()).then_some(keys)
    }
}

/// The connected components of the elements, where a common key connects two of them (union-find).
fn tasks(elements: &[Planned<'_>]) -> Vec<Vec<usize>> {
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let (mut parents, mut first_users) = (Vec::from_iter(0..elements.len()), BTreeMap::new());
    let most = if is_injected(Bug::TasksShareKey) { 1 } else { KEYS_MAX };
    for (at, planned) in elements.iter().enumerate() {
        for (db, hash, _) in planned.keys.iter().take(most) {
            let (own, other) = (root(&mut parents, at), *first_users.entry((db, hash)).or_insert(at));
            parents[own] = root(&mut parents, other);
        }
    }
    let mut tasks = vec![Vec::new(); elements.len()];
    (0..elements.len()).for_each(|at| tasks[root(&mut parents, at)].push(at));
    tasks.retain(|task| !task.is_empty());
    tasks.sort_by_key(|task| std::cmp::Reverse(task.len()));
    tasks
}

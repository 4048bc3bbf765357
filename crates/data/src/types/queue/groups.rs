//! The jobs of a queue by group. This index finds the next job to claim when some groups are at their
//! concurrency or rate limit.

use quorate_memory::footprint;

use super::rate_limit::GroupWindow;
use super::{JobIndex, Settings, add, remove_sorted};
use crate::tree::Tree;

#[derive(Clone, Debug, Default)]
struct Group {
    name: Box<[u8]>,
    /// Due jobs, in claim order.
    ready: JobIndex,
    /// Claimed jobs, by the end of their visibility timeout.
    claimed: JobIndex,
    /// The next job to claim. `None` if no job is ready or the group is at its limit.
    head: Option<(u64, u64)>,
    /// The number of jobs that can be claimed now.
    claimable: usize,
}

/// The ready and claimed jobs of all groups. Jobs without a group form one group that has no limit.
#[derive(Clone, Debug, Default)]
pub(super) struct Groups {
    /// Sorted by name. Every group has at least one job.
    list: Tree<Group>,
    /// The `head` of each group.
    heads: JobIndex,
    claimable: usize,
    limit: usize,
    /// The number of claims that a group may have in one window.
    rate: usize,
    window: GroupWindow,
}

impl Groups {
    pub(super) fn new(settings: &Settings) -> Self {
        let mut groups = Self::default();
        groups.set_limits(settings);
        groups
    }

    pub(super) fn add_ready(&mut self, name: &[u8], claim_order: (u64, u64)) {
        self.change(name, |group| add(&mut group.ready, claim_order));
    }

    pub(super) fn remove_ready(&mut self, name: &[u8], claim_order: (u64, u64)) {
        self.change(name, |group| {
            remove_sorted(&mut group.ready, &claim_order);
        });
    }

    pub(super) fn add_claimed(&mut self, name: &[u8], until: (u64, u64)) {
        self.change(name, |group| add(&mut group.claimed, until));
    }

    pub(super) fn remove_claimed(&mut self, name: &[u8], until: (u64, u64)) {
        self.change(name, |group| {
            remove_sorted(&mut group.claimed, &until);
        });
    }

    pub(super) fn set_limits(&mut self, settings: &Settings) {
        let limit = settings.group_limit as usize;
        let rate = settings.group_rate.map_or(usize::MAX, |rate| rate.count() as usize);
        if (limit, rate) == (self.limit, self.rate) {
            return;
        }
        (self.limit, self.rate) = (limit, rate);
        let names: Vec<_> = self.list.iter().map(|group| group.name.clone()).collect();
        names.iter().for_each(|name| self.change(name, |_| {}));
    }

    /// The number of groups that have jobs or a claim count. A group with both counts twice.
    pub(super) fn count(&self) -> usize {
        self.list.len() + self.window.len()
    }

    pub(super) fn window(&self) -> &GroupWindow {
        &self.window
    }

    /// Replaces the claim counts of all groups.
    pub(super) fn set_window(&mut self, window: GroupWindow) {
        let (old, new) = (std::mem::replace(&mut self.window, window.clone()), window);
        old.names().chain(new.names()).for_each(|name| self.change(name, |_| {}));
    }

    /// Changes the claim count of one group.
    pub(super) fn change_window(&mut self, name: &[u8], change: impl FnOnce(&mut GroupWindow)) {
        change(&mut self.window);
        self.change(name, |_| {});
    }

    fn change(&mut self, name: &[u8], change: impl FnOnce(&mut Group)) {
        let at = self.list.position(|group| *group.name < *name);
        if self.list.get(at).is_none_or(|group| *group.name != *name) {
            self.list.insert(at, Group { name: name.into(), ..Group::default() });
        }
        let (limit, rate_room) = match name.is_empty() {
            true => (usize::MAX, usize::MAX),
            false => (self.limit, self.rate.saturating_sub(self.window.claims_of(name) as usize)),
        };
        let changed = self.list.update(at, |group| {
            change(group);
            let room = limit.saturating_sub(group.claimed.len()).min(rate_room);
            let before = (group.head, group.claimable);
            group.claimable = group.ready.len().min(room);
            group.head = group.ready.get(0).copied().filter(|_| room > 0);
            (before, (group.head, group.claimable), group.ready.is_empty() && group.claimed.is_empty())
        });
        let (before, after, is_empty) = changed.expect("the group exists or was just inserted");
        self.claimable = self.claimable - before.1 + after.1;
        if before.0 != after.0 {
            before.0.iter().for_each(|head| {
                remove_sorted(&mut self.heads, head);
            });
            after.0.into_iter().for_each(|head| add(&mut self.heads, head));
        }
        if is_empty {
            self.list.remove(at);
        }
    }

    fn group(&self, name: &[u8]) -> Option<&Group> {
        let at = self.list.position(|group| *group.name < *name);
        self.list.get(at).filter(|group| *group.name == *name)
    }

    /// The next job to claim, in one group or in all.
    pub(super) fn next(&self, name: Option<&[u8]>) -> Option<(u64, u64)> {
        match name {
            Some(name) => self.group(name)?.head,
            None => self.heads.get(0).copied(),
        }
    }

    /// The number of jobs that can be claimed now, in one group or in all.
    pub(super) fn claimable(&self, name: Option<&[u8]>) -> usize {
        name.map_or(self.claimable, |name| self.group(name).map_or(0, |group| group.claimable))
    }

    /// The claimed jobs of a group.
    pub(super) fn claimed(&self, name: &[u8]) -> Option<&JobIndex> {
        self.group(name).map(|group| &group.claimed)
    }
}

footprint!(Group: name, ready, claimed; head, claimable);
footprint!(Groups: list, heads, window; claimable, limit, rate);

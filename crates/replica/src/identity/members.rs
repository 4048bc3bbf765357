//! The members and their runs as this node knows them, and the check of their credentials (R5).

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_inject::inject;

use super::contradiction::{Cause, Contradiction};
use super::credentials::{Credentials, Refusal};
use super::refusals::not_a_member_message;
use super::{Identity, KnownMembers, RunId};
use crate::types::{Member, NodeId};

impl KnownMembers {
    /// The latest run of a member that this node has admitted or read from the record.
    fn newest(&self, id: NodeId) -> Option<RunId> {
        self.starts.get(&id).copied().max(self.seen.get(&id).copied())
    }

    /// Rejects a removed node, and a run that a later one has superseded.
    pub(super) fn check_run(&self, id: NodeId, run: RunId) -> Result<(), String> {
        if self.former.contains(&id) && !self.members.contains_key(&id) {
            return Err(not_a_member_message(id));
        }

        inject!(ReusedIdentity => return Ok(()));
        if self.newest(id).is_some_and(|newest| is_older(run, newest)) {
            return Err(format!(
                "node {id} was restarted elsewhere: messages from its earlier run are rejected"
            ));
        }
        Ok(())
    }

    /// Rejects a removed node, and a node that has a member's ID but another data directory.
    fn check_membership(&self, id: NodeId, it: &Credentials, starts_follow_log: bool) -> Result<(), String> {
        let Some(member) = self.members.get(&id) else {
            let was_member =
                self.former.contains(&id) || (starts_follow_log && self.starts.contains_key(&id));
            return if was_member { Err(not_a_member_message(id)) } else { Ok(()) };
        };

        if member.incarnation != it.incarnation {
            return Err(format!(
                "node {id} is a member with another data directory: if its disk is lost, run QUORATE NODE \
                 REMOVE {id} on any member and start the new node with --join and without --node-id; \
                 otherwise start it on its own data directory"
            ));
        }
        Ok(())
    }

    /// Rejects a run if this node knows a later one, or another one with the same start count.
    fn check_start(&self, id: NodeId, it: &Credentials) -> Result<(), Refusal> {
        let mut runs = self.newest(id).into_iter().chain(self.stored.get(&id).copied());
        if let Some((later, _)) = runs.find(|run| is_older(it.run(), *run)) {
            let why = format!(
                "the data directory of node {id} is an older copy: its start count is {}, but the cluster \
                 has seen start {later}. It may lack writes that it acknowledged. If the cluster has a \
                 leader, run QUORATE NODE REMOVE {id} and start the node with --join on an empty directory",
                it.start
            );
            return Err(Refusal { why, distrust: true });
        }
        Ok(())
    }
}

/// Whether `run` is superseded by `newest`: it is an earlier start, or another copy with the same start
/// count.
fn is_older((start, nonce): RunId, (newest_start, newest_nonce): RunId) -> bool {
    start < newest_start || (start == newest_start && nonce != newest_nonce)
}

impl Identity {
    /// Checks another node's credentials. The error tells that node's operator what to do.
    ///
    /// An unknown node is admitted: this node's log may be too short to list it, and it may be the only node
    /// that can extend that log. Raft's rules on votes and logs limit what an unknown node can do.
    ///
    /// `is_certain` means that no earlier run can still be alive. Without it, a new run is admitted but does
    /// not supersede the earlier one (R90).
    pub(crate) fn check(&self, id: NodeId, it: &Credentials, is_certain: bool) -> Result<(), Refusal> {
        // A witness learns of starts outside its log, so it may know starts of members that its log does not
        // list yet.
        let starts_follow_log = !self.is_witness();
        let mut known = self.known();
        known.check_membership(id, it, starts_follow_log)?;

        inject!(ReusedIdentity => return Ok(()));
        known.check_start(id, it)?;

        // Only shard 0 admits runs. It has compared the log of a run that it knows already.
        if !self.is_shard_zero() {
            return self.check_log(id, it.run(), (it.last, it.term));
        }
        let newest = known.newest(id);
        if newest != Some(it.run()) {
            self.check_log(id, it.run(), (it.last, it.term))?;
        }

        let is_later = newest.is_none_or(|(start, _)| start < it.start);
        if is_certain && is_later && known.members.contains_key(&id) {
            debug_assert!(newest < Some(it.run()), "the admitted run of a member never goes back");
            known.seen.insert(id, it.run());
            self.runs.notify_waiters();
        }
        Ok(())
    }

    /// Checks that `run` is the latest run of member `id` that this node has admitted.
    ///
    /// # Errors
    /// If it is superseded, or the member was removed.
    pub(crate) fn check_run(&self, id: NodeId, run: RunId) -> Result<(), String> {
        self.known().check_run(id, run)
    }

    /// Waits until a later run of member `id` is admitted.
    pub(crate) async fn superseded(&self, id: NodeId, run: RunId) {
        loop {
            // Subscribe before the check, so that no change is missed.
            let change = self.runs.notified();
            if self.check_run(id, run).is_err() {
                return;
            }
            change.await;
        }
    }

    /// Updates the members from the latest membership.
    pub fn set_members(&self, members: BTreeMap<NodeId, Member>) {
        let mut known = self.known();
        let before = std::mem::replace(&mut known.members, members);
        let gone: Vec<NodeId> = before.into_keys().filter(|id| !known.members.contains_key(id)).collect();
        known.former.extend(gone);
    }

    /// Returns the member that the credentials claim to be, if they name its data directory but not the run
    /// that this node knows.
    pub(crate) fn conflicting_member(&self, id: NodeId, it: &Credentials) -> Option<Member> {
        let known = self.known();
        let member = known.members.get(&id)?;
        let is_known = known.newest(id) == Some(it.run());
        (!is_known && member.incarnation == it.incarnation).then(|| member.clone())
    }

    /// Records that it is unknown whether this run is the real member, so that the check is not repeated.
    pub(crate) fn note_undecided(&self, id: NodeId, run: RunId) {
        self.known().undecided.insert(id, run);
    }

    /// Whether this run was recorded as undecided.
    pub(crate) fn is_undecided(&self, id: NodeId, run: RunId) -> bool {
        self.known().undecided.get(&id) == Some(&run)
    }

    /// Whether `addr` is the member's bus address in the membership.
    pub(crate) fn is_member_address(&self, id: NodeId, addr: &str) -> bool {
        self.known().members.get(&id).is_some_and(|member| member.bus == addr)
    }

    /// Every node ID that was ever in use, as far as this node knows.
    pub fn used_ids(&self) -> Vec<NodeId> {
        let known = self.known();
        known.members.keys().chain(known.starts.keys()).copied().collect()
    }

    /// The IDs that no new member may get. The log may list a removed node whose start was never recorded. A
    /// node that catches up would take a new member with that ID for a copy.
    pub fn reserved_ids(&self) -> BTreeSet<NodeId> {
        let mut ids = self.known().listed.clone();
        ids.extend(self.used_ids());
        ids
    }

    /// Notes the nodes of an applied membership.
    pub(crate) fn note_applied_members(&self, ids: impl Iterator<Item = NodeId>) {
        self.known().listed.extend(ids);
    }

    /// Sets the members' latest runs as read from the snapshot and the log on disk.
    pub(crate) fn set_stored_starts(&self, runs: BTreeMap<NodeId, RunId>) {
        self.known().stored = runs;
    }

    /// Applies a member's latest run from the replicated record.
    ///
    /// # Errors
    /// If the record is about this node and names a run that this data directory lacks. Then the directory is
    /// an older copy. A node that had only just started, and did not know the record yet, may have admitted
    /// it (R5).
    pub fn set_known_start(&self, id: NodeId, start: u64, nonce: u64) -> io::Result<()> {
        if !self.is_shard_zero() {
            return Ok(());
        }

        let mut is_older_copy = id == self.node_id() && self.run_history().lacks((start, nonce));
        inject!(ReusedIdentity => is_older_copy = false);
        if is_older_copy {
            let addresses = self.member_addresses();
            return Err(self.store_contradiction(Contradiction {
                cause: Cause::OlderCopy,
                common: None,
                addresses,
            }));
        }

        let mut known = self.known();
        known.starts.insert(id, (start, nonce));
        self.runs.notify_waiters();

        // The record replaces what this node has learned in other ways, unless that is later.
        let is_recorded = |(other_start, _): &RunId| *other_start <= start;
        if known.seen.get(&id).is_some_and(is_recorded) {
            known.seen.remove(&id);
        }
        if known.stored.get(&id).is_some_and(is_recorded) {
            known.stored.remove(&id);
        }
        Ok(())
    }

    /// The runs that are not in the replicated record yet. The leader proposes them.
    pub fn unrecorded_starts(&self) -> Vec<(NodeId, u64, u64)> {
        if !self.is_shard_zero() {
            return Vec::new();
        }

        // A node makes no handshake with itself, so it adds its own run here.
        let mut known = self.known();
        let me = self.node_id();
        let (own_start, own_nonce) = self.run();
        if me != 0 && known.starts.get(&me).is_none_or(|(recorded, _)| *recorded < own_start) {
            known.seen.insert(me, (own_start, own_nonce));
        }

        known.seen.iter().map(|(id, (start, nonce))| (*id, *start, *nonce)).collect()
    }
}

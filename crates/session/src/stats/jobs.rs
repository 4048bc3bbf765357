//! Reports the commands that jobs have executed to this node's statistics, audit log and ACL log.

use std::cell::OnceCell;
use std::rc::{Rc, Weak};

use quorate_keyspace::{Report, Reported};
use quorate_replica::EntryReports;

use super::audit;
use crate::acl::{AclEvent, Context};
use crate::node::Node;

/// Shown in place of a client address.
const JOB: &str = "job";

/// The callback for the reports of each entry. Every replica executes a job, and the leader of its shard
/// reports it. What the node replays at startup was reported in an earlier run.
pub(crate) fn callback(node: Rc<OnceCell<Weak<Node>>>) -> Rc<dyn Fn(EntryReports)> {
    Rc::new(move |EntryReports { reported, is_leader, predates_start }| {
        if let Some(node) = node.get().and_then(Weak::upgrade) {
            report(&node, reported, is_leader && (!predates_start || node.is_configured.get()));
        }
    })
}

/// Reports what one keyspace has collected.
pub(crate) fn report(node: &Node, reported: Reported, with_jobs: bool) {
    for event in reported.events {
        match event {
            Report::Removed { db, key } => tracing::error!(
                db,
                key = %key.escape_ascii(),
                "a command that panicked left this key damaged, and the key was removed. See \
                 docs/operations/runbooks/internal-error.md"
            ),
            _ if !with_jobs => {}
            Report::Audited { user, line, outcome, .. } => audit(&user, &JOB, &line, &outcome),
            Report::Denied { user, reason, object } => {
                let context = Context::TopLevel;
                node.access.acl_log.record(AclEvent {
                    reason,
                    context,
                    object,
                    user,
                    client: JOB.to_owned(),
                });
            }
        }
    }
    if with_jobs {
        reported.calls.iter().for_each(|(command, calls)| node.stats.called_by_jobs(command, *calls));
        for ((user, command), count) in reported.summarized {
            let line = format!("{} ({count} more calls)", command.replace('|', " ").to_uppercase());
            audit(&user, &JOB, &line, "not recorded");
        }
        if reported.dropped > 0 {
            tracing::warn!("{} more events of jobs are not listed", reported.dropped);
        }
    }
}

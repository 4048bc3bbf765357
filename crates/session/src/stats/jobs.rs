//! Reports the commands that jobs have executed to this node's statistics, audit log and ACL log.

use quorate_keyspace::{Keyspace, Report, Reported};

use super::audit;
use crate::acl::{AclEvent, Context};
use crate::node::Node;

/// Shown in place of a client address.
const JOB: &str = "job";

/// Collects from all shards. Every replica executes a job; the leader of its shard reports it.
pub(crate) fn collect(node: &Node) {
    for shard in node.shards.all() {
        report(node, shard.with_keyspace(Keyspace::take_reports), shard.leads() && node.is_ready());
    }
}

/// Reports what one keyspace has collected.
pub(crate) fn report(node: &Node, reported: Reported, with_jobs: bool) {
    for event in reported.events {
        match event {
            Report::Removed { db, key } => tracing::error!(
                db,
                key = %key.escape_ascii(),
                "a command that panicked left this key damaged, and the key was removed. See docs/operations/runbooks/internal-error.md"
            ),
            _ if !with_jobs => {}
            Report::Audited { user, line, outcome } => audit(&user, &JOB, &line, &outcome),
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
        if reported.dropped > 0 {
            tracing::warn!(target: "quorate_audit", "{} more events of jobs are not listed", reported.dropped);
        }
    }
}

/// Drops the job reports from log replay at startup. They were reported in an earlier run.
pub(crate) fn skip_replay(node: &Node) {
    for shard in node.shards.all() {
        report(node, shard.with_keyspace(Keyspace::take_reports), false);
    }
}

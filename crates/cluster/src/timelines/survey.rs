//! An emergency command runs when the local membership and timeline are most likely to be stale. So it first
//! asks every node that it can reach, and the members that those nodes list (R197).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_replica::{Member, NodeReport};

use super::Fenced;
use crate::membership::Inner;

/// The reports of the reachable nodes of this cluster.
pub(crate) struct Survey {
    pub(crate) own: NodeReport,
    others: Vec<NodeReport>,
}

impl Survey {
    /// All reports, including this node's.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.others.iter().chain([&self.own])
    }

    pub(crate) fn report_of(&self, member: &Member) -> Option<&NodeReport> {
        self.reports().find(|report| report.is_of(member))
    }

    /// The node with the most recent log on this node's timeline. This node wins a tie.
    pub(crate) fn newest(&self) -> &NodeReport {
        let is_comparable = |report: &&NodeReport| {
            !report.is_older_release() && report.timeline().term == self.own.timeline().term
        };
        self.reports().filter(is_comparable).max_by_key(|report| report.last).unwrap_or(&self.own)
    }

    /// The highest term that a node has seen or promised.
    pub(crate) fn highest_term(&self) -> u64 {
        self.reports()
            .flat_map(|it| [it.term, it.last.0, it.timeline().promised, it.timeline().rank()])
            .max()
            .unwrap_or(0)
    }

    /// Checks that this node still belongs to the cluster.
    pub(crate) fn check_member(&self) -> Result<(), String> {
        if self.own.timeline().is_fenced {
            return Err(Fenced.to_string());
        }
        match self.newest() {
            newest if newest.members.values().any(|member| self.own.is_of(member)) => Ok(()),
            newest => Err(format!(
                "this node is not a member in the most recent log, which the node at {} has",
                newest.announcement.bus
            )),
        }
    }
}

impl Inner {
    /// Exchanges timelines with all nodes that this node can find, except the members for which `is_skipped`
    /// is true.
    pub(crate) async fn survey(&self, limit: Duration, is_skipped: impl Fn(&Member) -> bool) -> Survey {
        let members = self.consensus().view().members;
        let skipped = members.values().filter(|member| is_skipped(member)).map(|member| member.bus.clone());
        let mut asked = BTreeSet::from_iter(skipped.chain([self.timelines.bus.clone()]));
        let mut found = Vec::from_iter(members.into_values().map(|member| member.bus));
        found.extend(self.consensus().peer_addresses());
        found.extend(
            self.timelines
                .unlisted
                .lock()
                .expect("not poisoned")
                .iter()
                .chain(&self.timelines.hints)
                .cloned(),
        );
        let (mut pending, mut others) = (FuturesUnordered::new(), Vec::new());
        loop {
            for bus in std::mem::take(&mut found) {
                if asked.insert(bus.clone()) {
                    pending.push(async move { self.announce_to(&bus, limit).await });
                }
            }
            match pending.next().await {
                Some(Ok(report)) if report.announcement.cluster == self.consensus().identity().cluster() => {
                    found.extend(
                        report
                            .members
                            .values()
                            .filter(|member| !is_skipped(member))
                            .map(|member| member.bus.clone()),
                    );
                    others.push(report);
                }
                Some(_) => {}
                None => return Survey { own: self.own_report().await, others },
            }
        }
    }
}

//! An emergency command runs when the local membership and timeline are most likely to be stale. So it first
//! asks every node that it can reach, and the members that those nodes list (R197).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_replica::{Contact, Member, NodeReport};

use super::{Fenced, RETIRED_SECRET};
use crate::membership::Inner;

/// The reports of the reachable nodes of this cluster.
pub(crate) struct Survey {
    pub(crate) own: NodeReport,
    others: Vec<NodeReport>,
    /// The addresses at which a node runs that gives no report, each with the reason.
    refusals: BTreeMap<String, String>,
}

impl Survey {
    /// All reports, including this node's.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.others.iter().chain([&self.own])
    }

    /// The report of a member, if it has answered.
    pub(crate) fn report_of(&self, member: &Member) -> Option<&NodeReport> {
        self.reports().find(|report| report.is_of(member))
    }

    /// The node with the most recent log on this node's timeline. This node wins a tie.
    pub(crate) fn newest(&self) -> &NodeReport {
        // A log of another timeline may be longer and still lack entries of this one.
        let is_comparable = |report: &&NodeReport| {
            !report.is_older_release() && report.timeline().term == self.own.timeline().term
        };
        // `max_by_key` returns the last of equal elements, and this node's report comes last.
        self.reports().filter(is_comparable).max_by_key(|report| report.last).unwrap_or(&self.own)
    }

    /// The highest term that a node has seen or promised.
    pub(crate) fn highest_term(&self) -> u64 {
        let highest = |report: &NodeReport| {
            let (last_entry_term, _) = report.last;
            let timeline = report.timeline();
            report.term.max(last_entry_term).max(timeline.promised).max(timeline.rank())
        };
        self.reports().map(highest).max().unwrap_or(0)
    }

    /// Checks that no member has refused the handshake. Such a node is not lost: it may serve with the other
    /// members, and a fork could not fence it.
    pub(crate) fn check_refusals(&self) -> Result<(), String> {
        for (id, member) in self.own.members.iter().chain(&self.newest().members) {
            // A member that has moved has answered at another address.
            if let Some(why) = self.refusals.get(&member.bus)
                && self.report_of(member).is_none()
            {
                return Err(format!(
                    "node {id} at {} refuses the handshake, so it may still serve: {why}. Correct that, or \
                     stop the process at that address. If the address now belongs to another cluster, block \
                     it in a firewall",
                    member.bus
                ));
            }
        }
        Ok(())
    }

    /// Checks that this node still belongs to the cluster.
    pub(crate) fn check_member(&self) -> Result<(), String> {
        if self.own.timeline().is_fenced {
            return Err(Fenced.to_string());
        }

        // A removed node may never have got the entry of its removal.
        let newest = self.newest();
        if !newest.members.values().any(|member| self.own.is_of(member)) {
            return Err(format!(
                "this node is not a member in the most recent log, which the node at {} has",
                newest.announcement.bus
            ));
        }
        Ok(())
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
        found.extend(self.timelines.unlisted.lock().expect("not poisoned").iter().cloned());
        found.extend(self.timelines.hints.iter().cloned());

        let mut pending = FuturesUnordered::new();
        let mut others = Vec::new();
        let mut refusals = BTreeMap::new();
        let is_ours = |it: &NodeReport| it.announcement.cluster == self.consensus().identity().cluster();
        loop {
            for bus in std::mem::take(&mut found) {
                if asked.insert(bus.clone()) {
                    pending.push(async move { (self.announce_to(&bus, limit).await, bus) });
                }
            }

            let Some((contact, bus)) = pending.next().await else { break };
            match contact {
                Contact::Answered(report) if is_ours(&report) => {
                    // That node's log may list members which the local one lacks.
                    let members = report.members.values().filter(|member| !is_skipped(member));
                    found.extend(members.map(|member| member.bus.clone()));
                    others.push(*report);
                }
                Contact::Retired(report) if is_ours(&report) => {
                    refusals.insert(bus, RETIRED_SECRET.to_owned());
                }
                Contact::Refused(why) => {
                    refusals.insert(bus, why);
                }
                Contact::Answered(_) | Contact::Retired(_) | Contact::Silent => {}
            }
        }

        // This node's report comes last, because an answer may have fenced it or changed its timeline.
        Survey { own: self.own_report().await, others, refusals }
    }
}

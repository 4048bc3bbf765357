//! Before Raft starts, a node asks the other members for their timeline. So a node that returns after a fork
//! serves nothing if it can reach the new timeline. This is also the only time at which a node can rewind its
//! log.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Env, clock};
use quorate_keyspace::FORK_TERMS;
use quorate_log::{ShardId, stored_generation};
use quorate_replica::recovery::rewind::{list_lost_writes, rewind};
use quorate_replica::{Announcement, Contact, Identity, Secret, Timeline, TimelineClient, Transition};

use super::follow::{OwnLog, choose, learn_lineage, stop_for_good, yield_to_retired};
use super::{Fenced, INTERVAL, REQUEST_TIMEOUT, Superseded, Timelines};

/// A node that has not started Raft.
pub(crate) struct StartingNode<'a> {
    pub(crate) env: &'a Env,
    pub(crate) identity: &'a Arc<Identity>,
    pub(crate) secret: &'a Secret,
    pub(crate) timelines: &'a Timelines,
}

impl StartingNode<'_> {
    /// Moves this node to a later timeline, if it finds one. A node that knows that it is fenced waits for
    /// that timeline.
    ///
    /// A silent member delays the start by `limit`, or without that by the timeout for a distant region.
    pub(crate) async fn follow(&self, limit: Option<Duration>) -> io::Result<()> {
        let identity = self.identity;
        let own = identity.timeline();
        if own.is_provisional {
            self.confirm_replacement(&own).await?;
        }
        if own.is_fenced && own.superseded_by.is_none() {
            tracing::warn!("{Fenced}: it starts as soon as a node of that timeline answers");
        }

        // A fenced node cannot start without an answer, so the shorter limit would gain nothing.
        let may_hurry = !own.is_fenced && identity.is_initialized();
        let limit = limit.filter(|_| may_hurry).unwrap_or(REQUEST_TIMEOUT);
        while identity.timeline().superseded_by.is_none() {
            match self.find_later(limit).await? {
                Some((later, Transition::Continue)) => {
                    return identity.update_timeline(|own| own.continue_on(&later.timeline));
                }
                Some((later, Transition::Rewind)) => {
                    return rewind(self.env, identity, &later.timeline).await;
                }
                Some((later, Transition::Stop)) => stop_for_good(identity, &later)?,
                None if identity.timeline().is_fenced => clock::sleep(INTERVAL).await,
                None => return Ok(()),
            }
        }

        // This node never serves again. Its log stays, so a later start can list the writes if this fails.
        if let Err(error) = self.list_lost_writes().await {
            tracing::warn!(%error, "cannot list the writes that only this node has");
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, Superseded(identity.node_id())))
    }

    /// The first start of a recovered cluster. It has no writes of its own yet, so it gives way to an old
    /// cluster that serves again, or that it cannot ask.
    async fn confirm_replacement(&self, own: &Timeline) -> io::Result<()> {
        let client = TimelineClient::new(self.env, self.identity, self.secret);
        let lineage = &own.lineage;
        let answers =
            join_all(lineage.addresses.iter().map(|to| client.contact("", to, REQUEST_TIMEOUT))).await;

        for (bus, answer) in lineage.addresses.iter().zip(answers) {
            let finding = match answer {
                Contact::Answered(report) | Contact::Retired(report) => {
                    // The old cluster may serve under a new ID, if another directory was recovered too.
                    let Announcement { cluster, timeline, .. } = &report.announcement;
                    let mut its_clusters = timeline.lineage.predecessors.iter().chain([cluster]);
                    if !report.has_leader || !its_clusters.any(|id| lineage.predecessors.contains(id)) {
                        continue;
                    }
                    format!("has come back: the node at {bus} has a leader")
                }
                Contact::Refused(why) => {
                    format!("may have come back: the node at {bus} refuses the handshake ({why})")
                }
                Contact::Silent => continue,
            };

            let dir = self.identity.dir().display();
            return Err(io::Error::other(format!(
                "the cluster that {dir} was recovered from {finding}. To keep that cluster, join it with an \
                 empty directory. Otherwise run `quorate recover --data-dir {dir} --accept-loss --yes` \
                 again, with --separate to run beside it, or with --replace to stop it and lose its later \
                 writes"
            )));
        }

        self.identity.update_timeline(|own| own.is_provisional = false)
    }

    /// Writes the lost-writes file of a superseded node, once. A restored cluster has no ancestry, and an
    /// ancestry covers only log 0.
    async fn list_lost_writes(&self) -> io::Result<()> {
        let ancestry = self.identity.timeline().superseded_by.unwrap_or_default();
        if let Some((last_term, _)) = ancestry.last()
            && !self.has_several_logs()?
        {
            let later = Timeline { term: last_term + FORK_TERMS, ancestry, ..Timeline::default() };
            list_lost_writes(self.env, self.identity, &later).await?;
        }

        // An empty ancestry records that the file is written.
        self.identity.update_timeline(|own| own.superseded_by = Some(Vec::new()))
    }

    /// Whether the data directory has an open log besides log 0.
    fn has_several_logs(&self) -> io::Result<bool> {
        let disk = &*self.env.disk;
        let dir = self.identity.dir();
        let generation = stored_generation(disk, &dir.join("log"))?;
        let is_closed = |name: &String| name.parse().is_ok_and(|id| !ShardId(id).is_in(generation));
        Ok(!disk.list(&dir.join("shards"))?.iter().all(is_closed))
    }

    /// Returns the error that restarts this node, once there is a later timeline. A repair would wait for the
    /// earlier one for ever.
    pub(crate) async fn fenced(&self) -> io::Error {
        let was_fenced = self.identity.timeline().is_fenced;
        loop {
            clock::sleep(REQUEST_TIMEOUT).await;
            let has_found = matches!(self.find_later(REQUEST_TIMEOUT).await, Ok(Some(_)));
            if has_found || (self.identity.timeline().is_fenced && !was_fenced) {
                return io::Error::other(Fenced);
            }
        }
    }

    /// Asks the known nodes once, and returns the first later timeline. A member with a retired secret can
    /// only fence this node.
    async fn find_later(&self, limit: Duration) -> io::Result<Option<(Announcement, Transition)>> {
        let identity = self.identity;
        let client = TimelineClient::new(self.env, identity, self.secret);
        let own = identity.timeline();
        let has_several = self.has_several_logs()?;
        let members = client.recorded_peers()?;
        let log = OwnLog { is_empty: !identity.is_initialized(), has_several };

        let addresses = self.addresses_to_ask(&own, &log, &members);
        let calls = addresses.iter().map(|to| client.contact(&self.timelines.bus, to, limit));
        let mut pending = FuturesUnordered::from_iter(calls);
        while let Some(answer) = pending.next().await {
            let other = match answer {
                Contact::Answered(report) => report.announcement,
                Contact::Retired(report) if members.contains(&report.announcement.bus) => {
                    yield_to_retired(identity, &report.announcement)?;
                    continue;
                }
                Contact::Retired(_) | Contact::Refused(_) | Contact::Silent => continue,
            };
            let is_same_cluster = other.cluster == identity.cluster();
            // The promised takeover may still start, and relies on this node's log as it was reported.
            let breaks_promise = is_same_cluster && other.timeline.term < own.promised && !own.is_fenced;

            match choose(identity, &log, &other, members.contains(&other.bus)) {
                Some(transition) if !breaks_promise => return Ok(Some((other, transition))),
                None if log.is_empty && is_same_cluster => {
                    learn_lineage(identity, &other)?;
                    return Ok(None);
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// The addresses at which a later timeline may be: those of the `members`, of former members, and of
    /// `--join`.
    fn addresses_to_ask(&self, own: &Timeline, log: &OwnLog, members: &BTreeSet<String>) -> BTreeSet<String> {
        // A node without recorded members may have joined and got no entry yet. It decides once its log is
        // open.
        let uses_hints =
            !members.is_empty() || own.is_fenced || (log.is_empty && !self.identity.is_founder());

        let mut addresses = members.clone();
        addresses.extend(own.lineage.addresses.iter().cloned());
        if uses_hints {
            addresses.extend(self.timelines.hints.iter().cloned());
        }
        addresses.remove(&self.timelines.bus);
        addresses
    }
}

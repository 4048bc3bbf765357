//! Decides whether a recovered or restored cluster replaces the one that its data comes from, or is a separate database (R194, R197).
//!
//! A replacement fences the nodes of its predecessor. People also recover copies in order to inspect them, which must stop no node.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::Env;

use super::unsafe_recovery::inspect;
use crate::identity::Identity;
use crate::identity::secret::Secret;
use crate::identity::timeline::{ANY_CLUSTER, Timeline};
use crate::raft::timelines::TimelineClient;
use crate::types::{Member, NodeId};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster that a new one replaces.
#[derive(Default)]
pub struct Predecessor {
    /// The new cluster keeps it, because only an authenticated message stops a node (R92).
    pub(super) secret: Option<Secret>,
    clusters: Vec<u64>,
    timeline: Timeline,
    members: BTreeMap<NodeId, Member>,
}

/// The result of [`Predecessor::find`].
pub enum Succession {
    /// The new cluster replaces the old one.
    Replaces(Box<Predecessor>),
    /// The new cluster is a separate database, for this reason.
    Separate(String),
}

impl Succession {
    /// The cluster to replace, if there is one.
    #[must_use]
    pub fn predecessor(self) -> Option<Predecessor> {
        match self {
            Self::Replaces(predecessor) => Some(*predecessor),
            Self::Separate(_) => None,
        }
    }
}

impl Predecessor {
    /// The cluster with this secret. Its nodes are fenced when they find a node of the new cluster at a member's address.
    #[must_use]
    pub fn with_secret(secret: Secret) -> Self {
        Self { secret: Some(secret), clusters: vec![ANY_CLUSTER], ..Self::default() }
    }

    /// The cluster of a data directory, whether or not it still serves. Blocks.
    pub fn named_by_operator(env: &Env, dir: &Path) -> io::Result<Self> {
        let mut this = Self::of_directory(env, dir)?;
        // An earlier recovery of this directory may have made it a separate database.
        this.clusters.push(ANY_CLUSTER);
        Ok(this)
    }

    fn of_directory(env: &Env, dir: &Path) -> io::Result<Self> {
        let (found, stored) = (inspect(env, dir)?, Identity::stored_in(env, dir)?.unwrap_or_default());
        let secret = Secret::stored_in(env, dir).ok().flatten();
        Ok(Self { secret, clusters: vec![found.cluster], timeline: stored.timeline, members: found.members })
    }

    /// Asks the members that a data directory lists whether their cluster still works. Changes nothing.
    ///
    /// # Errors
    /// If this is a member's own directory, and its cluster serves or has a later timeline.
    pub async fn find(env: &Env, dir: &Path) -> io::Result<Succession> {
        let (this, stored) =
            (Self::of_directory(env, dir)?, Identity::stored_in(env, dir)?.unwrap_or_default());
        let copy = || Ok(Succession::Separate(format!("{} is a copy", dir.display())));
        if stored.ran_on_other_files(&env.disk.dir_fingerprint(dir)) {
            return copy();
        }
        let Some(secret) = &this.secret else {
            return Ok(Succession::Separate(format!("{} has no cluster secret", dir.display())));
        };
        let identity = Identity::of_file(env, dir, stored, false).into();
        let client = TimelineClient::new(env, &identity, secret);
        let mut addresses = client.recorded_peers();
        addresses.extend(this.members.values().map(|member| member.bus.clone()));
        let answers = join_all(addresses.iter().map(|bus| client.announce("", bus, REQUEST_TIMEOUT))).await;
        if answers.iter().flatten().any(|report| report.incarnation == identity.incarnation()) {
            return copy();
        }
        let mut unknown = None;
        for (bus, answer) in addresses.iter().zip(answers) {
            let state = match answer {
                Ok(report)
                    if identity
                        .transition_to(report.announcement.cluster, report.timeline(), true)
                        .is_some() =>
                {
                    "is on a later timeline, so the cluster has already been recovered"
                }
                Ok(report) if report.announcement.cluster == identity.cluster() && report.has_leader => {
                    "has a leader, so the cluster still serves"
                }
                // This command has no certificate.
                answer => {
                    let is_unknown =
                        answer.map_or_else(|e| e.to_string().contains("TLS"), |it| it.is_older_release());
                    unknown = unknown.or(is_unknown.then_some(bus));
                    continue;
                }
            };
            return Err(io::Error::other(format!(
                "the node at {bus} {state}. Add --separate to make this directory a separate database, or --replace to stop that \
                 cluster and lose its later writes"
            )));
        }
        Ok(match unknown {
            Some(bus) => Succession::Separate(format!(
                "a node runs at {bus}, and this command cannot ask it for its state"
            )),
            None => Succession::Replaces(Box::new(this)),
        })
    }

    /// The highest term of a fork that the old cluster is known to have made or begun.
    pub(super) fn last_fork(&self) -> u64 {
        self.timeline.rank().max(self.timeline.promised)
    }

    /// The first timeline of the new cluster.
    pub(super) fn successor(&self, term: u64) -> Timeline {
        let lost = Vec::from_iter(self.members.keys().copied());
        self.timeline.fork(term, Vec::new(), &self.members, &lost).replacing(self.clusters.iter().copied())
    }
}

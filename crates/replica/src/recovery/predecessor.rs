//! Decides whether a recovered or restored cluster replaces the one that its data comes from, or is a
//! separate database (R194, R197).
//!
//! A replacement fences the nodes of its predecessor. People also recover copies in order to inspect them,
//! which must stop no node.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_bus::secret::Secret;
use quorate_env::Env;
use quorate_keyspace::Keyspace;

use super::unsafe_recovery::inspect;
use crate::identity::Identity;
use crate::identity::timeline::{ANY_CLUSTER, TERMS_PER_NODE, Timeline};
use crate::raft::timelines::{Contact, TimelineClient};
use crate::types::{Member, NodeId};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster that a new one replaces.
#[derive(Default)]
pub struct Predecessor {
    /// The new cluster keeps it, because only an authenticated message stops a node (R92).
    pub(super) secret: Option<Secret>,
    /// The IDs by which its nodes may know it.
    clusters: Vec<u64>,
    /// The ID of the backup chain that is restored.
    chain: Option<u64>,
    timeline: Timeline,
    members: BTreeMap<NodeId, Member>,
    /// Whether the operator has not asked for the replacement explicitly.
    is_provisional: bool,
    /// Whether the operator has said that the old cluster keeps running, and so keeps its backup location.
    pub(super) keeps_running: bool,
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

fn refusal(why: &str) -> io::Error {
    io::Error::other(format!(
        "{why}. Add --separate to make this directory a separate database, or --replace to stop that cluster \
         and lose its later writes"
    ))
}

impl Predecessor {
    /// A cluster that keeps running beside the new one.
    #[must_use]
    pub fn kept_running() -> Self {
        Self { keeps_running: true, ..Self::default() }
    }

    /// The cluster with this secret. Its nodes are fenced when they find a node of the new cluster at a
    /// member's address.
    #[must_use]
    pub fn with_secret(secret: Secret) -> Self {
        Self { secret: Some(secret), clusters: vec![ANY_CLUSTER], ..Self::default() }
    }

    /// Names the backup chain that is restored. If a separate database has written it, nothing else
    /// identifies that cluster.
    #[must_use]
    pub fn with_chain(self, chain: &str) -> Self {
        Self { chain: u64::from_str_radix(chain, 16).ok(), ..self }
    }

    /// The cluster of a data directory, whether or not it still serves. Blocks.
    pub fn named_by_operator(env: &Env, dir: &Path) -> io::Result<Self> {
        let mut this = Self::of_directory(env, dir)?;
        // An earlier recovery of this directory has forgotten the ID of its cluster.
        if this.timeline.lineage.is_separate_database() {
            this.clusters.push(ANY_CLUSTER);
        }
        Ok(this)
    }

    /// Adds the cluster that has created the restored data, if only a secret names the predecessor. Its
    /// replacements know that ID too.
    pub(super) fn with_origin_of(mut self, state: &Keyspace) -> Self {
        let is_named_by_secret = self.clusters == [ANY_CLUSTER];
        if is_named_by_secret && let Some(id) = state.cluster_id() {
            self.clusters.push(u128::from_le_bytes(id) as u64);
        }

        if let Some(chain) = self.chain {
            // This inverts `Identity::backup_cluster`. The timeline is the first one, or that of the last
            // term. The wrong ID matches no cluster.
            let timelines = [0, state.term() - state.term() % TERMS_PER_NODE];
            self.clusters.extend(timelines.map(|term| chain ^ term.reverse_bits()));
        }
        self
    }

    fn of_directory(env: &Env, dir: &Path) -> io::Result<Self> {
        let found = inspect(env, dir)?;
        let stored = Identity::stored_in(env, dir)?.unwrap_or_default();
        // Without a secret the result is a separate cluster, which a passing error must not decide.
        let secret = match Secret::stored_in(env, dir) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            secret => secret?,
        };
        Ok(Self {
            secret,
            clusters: vec![found.cluster],
            timeline: stored.timeline,
            members: found.members,
            ..Self::default()
        })
    }

    /// Asks the members that a data directory lists whether their cluster still works. Changes nothing.
    ///
    /// # Errors
    /// If this is a member's own directory, and its cluster serves or has a later timeline. Also if a member
    /// refuses the handshake, as it does under TLS, because this command has no certificate.
    pub async fn find(env: &Env, dir: &Path) -> io::Result<Succession> {
        let this = Self::of_directory(env, dir)?;
        let stored = Identity::stored_in(env, dir)?.unwrap_or_default();
        let copy = || Ok(Succession::Separate(format!("{} is a copy", dir.display())));

        // First, what the directory shows by itself.
        if stored.ran_on_other_files(&env.disk.dir_fingerprint(dir)) {
            return copy();
        }
        if stored.is_new_separate_database() {
            return Ok(Succession::Separate("an earlier command has made it one".to_owned()));
        }
        if stored.timeline.is_fenced {
            return Err(refusal("a later timeline has fenced this node"));
        }
        let Some(secret) = &this.secret else {
            return Ok(Succession::Separate(format!("{} has no cluster secret", dir.display())));
        };

        let identity = Identity::of_file(env, dir, stored, false).into();
        let client = TimelineClient::new(env, &identity, secret);
        let mut addresses = client.recorded_peers()?;
        addresses.extend(this.members.values().map(|member| member.bus.clone()));
        let answers = join_all(addresses.iter().map(|bus| client.contact("", bus, REQUEST_TIMEOUT))).await;

        // If the node of this directory responds, it runs on the original.
        let own = identity.incarnation();
        if answers.iter().any(|it| matches!(it, Contact::Answered(report) if report.incarnation == own)) {
            return copy();
        }

        let mut unknown = None;
        for (bus, answer) in addresses.iter().zip(answers) {
            let report = match answer {
                Contact::Answered(report) | Contact::Retired(report) => report,
                Contact::Refused(why) => {
                    return Err(io::Error::other(format!(
                        "the node at {bus} refuses the handshake, so the cluster may still serve: {why}. If \
                         the cluster is lost, stop that node. Or add --separate to make this directory a \
                         separate database, or --replace to skip this check"
                    )));
                }
                Contact::Silent => continue,
            };
            let cluster = report.announcement.cluster;
            let refuse = |state| Err(refusal(&format!("the node at {bus} {state}")));

            if identity.transition_to(cluster, report.timeline(), true).is_some() {
                return refuse("is on a later timeline, so the cluster has already been recovered");
            }
            if cluster == identity.cluster() && report.has_leader {
                return refuse("has a leader, so the cluster still serves");
            }
            if report.is_older_release() {
                unknown.get_or_insert(bus);
            }
        }

        // A node that cannot be asked may still serve, and must not be stopped without the operator's order.
        Ok(match unknown {
            Some(bus) => Succession::Separate(format!(
                "a node runs at {bus}, and this command cannot ask it for its state"
            )),
            None => Succession::Replaces(Box::new(Self { is_provisional: true, ..this })),
        })
    }

    /// The highest term of a fork that the old cluster is known to have made or begun.
    pub(super) fn last_fork(&self) -> u64 {
        self.timeline.rank().max(self.timeline.promised)
    }

    /// The first timeline of the new cluster. It keeps none of the old members.
    pub(super) fn successor(&self, term: u64) -> Timeline {
        let lost = Vec::from_iter(self.members.keys().copied());
        let fork = self.timeline.fork(term, Vec::new(), &self.members, &lost);
        Timeline { is_provisional: self.is_provisional, ..fork.replacing(self.clusters.iter().copied()) }
    }
}

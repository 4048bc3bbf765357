//! What a change of timeline needs from Raft. `quorate_cluster` decides when to make one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use quorate_bus::secret::Secret;
use quorate_env::{Env, timeout};
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::level;
use quorate_log::{Log, ShardId};

use super::Raft;
use super::consensus::Consensus;
use super::forced_membership::force;
use super::history::READ_AGE_MAX;
use super::regions::{common_index, region_response, terms_of};
use super::repair_source::read_peers_file;
use crate::codec::EntryKind;
use crate::identity::Identity;
use crate::identity::timeline::{Timeline, fork_term};
use crate::transport::messages::{ForcedVoters, LogDoubts, Request};
use crate::transport::regions::{Announcement, NodeReport, RegionRequest, RegionResponse};
use crate::transport::{Class, Connection, Denied, Dialer, Keyring, join_rpc};
use crate::types::{Member, NodeId, Vote, term_of};

/// The search for the cluster version reads this much of the end of a log. The reads block.
const LEVEL_ENTRIES_MAX: usize = 1024;
const LEVEL_BYTES_MAX: usize = 4 << 20;

/// The cluster version at the end of a log, which a node without a leader has not applied. The oldest version
/// if the log has no batch.
///
/// The last batch may have an older one, because a leader that has restarted proposes with the version that
/// it has replayed so far.
///
/// # Errors
/// If the disk fails. Purged and damaged entries are skipped.
pub(crate) fn logged_level(log: &Log, shard: ShardId) -> io::Result<u16> {
    let last = log.state(shard).last.map_or(0, |(index, _)| index);
    let read = |index: u64| log.read(shard, index..index + 1, 1).map(|mut found| found.pop()).transpose();
    let newest_first = (1..=last).rev().take(LEVEL_ENTRIES_MAX).filter_map(read);
    highest_level(newest_first.map(|read| read.map(|entry| (level_of(&entry), entry.payload.len()))))
}

/// The cluster version of an entry, if it is a batch of a version that this binary knows.
fn level_of(entry: &quorate_log::Entry) -> Option<u16> {
    if entry.kind != EntryKind::Batch as u8 {
        return None;
    }
    let header = parse_header(&entry.payload).ok()?;
    level::is_known(header.semantics).then_some(header.semantics)
}

/// The highest cluster version of these entries, which come with their sizes. It reads no more of them than
/// it needs or can afford.
fn highest_level(entries: impl Iterator<Item = io::Result<(Option<u16>, usize)>>) -> io::Result<u16> {
    let mut highest = level::OLDEST;
    let mut bytes_read = 0;
    for entry in entries {
        let (found, bytes) = match entry {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                continue;
            }
            entry => entry?,
        };
        highest = highest.max(found.unwrap_or(level::OLDEST));
        bytes_read += bytes;
        if highest == level::NEWEST || bytes_read >= LEVEL_BYTES_MAX {
            break;
        }
    }
    Ok(highest)
}

/// Moves Raft to `term` by the heartbeat of a leader that does not exist. The next election has a later term.
pub(super) async fn skip_to_term(raft: &Raft, term: u64) {
    let vote = Vote::new_committed(term, 0);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let _is_stopping = raft.append_entries(heartbeat).await;
}

/// The outcome of [`TimelineClient::contact`].
pub enum Contact {
    /// The node has the secret of this one.
    Answered(Box<NodeReport>),
    /// The node has proven only a retired secret, which may have leaked.
    Retired(Box<NodeReport>),
    /// A node runs there, and the handshake has failed for this reason: the secret, a certificate or a
    /// version. It may be a member that serves, and nothing can fence it.
    Refused(String),
    /// No node has responded.
    Silent,
}

/// Whether the peer has refused the handshake of the bus or of TLS. The operating system reports the same
/// kind of error for a local firewall.
fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none()
}

async fn within<T>(limit: Duration, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, call).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Sends requests to members on any timeline, also before Raft runs.
#[derive(Clone)]
pub struct TimelineClient(pub(crate) Dialer);

impl TimelineClient {
    /// A client for a node that is starting.
    #[must_use]
    pub fn new(env: &Env, identity: &Arc<Identity>, secret: &Secret) -> Self {
        Self(Dialer {
            env: env.clone(),
            identity: identity.clone(),
            keyring: Keyring::open(env, identity, secret.clone()),
        })
    }

    /// The bus addresses of the other members, as the data directory records them. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn recorded_peers(&self) -> io::Result<BTreeSet<String>> {
        let Dialer { env, identity, .. } = &self.0;
        let file = read_peers_file(env, identity.dir())?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&file)
            .lines()
            .map(str::to_owned)
            .chain(identity.timeline().peers)
            .collect())
    }

    /// Announces the timeline of this node, which listens at `own`, to the node at `bus`. Returns that node's
    /// report.
    pub async fn announce(&self, own: &str, bus: &str, limit: Duration) -> io::Result<NodeReport> {
        within(limit, async { self.announce_on(self.0.dial(0, bus, Class::Join).await?, own, bus).await })
            .await
    }

    /// Like [`Self::announce`], but also tries the retired secrets, and distinguishes a refusal from silence.
    pub async fn contact(&self, own: &str, bus: &str, limit: Duration) -> Contact {
        let refusal = match self.announce(own, bus, limit).await {
            Ok(report) => return Contact::Answered(Box::new(report)),
            Err(error) if is_refusal(&error) => error,
            // The peer has closed the TLS handshake. The probe has its own time limit, so each of the two
            // steps needs fewer round trips than a contact that succeeds.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
                if !self.0.may_be_plaintext_node(bus, limit).await {
                    return Contact::Silent;
                }
                error
            }
            Err(_) => return Contact::Silent,
        };

        let retry = async { self.announce_on(self.0.dial_with_retired_secret(bus).await?, own, bus).await };
        if Denied::is_wrong_secret(&refusal)
            && let Ok(report) = within(limit, retry).await
        {
            return Contact::Retired(Box::new(report));
        }
        Contact::Refused(refusal.to_string())
    }

    async fn announce_on(&self, connection: Connection, own: &str, bus: &str) -> io::Result<NodeReport> {
        let cluster = self.0.identity.cluster();

        // The handshake shows which request the node understands.
        let behaviour = level::behaviour(connection.max_level.clamp(level::OLDEST, level::NEWEST));
        let request =
            if behaviour.forks_by_timeline { self.announcement(own) } else { RegionRequest::Status };
        let response = region_response(connection.call_once(&Request::Region(request)).await?)?;

        let mut report = match response {
            RegionResponse::Node(report) => *report,
            RegionResponse::Status(status) => {
                let announcement =
                    Announcement { cluster, timeline: status.timeline, ..Announcement::default() };
                NodeReport { announcement, last: status.last, ..NodeReport::default() }
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        bus.clone_into(&mut report.announcement.bus);
        Ok(report)
    }

    fn announcement(&self, own: &str) -> RegionRequest {
        let cluster = self.0.identity.cluster();
        let timeline = self.0.identity.timeline();
        let timeline = if timeline.is_provisional { Timeline::default() } else { timeline };
        RegionRequest::Announce(Box::new(Announcement { cluster, bus: own.to_owned(), timeline }))
    }

    /// Sends a request to a bus address, on a connection of its own.
    pub async fn call(
        &self,
        bus: &str,
        request: RegionRequest,
        limit: Duration,
    ) -> io::Result<RegionResponse> {
        region_response(within(limit, join_rpc(&self.0, bus, &Request::Region(request))).await?)
    }
}

impl Consensus {
    /// The client for members on any timeline.
    #[must_use]
    pub fn timeline_client(&self) -> TimelineClient {
        TimelineClient(self.peers.dialer.clone())
    }

    /// The term and the index of the last entry, after the appends that Raft has already received.
    pub async fn last_entry(&self) -> (u64, u64) {
        let last = self.raft.with_raft_state(|state| state.log_ids.last().copied()).await;
        last.ok().flatten().map_or((0, 0), |id| (term_of(&id), id.index))
    }

    /// Whether this node has the entry of the takeover that started its timeline, if there was one.
    #[must_use]
    pub fn may_campaign(&self) -> bool {
        self.identity.may_lead_after(self.log.state(self.shard()).last.map_or(0, |(_, term)| term))
    }

    /// The bus addresses of the other members, including those that peer discovery has found.
    #[must_use]
    pub fn peer_addresses(&self) -> BTreeSet<String> {
        self.peers.candidate_addrs()
    }

    /// This node's report on log 0.
    pub async fn node_report(&self) -> NodeReport {
        let last = self.last_entry().await;
        let view = self.own_view();
        let timeline = self.identity.timeline();
        NodeReport {
            last,
            incarnation: self.identity.incarnation(),
            term: view.term,
            ancestry: timeline.ancestry_with(terms_of(&self.log)),
            members: view.members,
            has_leader: self.read_age().is_some_and(|age| age < READ_AGE_MAX),
            may_lack_entries: !LogDoubts { unsynced: false, vote: false, ..self.trust.doubts() }.is_trusted(),
            announcement: Announcement { cluster: self.identity.cluster(), bus: String::new(), timeline },
        }
    }

    /// The term for a timeline that this node starts now. `used` is the highest term that it has heard of.
    ///
    /// # Errors
    /// If the term depends on the cluster version in the log, and that cannot be read.
    pub fn fork_term(&self, used: u64) -> Result<u64, String> {
        let mut level = self.level();
        if level < level::NEWEST {
            let logged = logged_level(&self.log, ShardId(0));
            level = level.max(logged.map_err(|error| format!("this node cannot read its log: {error}"))?);
        }
        Ok(fork_term(used, self.clock.now_ms(), self.identity.node_id(), level))
    }

    /// Causes an election in a term above `term`, as a heartbeat from a leader of that term would. No entry
    /// is lost.
    pub async fn skip_to_term(&self, term: u64) {
        skip_to_term(&self.raft, term).await;
    }

    /// Starts the timeline `term` from this node's log, with these voters. All other members remain as
    /// learners.
    ///
    /// # Errors
    /// If this node has promised a later takeover, or on an I/O error.
    pub async fn start_timeline(
        &self,
        term: u64,
        voters: BTreeMap<NodeId, Member>,
        is_automatic: bool,
    ) -> Result<(), String> {
        let after @ (_, last_index) = self.last_entry().await;
        let terms = terms_of(&self.log);
        let old = self.identity.timeline();
        let holds_promise = old.promised == term && !old.is_fenced;
        if !holds_promise || terms.last() != Some(&after) {
            return Err("another takeover has started, or the log has changed meanwhile".to_owned());
        }

        let mut new = old.fork(term, old.ancestry_with(terms), &self.own_view().members, &[]);
        if is_automatic {
            new.lineage.ordered = old.lineage.ordered;
        }
        // The timeline is stored first, so that no node of the old one can receive the entry of the takeover.
        self.identity.update_timeline(|own| own.follow(&new)).map_err(|error| error.to_string())?;

        let forced = ForcedVoters { after, term, seen: last_index, voters, lost: Vec::new() };
        force(&self.raft, &self.trust, forced).await
    }

    /// Moves this running node to a later timeline. Returns false if it is fenced instead, and must restart
    /// and rewind: it has entries that the timeline lacks, or it may be leading.
    pub async fn follow_timeline(&self, later: &Timeline) -> io::Result<bool> {
        // No entry of the old timeline may arrive after the comparison.
        self.identity.update_timeline(|own| own.promised = own.promised.max(later.term))?;
        let promised = self.identity.timeline().promised;

        let (_, last_index) = self.last_entry().await;
        let terms = terms_of(&self.log);
        let is_prefix = terms.is_empty() || common_index(&terms, &later.ancestry) == Some(last_index);
        let can_follow = is_prefix && !self.view().voters.contains(&self.identity.node_id());

        // Another takeover may have got this node's promise during the wait for the last entry.
        let has_new_promise = self.identity.timeline().promised != promised;
        if has_new_promise || !can_follow {
            self.identity.update_timeline(|own| own.is_fenced = !has_new_promise)?;
            return Ok(false);
        }

        self.identity.update_timeline(|own| own.follow(later))?;
        // It has acknowledged nothing on this timeline.
        self.trust.mark_trusted();
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn highest(entries: &[(Option<u16>, usize)]) -> u16 {
        highest_level(entries.iter().copied().map(Ok)).unwrap()
    }

    #[test]
    fn the_batch_of_a_restarted_leader_does_not_lower_the_logged_version() {
        assert_eq!(highest(&[(None, 0), (Some(5), 50), (Some(8), 50), (Some(7), 50)]), 8);
        assert_eq!(highest(&[]), level::OLDEST);
    }

    #[test]
    fn a_local_firewall_is_no_refusal() {
        const EPERM: i32 = 1;
        assert!(is_refusal(&Denied::unproven(String::new())) && is_refusal(&Denied::proven(String::new())));
        assert!(!is_refusal(&io::Error::from_raw_os_error(EPERM)));
        assert!(!is_refusal(&io::ErrorKind::ConnectionRefused.into()));
    }

    #[test]
    fn the_search_for_the_version_ends_at_large_entries() {
        assert_eq!(highest(&[(Some(7), LEVEL_BYTES_MAX), (Some(8), 50)]), 7);
    }

    #[test]
    fn the_search_for_the_version_skips_damage_but_no_failed_read() {
        let after =
            |kind: io::ErrorKind| highest_level([Err(kind.into()), Ok((Some(8), 50))].into_iter()).ok();
        assert_eq!([io::ErrorKind::InvalidData, io::ErrorKind::NotFound].map(after), [Some(8); 2]);
        assert_eq!(after(io::ErrorKind::Other), None);
    }
}

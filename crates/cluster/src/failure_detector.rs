//! The failure detector, which tracks when each member last responded to this node.
//!
//! Every node probes every other one, whether or not it is the leader, so that member status remains
//! available during a leader failure, when operators need it most. The cluster bus handshake ensures that a
//! response comes from the member's own data directory and not from another process at its address (R5).

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{Consensus, DiskSpace, Member, NodeId, Probe, RaftView, Role, SharedTiming};

/// How often each member is probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A member that has not responded for this long is considered down.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest probe results for the other members.
#[derive(Default)]
pub(crate) struct FailureDetector(Mutex<BTreeMap<NodeId, PeerRecord>>);

struct PeerRecord {
    /// When probing began.
    first_probed: Instant,
    /// The time and contents of the last response.
    response: Option<(Instant, Probe)>,
    /// The free disk space reported with that response.
    disk: Option<DiskSpace>,
}

/// The status of one member, as seen from this node.
#[derive(Debug, Clone)]
pub struct MemberLiveness {
    /// The node ID.
    pub id: NodeId,
    /// Its addresses, role and zone.
    pub member: Member,
    /// Whether it is a voter.
    pub is_voter: bool,
    /// The time since its last response. Zero for this node, and `None` if it has not responded since this
    /// node started.
    pub response_age: Option<Duration>,
    /// It has not responded for so long that clients should not be sent to it.
    pub is_down: bool,
    /// The time since its last response, or since probing began.
    pub silent_for: Duration,
    /// Its Raft match index, as reported by the leader.
    pub matched: Option<u64>,
    /// The last index that it reported as applied.
    pub applied: Option<u64>,
    /// Its free disk space, if it reports that.
    pub disk: Option<DiskSpace>,
}

impl MemberLiveness {
    /// Whether it has responded recently. A member that is neither up nor down has not been probed for long
    /// enough.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.response_age.is_some_and(|ago| ago < MEMBER_TIMEOUT)
    }

    /// Whether its disk is nearly full.
    #[must_use]
    pub fn is_low_on_disk(&self) -> bool {
        self.disk.is_some_and(|room| room.is_short)
    }
}

/// The status of all members at one moment.
#[derive(Debug, Clone, Default)]
pub struct Liveness {
    /// The members by node ID.
    pub members: BTreeMap<NodeId, MemberLiveness>,
}

impl Liveness {
    /// Whether a member has responded recently.
    #[must_use]
    pub fn is_up(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(MemberLiveness::is_up)
    }

    /// Whether a member is considered down.
    #[must_use]
    pub fn is_down(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|status| status.is_down)
    }

    /// The same status, for a shard with these voters.
    pub(crate) fn with_voters(&self, voters: &[NodeId]) -> Self {
        let mut liveness = self.clone();
        liveness.members.values_mut().for_each(|status| status.is_voter = voters.contains(&status.id));
        liveness
    }

    /// How many more voters can fail without losing the quorum, or `None` if it is already lost.
    #[must_use]
    pub fn failures_to_spare(&self) -> Option<usize> {
        let voters = self.members.values().filter(|status| status.is_voter);
        let (all, there) =
            voters.fold((0, 0), |(all, there), status| (all + 1, there + usize::from(!status.is_down)));
        usize::checked_sub(there, all / 2 + 1)
    }

    /// Whether fewer than a majority of the voters have enough disk space for more writes.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        let voters = || self.members.values().filter(|status| status.is_voter);
        let able = voters().filter(|status| !status.is_down && !status.is_low_on_disk()).count();
        able * 2 <= voters().count() && voters().any(MemberLiveness::is_low_on_disk)
    }

    /// A warning for each member that is low on disk space. `is_full` means that writes are being rejected
    /// because of any shard.
    pub(crate) fn disk_warnings(&self, is_full: bool) -> Vec<String> {
        let follows = match is_full {
            true => "writes are refused until there is more, reads are served",
            false => "if it fills up, the node will fall behind the others",
        };
        let short = self.members.values().filter(|status| status.is_low_on_disk());
        // Omit the exact free space, so that all nodes report the same text.
        let warning = |status: &MemberLiveness| {
            let least = status.disk.unwrap_or_default().least >> 20;
            let (id, addr) = (status.id, &status.member.addr);
            format!("the disk of node {id} ({addr}) has less than {least} MB left (disk-free-min): {follows}")
        };
        short.map(warning).collect()
    }

    /// A warning for each skewed clock. `ahead` is the offset from the cluster's time in milliseconds,
    /// negative if behind.
    pub(crate) fn clock_warnings(&self, ahead: &BTreeMap<NodeId, i64>) -> Vec<String> {
        let warning = |(id, ahead_ms): (&NodeId, &i64)| {
            let addr = &self.members.get(id)?.member.addr;
            let amount = rounded_duration(ahead_ms.unsigned_abs());
            let way = if *ahead_ms > 0 { "ahead" } else { "behind" };
            Some(format!(
                "the clock of node {id} ({addr}) is about {amount} {way}: correct it. The cluster follows \
                 the majority of the clocks"
            ))
        };
        ahead.iter().filter_map(warning).collect()
    }

    /// A warning about voters that are down, if there are any.
    pub(crate) fn warning(&self) -> Option<String> {
        let voters = self.members.values().filter(|status| status.is_voter);
        let gone: Vec<String> = voters
            .clone()
            .filter(|status| status.is_down)
            .map(|status| format!("{} ({})", status.id, status.member.addr))
            .collect();
        let (count, gone) = (voters.count(), gone.join(", "));
        if gone.is_empty() {
            return None;
        }
        let rest = match self.failures_to_spare() {
            None => format!(
                "a majority of the {count} voters is gone, so nothing is answered until enough of them are \
                 back"
            ),
            Some(0) => {
                "the next failure stops all reads and writes. Bring it back, or remove it and add a new node"
                    .to_owned()
            }
            Some(spare) => format!("the cluster survives {spare} more"),
        };
        Some(format!("no answer from voter {gone}: {rest}"))
    }
}

/// A duration in a unit that is coarse enough for all nodes to report the same text.
pub(crate) fn rounded_duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1000);
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes"), (1, "seconds")];
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds >= 2 * unit).unwrap_or((1, "seconds"));
    format!("{} {name}", (seconds + unit / 2) / unit)
}

impl FailureDetector {
    /// The status of the members of `view`. `me` is this node.
    pub(crate) fn liveness(&self, view: &RaftView, me: NodeId, room: Option<DiskSpace>) -> Liveness {
        let peer_state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let of_leader = view.leader.and_then(|id| peer_state.get(&id)?.response.as_ref());
        let matched = |id: &NodeId| match view.is_leader {
            true => view.matched.get(id).copied(),
            false => of_leader.and_then(|(_, probe)| probe.matched.get(id).copied()),
        };
        let status = |(id, member): (&NodeId, &Member)| {
            let known = peer_state.get(id);
            let answer = known.and_then(|peer_state| peer_state.response.as_ref());
            let answered = answer.map(|(at, _)| at.elapsed());
            let silent = answered.or(known.map(|peer_state| peer_state.first_probed.elapsed()));
            let is_there = *id == me || is_injected(Bug::DeadMemberIsUp);
            let status = MemberLiveness {
                id: *id,
                member: member.clone(),
                is_voter: view.voters.contains(id),
                response_age: if is_there { Some(Duration::ZERO) } else { answered },
                is_down: !is_there && silent.is_some_and(|silent| silent >= MEMBER_TIMEOUT),
                silent_for: silent.unwrap_or_default(),
                matched: matched(id),
                applied: answer.map(|(_, probe)| probe.applied),
                disk: if *id == me { room } else { known.and_then(|peer_state| peer_state.disk) },
            };
            (*id, status)
        };
        Liveness { members: view.members.iter().map(status).collect() }
    }

    /// A warning for each responding member whose timing parameters differ from this node's.
    pub(crate) fn timing_warnings(&self, own: &SharedTiming) -> Vec<String> {
        let warning = |(id, peer): (&NodeId, &PeerRecord)| {
            let (at, probe) = peer.response.as_ref()?;
            (at.elapsed() < MEMBER_TIMEOUT && probe.pace != *own).then(|| {
                format!(
                    "node {id} has {}: give all nodes the same values. Until then, the leader lease follows \
                     the shortest election timeout, and needless elections are possible",
                    own.differences(&probe.pace)
                )
            })
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(warning).collect()
    }

    /// Probes all other members for as long as the node runs.
    pub(crate) async fn run(&self, consensus: &Consensus) {
        let me = consensus.identity().node_id();
        loop {
            let mut others: Vec<NodeId> =
                consensus.view().members.into_keys().filter(|id| *id != me).collect();
            {
                let mut peer_state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
                peer_state.retain(|id, _| others.contains(id));
                for id in &others {
                    peer_state.entry(*id).or_insert_with(|| PeerRecord {
                        first_probed: Instant::now(),
                        response: None,
                        disk: None,
                    });
                }
            }
            let round = Instant::now();
            let mut answers = tokio::task::JoinSet::new();
            while let Some(id) = others.pop() {
                let consensus = consensus.clone();
                answers.spawn(async move {
                    let probe = consensus.probe(id).await;
                    let room = if probe.is_ok() { consensus.disk_space_of(id).await } else { None };
                    (id, probe, room)
                });
            }
            while let Some(answer) = answers.join_next().await {
                let Ok((id, Ok(probe), room)) = answer else { continue };
                let mut peer_state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(peer_state) = peer_state.get_mut(&id) {
                    (peer_state.response, peer_state.disk) = (Some((Instant::now(), probe)), room);
                }
            }
            clock::sleep_until(round + PROBE_INTERVAL).await;
        }
    }
}

/// The role of a member as it is displayed to operators.
#[must_use]
pub fn role(view: &RaftView, id: NodeId) -> &'static str {
    match view.members.get(&id).map(|m| m.role) {
        _ if view.leader == Some(id) => "leader",
        Some(Role::Witness) if view.voters.contains(&id) => "witness",
        _ if view.voters.contains(&id) => "follower",
        _ if view.is_standby(id) => "standby",
        Some(Role::Reader) => "reader",
        _ => "learner",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn liveness(voters: &[bool]) -> Liveness {
        let status = |(n, there): (usize, &bool)| {
            let id = n as NodeId + 1;
            let member = Member { addr: format!("10.0.0.{id}:6379"), ..Member::default() };
            let answered = there.then_some(Duration::ZERO);
            let (matched, applied, room) = (None, None, None);
            (
                id,
                MemberLiveness {
                    id,
                    member,
                    is_voter: true,
                    response_age: answered,
                    is_down: !there,
                    silent_for: Duration::ZERO,
                    matched,
                    applied,
                    disk: room,
                },
            )
        };
        Liveness { members: voters.iter().enumerate().map(status).collect() }
    }

    #[test]
    fn a_dead_voter_is_a_warning_that_says_what_it_costs() {
        assert_eq!(liveness(&[true]).warning(), None);
        assert_eq!(liveness(&[true; 3]).warning(), None);
        assert_eq!(liveness(&[true; 5]).failures_to_spare(), Some(2));
        let one = liveness(&[true, false, true]);
        assert_eq!((one.failures_to_spare(), one.is_up(1), one.is_up(2)), (Some(0), true, false));
        let text = one.warning().expect("a voter is gone");
        assert!(text.contains("voter 2 (10.0.0.2:6379): the next failure stops"), "{text}");
        let text = liveness(&[true, false, true, true, true]).warning().expect("a voter is gone");
        assert!(text.contains("survives 1 more"), "{text}");
        let most = liveness(&[true, false, false]);
        assert_eq!(most.failures_to_spare(), None);
        assert!(most.warning().expect("two voters are gone").contains("a majority of the 3 voters is gone"));
    }

    #[test]
    fn a_clock_that_is_far_away_is_a_warning() {
        let warnings =
            |ahead: i64| liveness(&[true; 3]).clock_warnings(&BTreeMap::from([(2, ahead)])).concat();
        for (ahead, words) in [
            (86_400_012, "node 2 (10.0.0.2:6379) is about 24 hours ahead"),
            (-200_000_000, "2 days behind"),
            (-1_400, "2 seconds behind"),
        ] {
            assert!(warnings(ahead).contains(words), "{}", warnings(ahead));
        }
    }

    #[test]
    fn writes_stop_when_no_majority_has_disk_space() {
        let mut liveness = liveness(&[true; 3]);
        let mut fill = |id: NodeId| {
            let room = Some(DiskSpace::measured(100 << 20, 512 << 20, false));
            liveness.members.get_mut(&id).expect("a member").disk = room;
            (liveness.is_out_of_space(), liveness.disk_warnings(liveness.is_out_of_space()))
        };
        let (is_full, warnings) = fill(2);
        assert!(
            !is_full && warnings[0].contains("node 2 (10.0.0.2:6379) has less than 512 MB left"),
            "{warnings:?}"
        );
        let (is_full, warnings) = fill(3);
        assert!(is_full && warnings.len() == 2 && warnings[1].contains("writes are refused"), "{warnings:?}");
    }
}

//! What a replica that holds before an entry does with the answers of the other members.
//!
//! Safety rests on one answer, [`EntryState::Holding`]. A member gives it only if it has never applied the
//! entry, and has promised on disk not to apply it in another way unless all members agree to that. It
//! changes its requests only at a restart, which ends whatever it was applying. So two members cannot both
//! complete the entry with different requests. Cancelling is the agreement on no requests.

use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::Place;
use crate::types::NodeId;

/// How far a member is with an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryState {
    /// It has not reached the entry, or is applying it without an order.
    Pending,
    /// It holds, or is discarding these requests.
    Holding(Vec<Place>),
    /// It holds, but an earlier run of it may have applied the entry.
    Unsure,
    /// It has applied the entry, and will save a snapshot when it can.
    Applied,
    /// Its snapshot covers the entry. If its current run has discarded requests of that entry, these are
    /// their places.
    Saved(Vec<Place>),
    /// It applies no entries of this shard.
    NoData,
    /// It runs a release that cannot be asked.
    OlderRelease,
}

/// A member's answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) state: EntryState,
    /// The index of the last entry from which it knows that requests were discarded, or 0.
    pub(crate) barrier: u64,
}

/// What a replica holds for.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hold {
    /// The requests to discard, sorted. None at all cancel an earlier promise.
    pub(crate) places: Vec<Place>,
    /// Whether this replica may take part in a discard. Otherwise it can only copy a snapshot.
    pub(crate) takes_part: bool,
    /// The members that are not waited for while they do not respond.
    pub(crate) without: Vec<NodeId>,
    /// The barrier that this replica knows. It copies no snapshot of a member that is behind that.
    pub(crate) barrier: u64,
}

/// The next step of a replica that holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// It applies the entry without the requests.
    Proceed,
    /// It copies the snapshot of this member, which has this barrier.
    Copy { source: NodeId, barrier: u64 },
    /// It asks again. The text says what it waits for.
    Wait(String),
}

impl Hold {
    /// Decides on the answers of all other members that have data. `None` stands for a member that does not
    /// respond.
    pub(crate) fn next_step(&self, answers: &[(NodeId, Option<Answer>)]) -> Step {
        if let Some(step) = self.follow_saved_state(answers) {
            debug_assert!(self.takes_part || step != Step::Proceed, "only a participant discards");
            return step;
        }

        let obstacle_of = |(id, answer): &(NodeId, Option<Answer>)| {
            self.obstacle(*id, answer.as_ref().map(|answer| &answer.state))
        };
        let mut obstacles = Vec::from_iter(answers.iter().filter_map(obstacle_of));
        if !self.takes_part {
            obstacles.insert(0, self.own_obstacle().to_owned());
        }

        if !obstacles.is_empty() {
            return Step::Wait(obstacles.join("; "));
        }
        debug_assert!(self.takes_part, "only a participant discards");
        Step::Proceed
    }

    /// A saved state wins, because its node may have acknowledged writes that depend on it.
    fn follow_saved_state(&self, answers: &[(NodeId, Option<Answer>)]) -> Option<Step> {
        inject!(DiscardIgnoresAppliedReplica => return None);

        let saved = answers.iter().filter_map(|(id, answer)| match answer {
            Some(Answer { state: EntryState::Saved(places), barrier }) => Some((*barrier, *id, places)),
            _ => None,
        });

        // A member with a lower barrier was left out of a discard, and is about to be replaced itself.
        let (barrier, source, places) = saved.max().filter(|(barrier, ..)| *barrier >= self.barrier)?;
        let has_done_the_same = self.takes_part && !places.is_empty() && *places == self.places;
        Some(if has_done_the_same { Step::Proceed } else { Step::Copy { source, barrier } })
    }

    /// Why a replica that takes no part in the discard waits.
    fn own_obstacle(&self) -> &'static str {
        if self.places.is_empty() {
            "other members have discarded a request, and none of them offers a snapshot yet"
        } else {
            "this node has ended without recording its position, so it may have acknowledged the request: \
             append +accept-loss to the ID to discard it anyway"
        }
    }

    /// Why this replica waits for a member, if it does.
    fn obstacle(&self, id: NodeId, state: Option<&EntryState>) -> Option<String> {
        let cancels = self.places.is_empty();
        let why = match state {
            None if self.without.contains(&id) => return None,
            None => "does not respond, and may have applied the entry",
            Some(EntryState::NoData) => return None,
            Some(EntryState::OlderRelease) => "runs an older release: upgrade it",
            Some(EntryState::Holding(places)) if *places == self.places => return None,
            Some(EntryState::Holding(_)) => "has another value of discard-requests",
            Some(EntryState::Pending) if cancels => return None,
            Some(EntryState::Pending) => "has not reached the entry, or lacks the ID in discard-requests",
            Some(EntryState::Unsure) => "may have acknowledged the request, and lacks +accept-loss",
            Some(EntryState::Applied | EntryState::Saved(_)) => {
                inject!(DiscardIgnoresAppliedReplica => return None);
                "has applied the entry, so this node waits for its snapshot"
            }
        };
        Some(format!("node {id} {why}"))
    }
}

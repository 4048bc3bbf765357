//! Active-active regions: separate clusters that exchange the effects of their writes. A key holds what one
//! server would hold after running the effects of all regions in timestamp order.
//!
//! The state is in `state::regions`. The node changes it only with a [`Request`] in a log entry.
//!
//! | module | contents |
//! |---|---|
//! | `access` | in which region a command may run |
//! | `record`, `translate` | deriving the effects of a command |
//! | `charges` | the memory and the work of those effects |
//! | `exchange` | the log entry that closes a changeset, applies those of other regions, and folds |
//! | `merge` | applying a changeset to the histories; detaching and rebuilding |
//! | `install` | giving keys their merged values |
//! | `notes` | messages, ONCE results and captures |
//! | `plan` | what the leader puts into the next exchange |
//! | `membership` | changes of the region table |
//! | `removal` | the end of a membership |
//! | `config` | the table, the users and the functions in a changeset |
//! | `copy` | the first copy of a new region |
//! | `void` | the writes of a removed region as commands |
//! | `status`, `conflicts` | what operators see |

mod access;
pub(crate) mod charges;
mod config;
mod conflicts;
mod copy;
mod exchange;
mod install;
mod membership;
mod merge;
mod notes;
mod plan;
mod record;
mod removal;
mod status;
mod translate;
pub(crate) mod void;

use quorate_data::error::CommandError;
use serde::{Deserialize, Serialize};

use crate::command::invoke::context::WriteCtx;
use crate::state::keyspace::Keyspace;
use crate::state::regions::changeset::{from_bytes, to_bytes};

pub use crate::state::regions::changeset::{Changeset, ChangesetError, Vector};
pub use crate::state::regions::conflicts::{LostValue, Reason};
pub use crate::state::regions::table::{Destination, Placement, REGIONS_MAX, RegionId, Scope, TableId};
pub use crate::state::regions::{LAST_UNKNOWN, Link, LinkState, Regions, Target};
pub use conflicts::{ConflictReport, Write};
pub use copy::RegionCopy;
pub use exchange::Exchange;
pub use membership::{Change, NewRegion};
pub use plan::{Inbox, Inboxes, Plan};
pub use status::{Position, RegionReport};
pub use void::VoidWrites;

/// The name of the internal command. Its arguments are an encoded [`Request`], and the byte strings that the
/// request describes.
pub const COMMAND: &[u8] = b"\0region";

/// The error in a cluster that is no region.
pub const NO_GROUP: CommandError = CommandError::fixed(
    "ERR this cluster is not one of several active-active regions: see QUORATE REGION JOIN",
);

/// A change of the region state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Closes this region's changeset, and applies the changesets that follow.
    Exchange(Exchange),
    /// Changes the region table. Replies with the ID of a new region, and otherwise with 0.
    Change(Change),
    /// The next chunk of the first copy follows. Chunk 0 starts a copy.
    Load {
        /// Tells this copy from an interrupted one.
        attempt: u64,
        /// The number of the chunk.
        chunk: u64,
    },
    /// The other regions have removed this one, or its history has forked.
    Removed {
        /// Its group and its ID. The request is ignored if it has joined again meanwhile.
        identity: (u64, RegionId),
        /// Its last changeset that they have, or [`LAST_UNKNOWN`].
        last: u64,
    },
    /// Lists the effects of the void changesets that follow.
    Void,
    /// Makes this cluster a plain one, which keeps its keys.
    Leave,
}

impl Request {
    /// The first argument of [`COMMAND`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        to_bytes(self)
    }
}

impl Keyspace {
    /// The region state, if this cluster is an active-active region.
    #[must_use]
    pub fn regions(&self) -> Option<&Regions> {
        self.observers.regions.as_deref()
    }

    /// Takes the changesets that the last entry has closed or received. The node must store them (R192).
    pub fn take_changesets(&mut self) -> Vec<Changeset> {
        self.observers.regions.as_mut().map(|regions| std::mem::take(&mut regions.outbox)).unwrap_or_default()
    }

    /// Gives all keys their merged values. Outside of apply, call it only on a state that no log continues.
    pub fn finish_merge(&mut self) {
        self.change_separately(|keyspace| keyspace.install_next(usize::MAX));
    }

    /// Ends the membership in a group of regions. Outside of apply, call it only on a state that will seed a
    /// new cluster (R154).
    pub fn forget_regions(&mut self) {
        self.finish_merge();
        if let Some(regions) = self.observers.regions.take() {
            for state in [regions.live].into_iter().chain(regions.checkpoint).chain(regions.rebuild) {
                self.discard_state(state);
            }
            self.timers.all_keys_changed();
        }
    }
}

impl WriteCtx<'_> {
    /// Executes [`COMMAND`], and returns its reply.
    pub(crate) fn region_request(&mut self) -> Result<u64, CommandError> {
        let request = from_bytes(self.arg(1)).map_err(|_| CommandError::SYNTAX)?;
        let keyspace = &mut *self.keyspace;
        let rest = &self.args[2..];

        // A changeset that is damaged or too new is skipped, like any other that does not fit the state.
        let level = keyspace.level().level;
        let changesets = rest.iter().filter_map(|bytes| Changeset::decode(bytes, level).ok());

        match request {
            Request::Exchange(exchange) => keyspace.exchange(&exchange, changesets)?,
            Request::Change(change) => return keyspace.change_table(change).map(u64::from),
            Request::Load { attempt, chunk } => {
                keyspace.load_copy(attempt, chunk, rest.first().ok_or(CommandError::SYNTAX)?)?
            }
            Request::Removed { identity, last } => keyspace.accept_removal(identity, last)?,
            Request::Void => keyspace.list_void_writes(changesets)?,
            Request::Leave => keyspace.leave_group()?,
        }
        Ok(0)
    }
}

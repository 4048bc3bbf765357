//! The entry that is being applied, and the description of its current request for messages.

use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::acl::Acl;
use quorate_keyspace::discard::requests_in;
use quorate_keyspace::{Request, RequestKind};

use crate::discard::{Place, RequestId, entry_name};

/// A longer user name is cut.
const USER_BYTES_MAX: usize = 64;

/// What an entry is doing, apart from its indirect requests. Any other value is the number of an element,
/// from 1.
pub(crate) mod stage {
    /// Expiry and timers, before the first element.
    pub(crate) const HOUSEKEEPING: u32 = 0;
    /// Several elements run on worker threads.
    pub(crate) const PARALLEL: u32 = u32::MAX;
    /// A read that a client has pipelined behind a write. It is not in the log.
    pub(crate) const READ: u32 = u32::MAX - 1;
}

/// The entry that is being applied.
#[derive(Debug)]
pub(crate) struct RunningEntry {
    pub(crate) shard: u32,
    pub(crate) index: u64,
    pub(crate) seed: u64,
    pub(crate) payload: Bytes,
    pub(crate) users: Arc<Acl>,
}

/// The progress within that entry.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) entry: RunningEntry,
    /// The number of indirect requests that have begun, and the one that is running.
    pub(super) indirect_count: u32,
    pub(super) indirect: Option<Request>,
    /// All its elements, if each of them is going to be described.
    pub(super) elements: Option<Vec<Request>>,
}

impl Running {
    pub(super) fn name(&self) -> String {
        entry_name(self.entry.shard, self.entry.index)
    }

    /// Names the entry and the request. It quotes no key and no value.
    pub(super) fn describe(&self, stage: u32) -> String {
        let name = self.name();
        let detail = match (self.indirect, stage) {
            (Some(request), _) => self.describe_request(Place::Indirect(self.indirect_count), request),
            (None, stage::HOUSEKEEPING) => "expiry or timers, which cannot be discarded".to_owned(),
            (None, stage::PARALLEL) => "one of several parallel requests, which a restart names".to_owned(),
            (None, stage::READ) => "a read of one of this node's clients".to_owned(),
            (None, number) => match self.element(number as usize - 1) {
                Some(request) => self.describe_request(Place::Element(number), request),
                None => return name,
            },
        };
        format!("{name}, in {detail}")
    }

    fn element(&self, position: usize) -> Option<Request> {
        match &self.elements {
            Some(elements) => elements.get(position).copied(),
            None => requests_in(&self.entry.payload).nth(position),
        }
    }

    fn describe_request(&self, place: Place, Request { kind, command, user }: Request) -> String {
        let RunningEntry { shard, index, seed, users, .. } = &self.entry;
        let id = RequestId::new(*shard, *index, place, *seed);
        let command = command.to_uppercase().replace('|', " ");
        let user = users.by_number(user).map_or_else(
            || format!("number {user}"),
            |user| user.name()[..user.name().len().min(USER_BYTES_MAX)].escape_ascii().to_string(),
        );

        match kind {
            RequestKind::Command | RequestKind::Transaction => {
                format!("request {id} ({command} of user {user})")
            }
            RequestKind::Job => format!("request {id} ({command} in a job of user {user})"),
            RequestKind::Blocked => format!("request {id} (a blocked {command} of user {user})"),
            RequestKind::Internal => format!("an internal request ({command}), which cannot be discarded"),
            RequestKind::Prepared => format!(
                "a pipeline over several logs ({command} and later commands of user {user}), which cannot be \
                 discarded"
            ),
        }
    }
}

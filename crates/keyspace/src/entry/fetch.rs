//! Serving blocked clients only through their own gateway node (R57).
//!
//! An element that is popped for a dead client is lost. An entry cannot know which nodes are alive, since it
//! may be applied long after it was written. The entries of a gateway node therefore serve only its own
//! clients. Data for a client of another node stays in the key until that node has applied the entry and
//! proposed `\0fetch`. A dead node fetches nothing, so after a delay the other nodes fetch the data for their
//! own clients ([`Keyspace::overdue_fetches`]).

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::queue::{Queue, QueueTime};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use crate::command::{group_of, qpop_group};
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::{BlockedClient, BlockedId, BlockedOn};

/// The most clients of a key that are notified at a time. The next ones are notified after these have
/// fetched.
const NOTIFIED_MAX: usize = 128;

/// What an entry does with a client that is blocked on a key with data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServeDecision {
    /// Its command is retried now.
    Serve,
    /// Its gateway node is notified to fetch.
    Notify,
    /// There is no data for this client, but there may be for the next one.
    Skip,
    /// All data is set aside for earlier clients.
    Stop,
}

/// The data of one key that is set aside so far for clients of other gateway nodes.
#[derive(Debug, Default)]
pub(crate) struct SetAside {
    elements: usize,
    /// One client of each consumer group is notified at a time, because it may read everything.
    groups: BTreeSet<Box<[u8]>>,
    /// The number of jobs, by the group that workers ask for.
    jobs: BTreeMap<Box<[u8]>, usize>,
}

impl SetAside {
    /// Decides what to do with the next blocked client in arrival order.
    pub(crate) fn decide(
        &mut self,
        value: Option<&Value>,
        now: QueueTime,
        client: &BlockedClient,
        is_own: bool,
    ) -> ServeDecision {
        let is_own = is_own || is_injected(Bug::ServedWithoutItsNode);
        if client.kind == BlockedOn::Fill {
            return ServeDecision::Serve;
        }
        if client.kind == BlockedOn::Lock {
            // Only one client can acquire the lock.
            if self.elements > 0 {
                return ServeDecision::Stop;
            }
            self.elements = usize::from(!is_own);
            return if is_own { ServeDecision::Serve } else { ServeDecision::Notify };
        }
        let elements = match value {
            Some(Value::List(list)) => list.len(),
            Some(Value::SortedSet(set)) => set.len(),
            Some(Value::Queue(queue)) if client.kind == BlockedOn::Job => {
                return self.decide_for_queue(queue, now, client, is_own);
            }
            Some(Value::Stream(stream)) if client.kind == BlockedOn::Group && !is_own => {
                // If its group is gone, the client gets an error, which consumes nothing.
                let Some(group) = group_of(&client.args).and_then(|name| stream.group(name)) else {
                    return ServeDecision::Serve;
                };
                let is_late = |(_, ms): (&[u8], u64)| stream.idle_entries(group, ms, now.ms).next().is_some();
                let has_some = group.last_id() < stream.last_id() || client.claims().is_some_and(is_late);
                let is_next = has_some && self.groups.insert(group.name().into());
                return if is_next { ServeDecision::Notify } else { ServeDecision::Skip };
            }
            // XREAD consumes nothing.
            _ => return ServeDecision::Serve,
        };
        if self.elements >= elements.min(NOTIFIED_MAX) {
            return ServeDecision::Stop;
        }
        self.elements += usize::from(!is_own);
        if is_own { ServeDecision::Serve } else { ServeDecision::Notify }
    }

    fn decide_for_queue(
        &mut self,
        queue: &Queue,
        now: QueueTime,
        client: &BlockedClient,
        is_own: bool,
    ) -> ServeDecision {
        if self.elements >= queue.available(None, now).min(NOTIFIED_MAX) {
            return ServeDecision::Stop;
        }
        if let Some(group) = qpop_group(&client.args) {
            let given = self.jobs.entry(group.into()).or_default();
            if *given >= queue.available(Some(group), now) {
                return ServeDecision::Skip;
            }
            *given += usize::from(!is_own);
        }
        self.elements += usize::from(!is_own);
        if is_own { ServeDecision::Serve } else { ServeDecision::Notify }
    }

    /// Whether any data is set aside.
    pub(crate) fn has_any(&self) -> bool {
        self.elements > 0 || !self.groups.is_empty()
    }
}

impl Keyspace {
    /// The blocked clients of these (node, start) pairs whose keys still have data that was set aside before
    /// the previous call. The node fetches it for them, because the gateway nodes of earlier clients are dead
    /// or too slow.
    pub fn overdue_fetches(&mut self, gateways: &[(u64, u64)]) -> Vec<BlockedId> {
        let mut found = Vec::new();
        let left = self.blocked.take_unfetched();
        if !self.level().blocked_clients_fetch {
            return found;
        }
        let now = self.queue_time();
        for (db, key) in left {
            let value = self.live(db, self.hash(&key), &key).map(|record| &record.value);
            let (mut left, mut from) = (SetAside::default(), 0);
            while let Some(number) = self.blocked.next_for((db, &key), value, now, from) {
                from = number + 1;
                let client = self.blocked.by_number(number).expect("a queued client is blocked");
                if !gateways.contains(&(client.id.node, client.id.start)) {
                    continue;
                }
                match left.decide(value, now, client, false) {
                    ServeDecision::Notify => found.push(client.id),
                    ServeDecision::Serve | ServeDecision::Skip => {}
                    ServeDecision::Stop => break,
                }
            }
        }
        found
    }

    /// Marks the keys of a client as ready again, because the data set aside for it may now serve later
    /// clients.
    pub(crate) fn wake_next(&mut self, client: &BlockedClient) {
        for key in &client.args[client.keys.clone()] {
            self.blocked.signal(client.db, key, false);
        }
    }
}

//! The slots whose reads stay linearizable after READONLY (R138).
//!
//! Some cluster clients send READONLY to primaries too, and change nodes only after an error. A node that is
//! no longer the primary would give them stale data. Each READONLY connection therefore collects the slots
//! whose primary its node has been since that command.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::{ShardFilter, SlotSet};

use super::Node;
use crate::connection::Connection;

/// How long a client may take to connect after this node has named itself as the primary during an election.
const STAND_IN_GRACE: Duration = Duration::from_secs(10);

/// The shards whose primary this node is, as of the last update.
#[derive(Default)]
pub(crate) struct PrimarySlots {
    shards: RefCell<Option<ShardFilter>>,
    /// Their slots. `None` if there are none.
    slots: RefCell<Option<Rc<SlotSet>>>,
    /// The slots for which a reply to CLUSTER has named this node during an election, and when.
    stand_in: RefCell<Option<(Rc<SlotSet>, Instant)>>,
}

impl PrimarySlots {
    /// Whether this node is the primary of any slot.
    pub(crate) fn is_primary(&self) -> bool {
        self.slots.borrow().is_some()
    }
}

fn slots_of(shards: &ShardFilter) -> Option<Rc<SlotSet>> {
    Some(shards.slots()).filter(|slots| *slots != SlotSet::default()).map(Rc::new)
}

fn add_slots(connection: &Connection, more: &Rc<SlotSet>) {
    match &mut *connection.modes.primary_slots.borrow_mut() {
        Some(slots) if slots == more => {}
        Some(slots) => Rc::make_mut(slots).insert_all(more),
        none => *none = Some(more.clone()),
    }
}

impl Node {
    /// READONLY and READWRITE.
    pub(crate) fn set_readonly(&self, connection: &Connection, is_readonly: bool) {
        connection.modes.readonly.set(is_readonly);
        connection.modes.primary_slots.take();
        // A proxy chooses followers on purpose.
        if is_readonly && !connection.peer.is_proxied.get() {
            let PrimarySlots { slots, stand_in, .. } = &self.primary_slots;
            let stand_in = stand_in.borrow().clone().filter(|(_, at)| at.elapsed() < STAND_IN_GRACE);
            for slots in slots.borrow().iter().chain(stand_in.iter().map(|(slots, _)| slots)) {
                add_slots(connection, slots);
            }
        }
    }

    /// Follows changes of the leaders, the advertised replicas and the slot map. Must not be called during
    /// apply.
    pub(crate) fn update_primary_slots(&self) {
        let (me, shards) = (self.cluster.node_id(), &self.shards);
        let is_own = |shard| match shards.advertised(shard) {
            Some(id) => id == me,
            None => shards.all().get(shards.log_of(shard)).is_some_and(|log| log.leads()),
        };
        let own = ShardFilter::new(shards.visible_slot_map(), is_own);
        if self.primary_slots.shards.replace(Some(own.clone())).as_ref() != Some(&own) {
            let slots = slots_of(&own);
            slots.iter().for_each(|slots| self.add_to_readonly_clients(slots));
            self.primary_slots.slots.replace(slots);
        }
    }

    /// Records that a client is told that this node is the primary of shards that have no leader.
    pub(crate) fn note_stand_in(&self, shards: &ShardFilter) {
        let Some(mut slots) = slots_of(shards) else { return };
        self.add_to_readonly_clients(&slots);
        let mut stand_in = self.primary_slots.stand_in.borrow_mut();
        if let Some((earlier, _)) = stand_in.as_ref().filter(|(_, at)| at.elapsed() < STAND_IN_GRACE) {
            Rc::make_mut(&mut slots).insert_all(earlier);
        }
        *stand_in = Some((slots, Instant::now()));
    }

    fn add_to_readonly_clients(&self, slots: &Rc<SlotSet>) {
        let clients =
            self.clients().into_iter().filter(|c| c.modes.readonly.get() && !c.peer.is_proxied.get());
        clients.for_each(|c| add_slots(&c, slots));
    }
}

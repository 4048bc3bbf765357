//! The leader of each shard, for MOVED redirects.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::command::Command;
use quorate_keyspace::{ShardSet, SlotMap};
use quorate_replica::NodeId;

use super::Node;
use super::tls_address::tls_address_of;

/// How long a shard's leader and slots must have been stable before clients are redirected there.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct Route {
    term: u64,
    advertised: Option<NodeId>,
    since: Instant,
    /// The leader's plain and TLS addresses. `None` if clients are not redirected.
    pub(crate) addrs: Option<[String; 2]>,
}

/// The routes as of the last refresh.
pub(crate) type RouteCache = RefCell<Arc<Routes>>;

impl Node {
    /// The routes for a client that accepts redirects. From now on they are kept up to date.
    pub(crate) fn current_routes(&self) -> Arc<Routes> {
        self.uses_redirects.set(true);
        self.routes.borrow().clone()
    }

    /// Recomputes the targets of redirects.
    pub(crate) fn update_routes(&self) {
        let (before, slot_map, liveness) =
            (self.routes.borrow().clone(), self.shards.visible_slot_map(), self.cluster.liveness());
        // A table keeps no epoch for each shard.
        let is_same_map = |shard| match self.shards.table() {
            Some(table) => Arc::ptr_eq(&before.slot_map, &table),
            None => before.slot_map.agrees_on(&slot_map, shard),
        };
        let route = |shard: usize| {
            let (view, advertised) = (
                self.shards.all()[self.shards.log_of(shard)].consensus().view(),
                self.shards.advertised(shard),
            );
            let same = before.shards.get(shard).filter(|route| {
                (route.term, route.advertised) == (view.term, advertised) && is_same_map(shard)
            });
            let since = same.map_or_else(Instant::now, |route| route.since);
            let leader = advertised.or(view.leader).filter(|id| {
                *id != self.cluster.node_id()
                    && since.elapsed() >= STABLE_AFTER
                    && liveness.is_up(*id)
                    && !view.is_witness(*id)
            });
            let leader = self.redirect_when_isolated(self.shards.log_of(shard)).or(leader);
            let addrs = leader.and_then(|id| {
                let plain = &view.members.get(&id)?.addr;
                // Remove IPv6 brackets: clients take everything before the last colon as the host.
                Some(
                    [plain, tls_address_of(self, id).as_ref().unwrap_or(plain)]
                        .map(|addr| addr.replace(['[', ']'], "")),
                )
            });
            Route { term: view.term, advertised, since, addrs }
        };
        let shards = (0..slot_map.count()).map(route).collect();
        self.routes.replace(Arc::new(Routes { slot_map, shards }));
    }
}

/// The redirect target of each shard, and the slot map that it is based on.
#[derive(Default)]
pub(crate) struct Routes {
    pub(crate) slot_map: Arc<SlotMap>,
    pub(crate) shards: Vec<Route>,
}

impl Routes {
    /// The slot of a command and the addresses of its shard's leader, if the command should be redirected
    /// there.
    pub(crate) fn redirect(&self, command: &Command, args: &[&[u8]]) -> Option<(u16, &[String; 2])> {
        let slot = command.slot(args)?;
        let shard = self.slot_map.owner(slot);
        let addrs = self.shards.get(shard)?.addrs.as_ref()?;
        // Clients know only slots, so do not redirect keys that a range rule places in another shard.
        (self.slot_map.shard_set(command, args) == ShardSet::One(shard)).then_some((slot, addrs))
    }
}

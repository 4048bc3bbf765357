//! MOVED, for connections that ask for it. It saves them a hop and is never needed, so it is said only where it is sure to help: of a shard
//! whose leader answers, and whose leader and keys have been the same for a while. No client is sent to and fro between nodes that disagree.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Division, Spread};
use quorate_replica::Replica;

use super::State;
use crate::founding::secured_address;
use crate::node::Node;

/// For so long a shard has been as it is before clients are sent there.
const STEADY: Duration = Duration::from_secs(1);

/// Where a node sends clients.
#[derive(Default)]
pub(crate) struct Routes {
    division: Arc<Division>,
    shards: Vec<Route>,
}

struct Route {
    term: u64,
    since: Instant,
    /// The leader's addresses, plain and with TLS. `None`: clients are served here.
    addrs: Option<[String; 2]>,
}

/// The routes as of the last look.
pub(crate) type Signpost = RefCell<Rc<Routes>>;

impl Node {
    /// Looks where clients are to be sent.
    pub(crate) fn look_at_routes(&self) {
        let (before, division, census) =
            (self.routes.borrow().clone(), self.shards.division(), self.cluster.census());
        let route = |(shard, replica): (usize, &Replica)| {
            let view = replica.consensus().view();
            let same = before
                .shards
                .get(shard)
                .filter(|route| route.term == view.term && before.division.agrees_on(&division, shard));
            let since = same.map_or_else(Instant::now, |route| route.since);
            let leader = view.leader.filter(|id| {
                *id != self.cluster.node_id()
                    && since.elapsed() >= STEADY
                    && census.is_up(*id)
                    && !view.is_witness(*id)
            });
            let addrs = leader.and_then(|id| {
                let plain = &view.members.get(&id)?.addr;
                // Clients take what stands before the last colon for the host.
                Some(
                    [plain, secured_address(self, id).as_ref().unwrap_or(plain)]
                        .map(|addr| addr.replace(['[', ']'], "")),
                )
            });
            Route { term: view.term, since, addrs }
        };
        let shards = self.shards.all().iter().enumerate().map(route).collect();
        self.routes.replace(Rc::new(Routes { division, shards }));
    }
}

impl State {
    /// The MOVED for a command of a connection that asks for redirects. All that has arrived at once goes by the same routes: behind a command
    /// that is redirected none of its slot runs (R40).
    #[cold]
    pub(super) fn redirect(&mut self, command: &Command, args: &[&[u8]]) -> Option<CommandError> {
        self.node.is_asked_for_routes.set(true);
        let routes = self.routes.take().unwrap_or_else(|| self.node.routes.borrow().clone());
        self.routes = self.more_has_arrived().then(|| routes.clone());
        let c = &self.connection;
        if self.queue.is_some() || c.watched.get() > 0 || c.readonly.get() && !self.may_change(command, args)
        {
            return None;
        }
        let slot = command.slot(args)?;
        let shard = routes.division.owner(slot);
        let addrs = routes.shards.get(shard)?.addrs.as_ref()?;
        // Clients know slots, and no rules.
        (routes.division.spread(command, args) == Spread::One(shard))
            .then(|| CommandError::new(format!("MOVED {slot} {}", addrs[usize::from(c.is_secured.get())])))
    }
}

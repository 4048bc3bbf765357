//! A node's part in an active-active region. `quorate_keyspace::regions` has the replicated side.
//!
//! | module | contents |
//! |---|---|
//! | `link` | an authenticated connection to the client port of another region |
//! | `addresses` | where a region is reached |
//! | `identity` | whether both ends of a link are the members that they claim to be |
//! | `feeds` | fetching changesets from their region, through a third one, or from the nodes of this region |
//! | `exchange` | the leader's loop that proposes exchanges |
//! | `forward` | sending a client's commands to the home region of their keys |
//! | `pool` | the idle links for that |
//! | `positions` | in which changeset a forwarded write is |
//! | `rollback` | whether its home has lost a forwarded write |
//! | `eviction` | asking the other regions before a shared key is evicted |
//! | `removal` | the lost-writes file and the readiness of a region that is no member |
//! | `lost` | the blocked clients and the cached values of a region that is unreachable or removed |
//! | `status` | lag, backlog and warnings |

mod addresses;
mod eviction;
mod exchange;
mod feeds;
pub(crate) mod forward;
pub(crate) mod identity;
pub(crate) mod link;
mod lost;
mod pool;
mod positions;
mod removal;
mod rollback;
pub(crate) mod status;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Random, clock};
use quorate_keyspace::CommandError;
use quorate_keyspace::regions::{COMMAND, Placement, RegionId, Regions, Request};

use crate::connection::link::Receipt;
use crate::node::Node;
use crate::node::call::Call;
use link::Link;

/// How often a node checks whether it has become the leader of a region, and whether it lacks changesets.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long a forwarded command waits for a changeset. It is less than the timeout of a link.
const CHANGESET_WAIT: Duration = Duration::from_secs(2);

/// The state of a node that is not replicated.
pub(crate) struct RegionService {
    pub(crate) random: Arc<dyn Random>,
    /// Idle links for forwarded commands.
    idle: RefCell<BTreeMap<pool::Route, Vec<Link>>>,
    /// The receipts of all clients. Each route has a task that verifies them.
    unverified: RefCell<BTreeMap<pool::Route, Vec<Weak<Receipt>>>>,
    /// For each group and region, the last changeset with writes that this node has forwarded.
    forwarded: RefCell<BTreeMap<(u64, RegionId), u64>>,
    /// Why the leader last could not fetch from a region.
    errors: RefCell<BTreeMap<RegionId, String>>,
    /// The removed regions that still serve clients, and whether they have removed this one too.
    rivals: RefCell<Vec<(String, bool)>>,
    /// Held while this node writes a lost-writes file.
    saving: tokio::sync::Mutex<()>,
    /// This node has executed JOIN, which may have left a lost-writes file.
    pub(crate) has_joined: Cell<bool>,
    /// The writes up to this log index may be void.
    void_index: Cell<u64>,
    /// The group and the region, as this node has last seen them.
    membership: Cell<Option<(u64, RegionId)>>,
    turnover: RefCell<status::Turnover>,
}

impl RegionService {
    pub(crate) fn new(random: Arc<dyn Random>) -> Self {
        let (
            idle,
            unverified,
            forwarded,
            errors,
            rivals,
            saving,
            has_joined,
            void_index,
            membership,
            turnover,
        ) = Default::default();
        Self {
            random,
            idle,
            unverified,
            forwarded,
            errors,
            rivals,
            saving,
            has_joined,
            void_index,
            membership,
            turnover,
        }
    }
}

impl Node {
    /// Calls `f` with the region state, if this cluster is an active-active region.
    pub(crate) fn with_regions<R>(&self, f: impl FnOnce(&Regions) -> R) -> Option<R> {
        self.replica.with_keyspace(|k| k.regions().map(f))
    }

    /// The bytes of replies from other regions that this node holds for its clients.
    #[must_use]
    pub fn forwarded_reply_bytes(&self) -> usize {
        self.clients().iter().map(|client| client.forwarded_reply_bytes()).sum()
    }

    /// The placement of keys, if this cluster is an active-active region.
    pub(crate) fn placement(&self) -> Option<Arc<Placement>> {
        self.replica.with_keyspace(|k| k.placement().cloned())
    }

    /// Waits a while until clients of this node see a changeset. Returns whether they do.
    pub(crate) async fn wait_for_changeset(&self, region: RegionId, number: u64) -> bool {
        let applying = async {
            while self.with_regions(|regions| regions.applied_of(region) < number) == Some(true) {
                self.changesets.added().await;
            }
        };
        quorate_env::timeout(CHANGESET_WAIT, applying).await.is_ok()
    }

    /// Puts a request into the log, and returns its reply.
    pub(crate) async fn request_in_region(
        &self,
        request: &Request,
        bytes: &[&[u8]],
    ) -> Result<i64, CommandError> {
        let reply =
            Call::write(&self.replica, 0, &[&[COMMAND, &request.encode()], bytes].concat()).answer().await?;
        Ok(reply
            .bytes
            .get(1..)
            .and_then(|text| quorate_resp::parse_integer(text.trim_ascii_end()))
            .unwrap_or(0))
    }

    /// The error for writes while the retained changesets exceed `region-backlog-max`, or the old values
    /// `region-checkpoint-max`. Dropping them would lose writes (R176).
    pub(crate) fn backlog_error(&self) -> Option<CommandError> {
        const FULL: CommandError = CommandError::fixed(
            "CLUSTERDOWN OVERLOADED the command was not applied: the writes that other regions lack have \
             reached region-backlog-max",
        );
        const NO_MEMORY: CommandError = CommandError::fixed(
            "CLUSTERDOWN OVERLOADED the command was not applied: the old values for a merge with other \
             regions have reached region-checkpoint-max",
        );
        match self.changesets.bytes() {
            0 => None,
            _ if self.backlog_bytes() > self.config.region_backlog_max() => Some(FULL),
            _ => (self.checkpoint_percent() >= 100).then_some(NO_MEMORY),
        }
    }

    /// The size of this region's own retained changesets. Those that a merge fetches count in the region that
    /// has written them.
    fn backlog_bytes(&self) -> u64 {
        self.with_regions(|regions| self.changesets.bytes_of(regions.me())).unwrap_or(0)
    }

    /// How much of `region-checkpoint-max` is in use.
    pub(crate) fn checkpoint_percent(&self) -> u64 {
        const AUTOMATIC_BYTES_MIN: u64 = 1 << 30;
        let limit = match self.config.region_checkpoint_max() {
            0 => self.config.maxmemory().max(self.replica.memory().limit() as u64).max(AUTOMATIC_BYTES_MIN),
            limit => limit,
        };
        self.with_regions(Regions::retained_bytes).unwrap_or(0) as u64 * 100 / limit
    }
}

/// Background task: does a node's work while its cluster is an active-active region.
pub(crate) async fn run(node: Rc<Node>) {
    // A cluster that is no region has no timers for this. The store reports when it founds or joins a group.
    while node.placement().is_none() {
        node.changesets.added().await;
    }
    let leading = async {
        loop {
            if node.replica.leads() && node.with_regions(|regions| !regions.is_joining()) == Some(true) {
                exchange::lead(&node).await;
            }
            clock::sleep(CHECK_INTERVAL).await;
        }
    };
    let trimming = async {
        loop {
            node.conflict_archive.trim(node.config.region_conflicts_disk_max());
            clock::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::join!(
        leading,
        trimming,
        feeds::fill_gaps(&node),
        removal::watch(&node),
        eviction::ask_other_regions(&node)
    );
}

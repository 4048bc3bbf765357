//! The MULTI state of a connection: queued commands and watched keys. `subscriptions` tracks the SUBSCRIBE
//! commands among them.

mod subscriptions;

use std::cell::RefCell;
use std::rc::Rc;

use quorate_keyspace::CommandError;
use quorate_keyspace::command::Command;
use quorate_replica::{Transaction, WatchToken, Watched};

use crate::connection::Connection;
use crate::node::Node;
use crate::pubsub::quota::QuotaCharge;

/// The maximum number of commands in a transaction. One more is refused, and EXEC then aborts.
pub(crate) const QUEUED_MAX: usize = 1 << 20;

/// The maximum size of a transaction's arguments. A transaction must fit into one log entry.
pub(crate) const QUEUED_BYTES_MAX: usize = 512 << 20;

/// Commands queued since MULTI.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) transaction: Transaction,
    /// A command was refused while queueing, so EXEC will abort.
    pub(crate) broken: bool,
    /// The database that SELECT within the transaction has chosen.
    pub(crate) db: usize,
    /// Whether there is such a SELECT.
    pub(crate) selects: bool,
    /// Whether there is a CLIENT TRACKING or CLIENT CACHING.
    pub(crate) tracks: bool,
    /// The shards that the transaction needs.
    pub(crate) shard_set: quorate_keyspace::ShardSet,
    /// Whether a command in it may write.
    pub(crate) writes: bool,
    /// Whether a command in it cannot run on the read path.
    pub(crate) needs_log: bool,
    /// Whether a command in it is a search.
    pub(crate) searches: bool,
    /// Whether a read-only script in it may search.
    pub(crate) may_search: bool,
    /// Whether a command in it cannot be in a transaction that searches.
    pub(crate) excludes_searches: bool,
    /// Whether a command in it may change the users or the parameters.
    pub(crate) administers: bool,
    /// A command may store more than its arguments.
    pub(crate) may_expand: bool,
    /// A command is a script that can write.
    pub(crate) has_scripts: bool,
    /// A command is `ONCE`.
    pub(crate) has_once: bool,
    /// If a command may publish: the arguments that may be channel names.
    pub(crate) publishes: Option<Vec<Vec<u8>>>,
    /// The subscriptions that the transaction makes.
    pub(crate) subscriptions: subscriptions::QueuedSubscriptions,
    /// In an active-active region: the commands on data in RESP, in case the transaction is forwarded.
    pub(crate) lines: Vec<u8>,
    /// Bytes of arguments.
    pub(crate) bytes: usize,
    /// The MONITOR lines of the commands, which are sent at EXEC.
    pub(crate) monitor_lines: Vec<String>,
    /// The commands that read node-wide state.
    pub(crate) reports: Vec<Report>,
}

/// A queued command that reads node-wide state, such as INFO. Apply has borrowed that state while it executes
/// the transaction, so the reply is computed when EXEC arrives, and apply inserts it in its position.
pub(crate) struct Report {
    pub(crate) command: &'static Command,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) answer: Rc<RefCell<Vec<u8>>>,
}

/// The state of each watched key at the time of WATCH (R16), by database and key.
pub(crate) struct Watches {
    tokens: Watched,
    /// The total length of the key names.
    names: usize,
    /// The memory charged to the node's quota.
    share: QuotaCharge,
}

/// Larger sets are freed in steps of this many keys, so that other clients are not delayed.
const DROPPED_AT_ONCE: usize = 256;

/// The memory overhead of a watched key, in addition to its name.
const WATCH_BYTES: usize = 96;

impl Watches {
    /// An empty set for a connection.
    pub(crate) fn new(node: &Node, c: &Rc<Connection>) -> Rc<RefCell<Self>> {
        let share = QuotaCharge::new(&node.channels.quota, c);
        Rc::new(RefCell::new(Self { tokens: Watched::new(), names: 0, share }))
    }

    /// Watches more keys of one database. A key that is already watched keeps its earlier token.
    ///
    /// # Errors
    /// If the quota would be exceeded. No new key is watched then.
    pub(crate) fn add(
        &mut self,
        db: usize,
        keys: &[Vec<u8>],
        look: impl Fn(&[u8]) -> WatchToken,
    ) -> Result<(), CommandError> {
        let (mut new, mut names) = (Watched::new(), 0);
        for key in keys {
            let place = (db, key.clone());
            if !self.tokens.contains_key(&place) && new.insert(place, look(key)).is_none() {
                names += key.len();
            }
        }
        self.share.grow(names + new.len() * WATCH_BYTES)?;
        self.names += names;
        self.tokens.extend(new);
        Ok(())
    }

    /// The names of the keys.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.tokens.keys().map(|(_, key)| key.as_slice())
    }

    /// Takes the tokens, and the total length of the key names.
    pub(crate) fn take(&mut self) -> (Watched, usize) {
        (std::mem::take(&mut self.tokens), std::mem::take(&mut self.names))
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        let mut tokens = std::mem::take(&mut self.tokens);
        if tokens.len() > DROPPED_AT_ONCE {
            self.share.discard(move || (0..DROPPED_AT_ONCE).all(|_| tokens.pop_first().is_some()));
        }
    }
}

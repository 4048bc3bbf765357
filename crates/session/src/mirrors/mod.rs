//! Mirrors: replicas of Redis or Valkey, and tools that speak as one, which follow this node.
//!
//! [`attach`] answers what they say and sends the copy; here their changes are handed out. Nothing runs, and nothing is noted, while there
//! is none. So there is no backlog either: who comes again gets a new copy.

pub(crate) mod attach;

use std::cell::{Cell, RefCell};
use std::fmt::{Display, Write};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Charge, Instant, clock};
use quorate_keyspace::command::Command;
use quorate_keyspace::mirror::{Merge, Timed};

use crate::connection::Connection;
use crate::node::Node;

/// How often changes are handed out.
const TURN: Duration = Duration::from_millis(5);
/// How often a mirror hears that this node is well.
const PING_EVERY: Duration = Duration::from_secs(5);
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// What a client has said by REPLCONF.
#[derive(Clone, Copy, Default)]
pub(crate) struct Wishes {
    port: u16,
    /// It needs no length before the copy.
    takes_mark: bool,
    only_copy: bool,
    only_functions: bool,
}

struct Mirror {
    connection: Rc<Connection>,
    /// SYNC or PSYNC.
    command: &'static Command,
    /// Changes that wait for the end of its copy. `None`: they are sent as they come.
    waiting: RefCell<Option<(Vec<u8>, Charge)>>,
    has_copy: Cell<bool>,
    /// What stands between its copy and the changes.
    timed: RefCell<Timed>,
    /// Bytes of changes for it so far, and those that it says it has carried out.
    offset: Cell<u64>,
    confirmed: Cell<u64>,
    /// The log says already that it lacks something.
    is_incomplete: Cell<bool>,
}

impl Mirror {
    /// Logs, once for each replica, that it does not get all data.
    fn warn_incomplete(&self) {
        if !self.is_incomplete.replace(true) {
            tracing::warn!(
                addr = self.connection.addr,
                "a replica of Redis does not get locks, work queues, or the XCFGSET settings and IDMP producers of streams"
            );
        }
    }

    fn tell(&self, bytes: &[u8], limit: u64) {
        if bytes.is_empty() || self.connection.wishes.get().only_copy {
            return;
        }
        self.offset.set(self.offset.get() + bytes.len() as u64);
        let fits = |len: usize| limit == 0 || (len + bytes.len()) as u64 <= limit;
        let is_taken = match &mut *self.waiting.borrow_mut() {
            Some((waiting, charge)) => (fits(waiting.len()) && charge.try_set(waiting.len() + bytes.len()))
                .then(|| waiting.extend_from_slice(bytes)),
            None => fits(self.connection.output_bytes()).then(|| self.connection.feed(bytes)),
        };
        if is_taken.is_none() {
            self.end(&"more waits for it than client-output-buffer-limit or queue-memory-limit allows");
        }
    }

    /// Sends some of what has waited for the end of its copy.
    fn catch_up(&self) {
        if !self.has_copy.get() || self.connection.output_bytes() > attach::AHEAD_BYTES {
            return;
        }
        let deadlines = self.timed.borrow_mut().next_commands();
        if !deadlines.is_empty() {
            self.offset.set(self.offset.get() + deadlines.len() as u64);
            self.connection.feed(&deadlines);
        } else if let Some((waiting, _charge)) = self.waiting.take() {
            self.connection.feed(&waiting);
        }
    }

    fn end(&self, why: &dyn Display) {
        if !self.connection.closing.get() {
            tracing::warn!(addr = self.connection.addr, %why, "a replica of Redis is disconnected");
            self.connection.close();
        }
    }
}

/// Those of a node.
#[derive(Default)]
pub(crate) struct Mirrors {
    all: RefCell<Vec<Rc<Mirror>>>,
    /// While changes are noted.
    merge: RefCell<Option<Merge>>,
    is_tended: Cell<bool>,
}

impl Mirrors {
    fn of(&self, connection: &Connection) -> Option<Rc<Mirror>> {
        self.all.borrow().iter().find(|mirror| mirror.connection.id == connection.id).cloned()
    }

    /// Appends their lines of INFO.
    pub(crate) fn info(&self, out: &mut String) {
        let all = self.all.borrow();
        let _ = write!(out, "quorate_mirrors:{}\r\n", all.len());
        for (n, mirror) in all.iter().enumerate() {
            let (addr, port) = (&mirror.connection.addr, mirror.connection.wishes.get().port);
            let state = if mirror.waiting.borrow().is_some() { "copying" } else { "online" };
            let (offset, confirmed) = (mirror.offset.get(), mirror.confirmed.get());
            let behind = offset.saturating_sub(confirmed);
            let _ = write!(
                out,
                "quorate_mirror{n}:addr={addr},port={port},state={state},offset={offset},behind={behind}\r\n"
            );
        }
    }
}

/// Runs for as long as there are any.
async fn tend(node: Rc<Node>) {
    let mut pinged = Instant::now();
    while node.mirrors.merge.borrow().is_some() {
        clock::sleep(TURN).await;
        hand_out(&node);
        // A node that is cut off is silent, so that its mirrors notice.
        if pinged.elapsed() >= PING_EVERY && node.cluster.not_ready().is_none() {
            pinged = Instant::now();
            node.mirrors.all.borrow().iter().for_each(|mirror| mirror.tell(PING, 0));
        }
    }
    node.mirrors.is_tended.set(false);
}

/// Tells all what has changed, and forgets those that are gone.
fn hand_out(node: &Node) {
    let (mut all, mut place) = (node.mirrors.all.borrow_mut(), node.mirrors.merge.borrow_mut());
    let Some(merge) = place.as_mut() else { return };
    let changes: Result<Vec<_>, _> =
        node.shards.all().iter().map(|shard| shard.mirroring(|m| m.changes())).collect();
    if changes.iter().flatten().any(|changes| changes.is_incomplete) {
        all.iter().for_each(|mirror| mirror.warn_incomplete());
    }
    let bytes = changes.and_then(|changes| merge.advance(changes));
    let limit = node.config.client_output_buffer_limit().replica.hard_bytes;
    for mirror in all.iter() {
        let (user, name) = (mirror.connection.user.get(), mirror.command.name.as_bytes());
        match &bytes {
            _ if node.access.judge(user, mirror.command, &[name]).is_err() => {
                mirror.end(&"its user has lost the right")
            }
            Ok(bytes) => mirror.tell(bytes, limit),
            Err(gap) => mirror.end(gap),
        }
        mirror.catch_up();
    }
    for gone in all.extract_if(.., |mirror| mirror.connection.closing.get()) {
        for number in attach::copies_of(&gone.connection) {
            node.shards.opened().iter().for_each(|shard| shard.mirroring(|m| m.end_copy(number)));
        }
    }
    if all.is_empty() {
        *place = None;
        node.shards.opened().iter().for_each(|shard| shard.mirroring(|m| m.end()));
    }
}

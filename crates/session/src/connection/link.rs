//! The state of a connection from a node of another active-active region.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::regions::{RegionCopy, RegionId, TableId};

/// Reads the next chunk of a snapshot.
pub(crate) type Chunks = Box<dyn FnMut() -> io::Result<Option<Bytes>>>;

/// What `QUORATE LINK` has established on a connection.
#[derive(Default)]
pub(crate) struct LinkState {
    /// The caller's nonce and this node's, until the caller sends its proof.
    pub(crate) nonces: Option<[Vec<u8>; 2]>,
    /// The secret that the caller has proved.
    pub(crate) secret: Option<Arc<str>>,
    /// The group and the region for which the caller takes this node, unless it is too old to tell.
    pub(crate) identity: Option<(u64, RegionId)>,
    /// For forwarded commands: the region that has sent them.
    pub(crate) caller: Option<RegionId>,
    /// For forwarded commands: the region table by which the caller has sent them here.
    pub(crate) table: Option<TableId>,
    /// For forwarded commands: the address of their client, unless the caller is too old to send it.
    pub(crate) client_addr: Option<String>,
    /// The copy that a new region is fetching.
    pub(crate) copy: Option<Box<Copying>>,
}

/// A first copy in progress.
pub(crate) struct Copying {
    /// The snapshot and its translation, until the snapshot ends.
    pub(crate) source: Option<(Chunks, RegionCopy)>,
    /// The bytes that are translated, and how many of them are sent.
    pub(crate) ready: (Vec<u8>, usize),
    /// The time of the snapshot, once it has ended.
    pub(crate) time_ms: u64,
}

impl super::Connection {
    /// Whether a proxy or a node of another region is at the other end.
    pub(crate) fn is_relayed(&self) -> bool {
        self.peer.is_proxied.get() || self.link.borrow().secret.is_some()
    }

    /// Whether it has logged in or has proved `region-secret`, and may therefore send requests of any size.
    #[inline]
    pub(crate) fn is_trusted(&self) -> bool {
        self.auth.authenticated.get() || self.link.borrow().secret.is_some()
    }
}

/// The index, the running digest and the checksum of a log entry, as `QUORATE LINK DIGEST` tells them.
pub(crate) type EntryId = [i64; 3];

/// What is known of forwarded writes in the history of their home.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The home has not told their position yet.
    Acknowledged,
    /// No changeset after `last` has any of them, and the entry covers them. A home before release 0.3.0
    /// tells no entry.
    Placed {
        last: u64,
        entry: Option<EntryId>,
    },
    /// No rollback has dropped them from their changesets.
    Verified,
    MayBeLost,
}

/// The writes that a client has forwarded over one link.
pub(crate) struct Receipt {
    /// The group, this region and their home.
    pub(crate) route: (u64, u32, u32),
    /// The first changeset of their home that this region lacked when it sent them.
    pub(crate) first: u64,
    pub(crate) standing: std::cell::Cell<Standing>,
}

/// The forwarded writes of a client that are not verified.
#[derive(Default)]
pub(crate) struct Receipts {
    /// By the ID of the link.
    pub(crate) open: std::collections::BTreeMap<u64, std::rc::Rc<Receipt>>,
    /// One may be lost, which `QUORATE REGION WAIT` has not reported yet.
    pub(crate) has_loss: bool,
}

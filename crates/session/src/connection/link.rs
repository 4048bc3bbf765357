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
    /// Whether it has logged in or has proved `region-secret`, and may therefore send requests of any size.
    #[inline]
    pub(crate) fn is_trusted(&self) -> bool {
        self.auth.authenticated.get() || self.link.borrow().secret.is_some()
    }
}

/// The way that forwarded writes have taken.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) group: u64,
    pub(crate) region: quorate_keyspace::regions::RegionId,
    /// The ID of the link. `None` stands for several.
    pub(crate) link: Option<u64>,
}

/// Where forwarded writes are in the history of their home.
#[derive(Clone, Copy)]
pub(crate) struct Receipt {
    /// The first changeset that this region lacked when it sent them.
    pub(crate) first: u64,
    /// No later changeset has any of them. `None` if the home has not told.
    pub(crate) last: Option<u64>,
    /// The index and the running digest of a log entry that covers them.
    pub(crate) entry: Option<(u64, u64)>,
}

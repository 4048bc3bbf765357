//! The modes that a client selects for its connection.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use quorate_keyspace::SlotSet;
use quorate_replica::TraceParent;

use super::snapshot::Snapshot;
use crate::node::maintenance::Notices;

/// CLIENT REPLY.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The next command gets no reply.
    SkipNext,
    /// The current command gets no reply.
    Skip,
}

/// How the commands of a connection are routed, executed and replied to.
#[derive(Default)]
pub(crate) struct Modes {
    pub(crate) reply: Cell<ReplyMode>,
    pub(crate) readonly: Cell<bool>,
    /// The slots whose primary this node has been since READONLY.
    pub(crate) primary_slots: RefCell<Option<Rc<SlotSet>>>,
    /// QUORATE REDIRECT.
    pub(crate) redirects: Cell<bool>,
    pub(crate) no_evict: Cell<bool>,
    pub(crate) no_touch: Cell<bool>,
    /// QUORATE SNAPSHOT.
    pub(crate) snapshot: RefCell<Option<Rc<Snapshot>>>,
    pub(crate) notices: Cell<Notices>,
    /// MONITOR.
    pub(crate) monitors: Cell<bool>,
    /// The trace that its writes belong to.
    pub(crate) trace: Cell<Option<TraceParent>>,
    /// It serves the console, so its replies are [previews](quorate_keyspace::Reply::preview).
    pub(crate) wants_previews: Cell<bool>,
}

impl Modes {
    /// Whether CLIENT REPLY suppresses the current reply.
    pub(super) fn suppresses_reply(&self) -> bool {
        matches!(self.reply.get(), ReplyMode::Off | ReplyMode::Skip)
    }

    /// RESET. `redirects` is the default of QUORATE REDIRECT for this connection.
    pub(crate) fn reset(&self, redirects: bool) {
        self.reply.take();
        self.readonly.set(false);
        self.primary_slots.take();
        self.redirects.set(redirects);
        self.no_evict.set(false);
        self.no_touch.set(false);
        self.notices.take();
        self.snapshot.take();
    }
}

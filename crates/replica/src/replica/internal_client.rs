//! The client of the commands that a node submits itself.

use std::cell::RefCell;
use std::rc::Rc;

use quorate_keyspace::{Reply, ReplyFormat};
use quorate_resp::Protocol;
use tokio::sync::Notify;

use crate::client::Client;

/// The client of an internal command. It buffers the reply.
#[derive(Default)]
pub(super) struct InternalClient {
    user: u64,
    reply: RefCell<Vec<u8>>,
    done: Notify,
}

impl InternalClient {
    /// A client with the permissions of an ACL user.
    pub(super) fn of_user(user: u64) -> Rc<Self> {
        Rc::new(Self { user, ..Self::default() })
    }

    /// Resolves to the reply in RESP2.
    pub(super) async fn wait_for_reply(self: Rc<Self>) -> Vec<u8> {
        self.done.notified().await;
        self.reply.take()
    }
}

impl Client for InternalClient {
    fn reply_format(&self) -> Option<ReplyFormat> {
        Some(ReplyFormat::PLAIN)
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.reply.borrow_mut(), Protocol::Resp2));
    }

    fn done(&self, _index: u64) {
        self.done.notify_one();
    }

    fn postpone(&self) {}

    fn user(&self) -> u64 {
        self.user
    }
}

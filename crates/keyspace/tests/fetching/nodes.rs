//! Clients of several nodes on one log, and a second replica that is restored from a snapshot after each
//! entry.

use std::collections::BTreeMap;

use quorate_keyspace::{
    BlockedId, Host, Keyspace, NoHost, Outcome, Reply,
    batch::{BatchBuilder, Header, SEMANTICS},
};
use quorate_resp::Protocol;

use crate::replica::{START_MS, TERM, describe, restore};

/// Collects the replies of an entry for all nodes.
#[derive(Default)]
struct AllNodes {
    client: String,
    waiting: BTreeMap<BlockedId, String>,
    seen: Vec<(String, Vec<u8>)>,
    called: Vec<BlockedId>,
}

impl Host for AllNodes {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let mut out = Vec::new();
        run(&mut Reply::new(&mut out, Protocol::Resp2));
        if !out.is_empty() {
            self.seen.push((self.client.clone(), out));
        }
    }

    fn blocked(&mut self, _: usize, waiter: BlockedId, _: u64) {
        self.waiting.insert(waiter, self.client.clone());
    }

    fn reply_to_blocked(&mut self, waiter: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let mut out = Vec::new();
        if run(&mut Reply::new(&mut out, Protocol::Resp2)) {
            let client = self.waiting.remove(&waiter).expect("it waits");
            self.seen.push((client, out));
        }
    }

    fn fetch_needed(&mut self, waiter: BlockedId) {
        if !self.called.contains(&waiter) {
            self.called.push(waiter);
        }
    }
}

/// See the module.
pub(crate) struct Nodes {
    pub(crate) keyspace: Keyspace,
    other: Keyspace,
    all_nodes: AllNodes,
    level: u16,
}

impl Nodes {
    pub(crate) fn new() -> Self {
        Self::at_level(SEMANTICS)
    }

    pub(crate) fn at_level(level: u16) -> Self {
        let (keyspace, other) = (Keyspace::new(16), Keyspace::new(16));
        let mut nodes = Self { keyspace, other, all_nodes: AllNodes::default(), level };
        nodes.raw(1, &[b"\0bootstrap", &[5; 16], &[7; 16]]);
        nodes
    }

    /// What is seen, by whomever, when a client of a node sends a command.
    pub(crate) fn run(&mut self, node: u64, client: &str, line: &str) -> Vec<String> {
        client.clone_into(&mut self.all_nodes.client);
        self.apply(node, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub(crate) fn raw(&mut self, node: u64, args: &[&[u8]]) -> Vec<String> {
        "raw".clone_into(&mut self.all_nodes.client);
        self.apply(node, args)
    }

    /// Notifies a node that data is ready for one of its blocked clients.
    pub(crate) fn call(&mut self, node: u64, waiter: BlockedId) {
        assert_eq!(waiter.node, node);
        self.all_nodes.fetch_needed(waiter);
    }

    /// Whom a node finds waiting beside something that others have left. Each of two nodes has a replica of
    /// its own.
    pub(crate) fn passed_over(&mut self, node: u64) -> Vec<BlockedId> {
        let replica = if node == 2 { &mut self.keyspace } else { &mut self.other };
        let found = replica.overdue_fetches(&[(node, 1)]);
        if node == 2 { found } else { replica.overdue_fetches(&[(node, 1)]) }
    }

    /// A node fetches what is there for its clients.
    pub(crate) fn fetch(&mut self, node: u64) -> Vec<String> {
        let called = std::mem::take(&mut self.all_nodes.called);
        let (own, others) = called.into_iter().partition(|waiter| waiter.node == node);
        self.all_nodes.called = others;
        let fetch = |waiter: BlockedId| self.raw(node, &[b"\0fetch", &waiter.to_bytes()]);
        let seen = own.into_iter().flat_map(fetch);
        seen.filter(|line| !line.starts_with("raw: ")).collect()
    }

    fn apply(&mut self, node: u64, args: &[&[u8]]) -> Vec<String> {
        let mut batch = BatchBuilder::new();
        batch.command(0, args);
        let index = self.keyspace.index() + 1;
        let payload = batch.finish(&Header {
            semantics: self.level,
            time_ms: START_MS,
            seed: index,
            term: TERM,
            gateway_node: node,
            gateway_start: 1,
            gateway_seq: self.keyspace.gateway_cursor(node).map_or(1, |origin| origin.seq + 1),
            ..Header::default()
        });
        let applied = self.keyspace.apply(index, TERM, &payload, &mut self.all_nodes);
        assert_eq!(applied.outcome, Outcome::Applied);
        self.other.apply(index, TERM, &payload, &mut NoHost);
        self.check();
        let seen = std::mem::take(&mut self.all_nodes.seen);
        seen.into_iter().map(|(client, reply)| format!("{client}: {}", describe(&reply))).collect()
    }

    /// Both replicas are the same, and so is what a snapshot makes of them.
    fn check(&mut self) {
        self.other.snapshot_begin();
        let mut bytes = Vec::new();
        while !self.other.snapshot_slice(&mut bytes, 1000) {}
        self.other = restore(&bytes);
        assert_eq!(self.other.digest(), self.keyspace.digest());
        assert_eq!(self.other.content_digest(), self.keyspace.content_digest());
    }
}

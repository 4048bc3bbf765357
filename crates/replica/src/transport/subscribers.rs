//! Replicates subscriber counts between nodes, so that PUBLISH and PUBSUB count the subscribers of the whole
//! cluster (R18).
//!
//! Each node notifies the others whenever its count for a channel or pattern changes. A publisher therefore
//! never waits for other nodes, and gets the count that is known locally at that moment.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use quorate_inject::{Bug, is_injected};
pub use quorate_keyspace::command::SubscriptionKind;
use tokio::sync::Notify;

use super::peer_run::PeerRun;
use super::shutdown::until;
use super::{Class, Connection, Dialer};
use crate::types::NodeId;

/// The cluster version that added these messages. An older node would close the connection (R86).
const LEVEL: u16 = 6;
/// The delay before reconnecting to an unreachable peer.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The delay before reconnecting to a peer that is too old.
const OLD_PEER_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of changes per write.
const CHANGES_PER_WRITE: usize = 1024;
/// The value of the ninth byte, where a published message has its flags.
const TAG: u8 = 2;
const HEAD_LEN: usize = 8 + 1 + 1 + 4;

const KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

/// Channel or pattern names, each with its subscriber count.
pub type CountsByName = BTreeMap<Arc<[u8]>, usize>;

/// A node's new subscriber count for a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    kind: SubscriptionKind,
    /// Shared with the node's own tables, because names may be long and numerous.
    name: Arc<[u8]>,
    count: usize,
}

impl Change {
    fn head(&self) -> [u8; HEAD_LEN] {
        let mut head = [0; HEAD_LEN];
        (head[8], head[9]) = (TAG, self.kind as u8);
        head[10..].copy_from_slice(&u32::try_from(self.count).unwrap_or(u32::MAX).to_le_bytes());
        head
    }

    /// Decodes a change. Returns `None` if the bytes are a published message.
    pub(crate) fn decode(bytes: &Bytes) -> io::Result<Option<Self>> {
        if bytes.get(8) != Some(&TAG) {
            return Ok(None);
        }
        let head = bytes.first_chunk::<HEAD_LEN>().ok_or(io::ErrorKind::InvalidData)?;
        let kind = *KINDS.get(usize::from(head[9])).ok_or(io::ErrorKind::InvalidData)?;
        let count = u32::from_le_bytes(*head.last_chunk().expect("four bytes")) as usize;
        Ok(Some(Self { kind, name: Arc::from(&bytes[HEAD_LEN..]), count }))
    }
}

/// The subscriber counts of this node and of all other nodes.
#[derive(Clone, Default)]
pub struct ClusterSubscribers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    own: Mutex<LocalCounts>,
    /// Notified when the local counts change. Unlike `watch`, it wakes tasks in order.
    changed: Notify,
    others: Mutex<RemoteCounts>,
    /// Whether other nodes have any subscribers. Every write checks this.
    are_elsewhere: AtomicBool,
}

impl ClusterSubscribers {
    /// Sets this node's subscriber count for a name.
    pub fn set(&self, kind: SubscriptionKind, name: &Arc<[u8]>, count: usize) {
        self.own().set(Change { kind, name: name.clone(), count });
        self.0.changed.notify_waiters();
    }

    /// The number of subscribers to a name on other nodes.
    #[must_use]
    pub fn elsewhere(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        let others = self.others();
        others.nodes.values().filter_map(|node| node.names[kind as usize].get(name)).sum()
    }

    /// The subscriptions of each other node.
    #[must_use]
    pub fn names_elsewhere(&self, kind: SubscriptionKind) -> Vec<Arc<CountsByName>> {
        self.others().nodes.values().map(|node| node.names[kind as usize].clone()).collect()
    }

    /// Whether other nodes have any subscribers.
    #[must_use]
    pub fn are_elsewhere(&self) -> bool {
        self.0.are_elsewhere.load(Ordering::Relaxed)
    }

    fn update_flag(&self, others: &RemoteCounts) {
        let are_there = others.nodes.values().any(|node| node.names.iter().any(|names| !names.is_empty()));
        self.0.are_elsewhere.store(are_there, Ordering::Relaxed);
    }

    /// The total length of the patterns subscribed to on other nodes.
    #[must_use]
    pub fn pattern_bytes_elsewhere(&self) -> usize {
        self.others().nodes.values().map(|node| node.pattern_bytes).sum()
    }

    fn own(&self) -> MutexGuard<'_, LocalCounts> {
        self.0.own.lock().expect("not poisoned")
    }

    fn others(&self) -> MutexGuard<'_, RemoteCounts> {
        self.0.others.lock().expect("not poisoned")
    }

    /// Sends this node's counts to a peer. Connects only after the first change, and never returns.
    pub(super) async fn send_counts(
        self,
        dialer: Dialer,
        to: NodeId,
        addr: Arc<Mutex<String>>,
        run: PeerRun,
    ) {
        loop {
            self.changed_after(0).await;
            let target = addr.lock().expect("not poisoned").clone();
            let mut pause = RECONNECT_DELAY;
            match dialer.dial(to, &target, Class::Messages).await {
                Ok(_) if dialer.identity.max_level_of(to) < LEVEL => pause = OLD_PEER_RECONNECT_DELAY,
                Ok(connection) => {
                    let replaced = run.replaced(connection.run);
                    let error = tokio::select! {
                        biased;
                        error = replaced => error,
                        error = self.send_counts_over(connection, to) => error,
                    };
                    self.own().remove_peer(to);
                    tracing::debug!(peer = to, %error, "the connection for subscriber counts ended");
                }
                Err(error) => tracing::debug!(peer = to, %error, "cannot send subscriber counts to a member"),
            }
            quorate_env::sleep(pause).await;
        }
    }

    /// Waits for a change with a sequence number above `number`.
    async fn changed_after(&self, number: u64) {
        until(&self.0.changed, || self.own().number > number).await;
    }

    async fn send_counts_over(&self, c: Connection, to: NodeId) -> io::Error {
        let Connection { mut reader, mut writer, .. } = c;
        let mut last_sent = 0;
        loop {
            let (changes, newest) = {
                let mut own = self.own();
                (own.after(last_sent, to), own.number)
            };
            last_sent = changes.last().map_or(newest, |(last, _)| *last);
            if !changes.is_empty() {
                for (_, change) in &changes {
                    writer.push(&[&change.head(), &change.name]);
                }
                if let Err(error) = writer.flush().await {
                    return error;
                }
                continue;
            }
            tokio::select! {
                biased;
                // The peer sends nothing, so this only detects a closed connection.
                end =
                    reader.next() => return end.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()),
                () = self.changed_after(last_sent) => {}
            }
        }
    }

    /// Registers a new connection on which a peer sends its counts. Its counts from earlier connections are
    /// dropped.
    pub(crate) fn receive_from(&self, from: NodeId) -> CountsReceiver {
        let mut others = self.others();
        others.connections += 1;
        let connection = others.connections;
        others.nodes.insert(from, PeerCounts { connection, ..PeerCounts::default() });
        CountsReceiver { subscriber_counts: self.clone(), from, connection }
    }
}

/// This node's counts, as a compacted change log for the peers.
#[derive(Default)]
struct LocalCounts {
    /// The sequence number of each name's last change.
    last: BTreeMap<(SubscriptionKind, Arc<[u8]>), u64>,
    /// Those changes, by sequence number.
    changes: BTreeMap<u64, Change>,
    /// The changes to a count of 0. They are kept until every connected peer has received them.
    ended: BTreeSet<u64>,
    /// The last sequence number sent to each peer.
    sent: BTreeMap<NodeId, u64>,
    number: u64,
}

impl LocalCounts {
    /// Records a change, and returns its sequence number.
    fn set(&mut self, change: Change) -> u64 {
        self.number += 1;
        let (number, key) = (self.number, (change.kind, change.name.clone()));
        if let Some(before) = self.last.insert(key, number) {
            self.changes.remove(&before);
            self.ended.remove(&before);
        }
        if change.count == 0 {
            self.ended.insert(number);
        }
        self.changes.insert(number, change);
        self.forget_ended();
        number
    }

    /// The next changes for a peer that has everything up to `last_sent`.
    fn after(&mut self, last_sent: u64, peer: NodeId) -> Vec<(u64, Change)> {
        self.sent.insert(peer, last_sent);
        self.forget_ended();
        let next = self.changes.range(last_sent + 1..).take(CHANGES_PER_WRITE);
        next.map(|(number, change)| (*number, change.clone())).collect()
    }

    fn remove_peer(&mut self, peer: NodeId) {
        self.sent.remove(&peer);
        self.forget_ended();
    }

    fn forget_ended(&mut self) {
        let by_all = self.sent.values().min().copied().unwrap_or(u64::MAX);
        while let Some(number) = self.ended.first().copied().filter(|number| *number <= by_all) {
            self.ended.remove(&number);
            if let Some(Change { kind, name, .. }) = self.changes.remove(&number) {
                self.last.remove(&(kind, name));
            }
        }
    }
}

#[derive(Default)]
struct RemoteCounts {
    nodes: BTreeMap<NodeId, PeerCounts>,
    /// The number of connections so far.
    connections: u64,
}

/// The subscriber counts of another node.
#[derive(Default)]
struct PeerCounts {
    /// The connection that the counts come from.
    connection: u64,
    /// By kind. Copy-on-write, so that a scan needs no lock.
    names: [Arc<CountsByName>; 3],
    pattern_bytes: usize,
}

impl PeerCounts {
    fn note(&mut self, change: Change) {
        let Change { kind, name, count } = change;
        let (bytes, names) = (name.len(), Arc::make_mut(&mut self.names[kind as usize]));
        let was_there = if count > 0 { names.insert(name, count) } else { names.remove(&name) }.is_some();
        if kind == SubscriptionKind::Pattern {
            let others = self.pattern_bytes - if was_there { bytes } else { 0 };
            self.pattern_bytes = others + if count > 0 { bytes } else { 0 };
        }
    }
}

/// Receives a peer's counts. Dropping it, when the connection closes, removes them.
pub(crate) struct CountsReceiver {
    subscriber_counts: ClusterSubscribers,
    from: NodeId,
    connection: u64,
}

impl CountsReceiver {
    pub(crate) fn note(&self, change: Change) {
        let mut others = self.subscriber_counts.others();
        let node = others.nodes.get_mut(&self.from).filter(|node| node.connection == self.connection);
        if let Some(node) = node {
            node.note(change);
        }
        self.subscriber_counts.update_flag(&others);
    }
}

impl Drop for CountsReceiver {
    fn drop(&mut self) {
        let mut others = self.subscriber_counts.others();
        let is_last = others.nodes.get(&self.from).is_some_and(|node| node.connection == self.connection);
        if is_last && !is_injected(Bug::SubscribersOutliveNode) {
            others.nodes.remove(&self.from);
        }
        self.subscriber_counts.update_flag(&others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &'static str, count: usize) -> Change {
        Change { kind: SubscriptionKind::Channel, name: Arc::from(name.as_bytes()), count }
    }

    #[test]
    fn a_change_arrives_as_it_was_sent_and_is_no_message() {
        for kind in KINDS {
            let sent = Change { kind, ..change("news", 70_000) };
            let bytes = Bytes::from([&sent.head()[..], &sent.name].concat());
            assert_eq!(Change::decode(&bytes).expect("its own bytes"), Some(sent));
            assert!(Change::decode(&bytes.slice(..HEAD_LEN - 1)).is_err());
        }
        assert_eq!(Change::decode(&Bytes::from_static(&[0; 20])).expect("a message"), None);
        assert!(Change::decode(&Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 0, TAG, 3, 0, 0, 0, 0])).is_err());
    }

    #[test]
    fn a_peer_gets_the_latest_counts_and_the_removals_since_it_connected() {
        let mut own = LocalCounts::default();
        let names = |changes: Vec<(u64, Change)>| -> Vec<_> {
            changes.into_iter().map(|(_, change)| (change.name, change.count)).collect()
        };
        own.set(change("a", 1));
        own.set(change("b", 1));
        own.set(change("a", 2));
        own.set(change("b", 0));
        assert_eq!(own.changes.len(), 1, "no peer has seen b");
        assert_eq!(names(own.after(0, 2)), [(Arc::from(&b"a"[..]), 2)]);
        let last = own.set(change("c", 1));
        assert!(own.after(last, 2).is_empty());
        let last = own.set(change("c", 0));
        assert_eq!(names(own.after(last - 1, 2)), [(Arc::from(&b"c"[..]), 0)]);
        assert!(own.after(last, 2).is_empty());
        assert_eq!((own.changes.len(), own.last.len(), own.ended.len()), (1, 1, 0));
        own.remove_peer(2);
        own.set(change("a", 0));
        assert!(own.changes.is_empty() && own.last.is_empty());
    }

    #[test]
    fn counts_of_a_peer_last_until_its_newest_connection_closes() {
        let subscriber_counts = ClusterSubscribers::default();
        let count = |name: &str| subscriber_counts.elsewhere(SubscriptionKind::Channel, name.as_bytes());
        let first = subscriber_counts.receive_from(2);
        first.note(change("a", 3));
        let other = subscriber_counts.receive_from(3);
        other.note(change("a", 1));
        other.note(Change { kind: SubscriptionKind::Pattern, ..change("a*", 1) });
        assert_eq!((count("a"), subscriber_counts.pattern_bytes_elsewhere()), (4, 2));
        assert!(subscriber_counts.are_elsewhere());
        let second = subscriber_counts.receive_from(2);
        second.note(change("b", 1));
        first.note(change("a", 9));
        drop(first);
        assert_eq!((count("a"), count("b")), (1, 1));
        drop((second, other));
        assert_eq!((count("a"), count("b"), subscriber_counts.pattern_bytes_elsewhere()), (0, 0, 0));
        assert!(!subscriber_counts.are_elsewhere());
    }
}

//! The interface through which a replica replies to a client connection.

use std::pin::Pin;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::acl::DEFAULT_USER;
use quorate_keyspace::{BlockedId, Keyspace, Reply, ReplyFormat, UnblockReason};
use quorate_resp::Protocol;

use crate::trace::TraceParent;

/// A callback that runs in order with the commands of a connection. It receives the keyspace and the applied
/// index at that position.
pub type OrderedCallback = Box<dyn FnOnce(&Keyspace, u64)>;

/// A client connection, as the replica sees it.
///
/// There are two lanes: writes together with the reads queued behind them, and all other reads. Within a
/// lane, replies come in the order in which the commands were submitted. A connection uses one lane at a
/// time.
pub trait Client {
    /// The client ID, unique in the cluster. 0 means that this is not a client connection.
    fn id(&self) -> u64 {
        0
    }

    /// Appends to the reply of the current command. Calls `run` exactly once.
    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>));

    /// How a worker thread encodes this client's replies. With `None`, its commands are executed on the main
    /// thread.
    fn reply_format(&self) -> Option<ReplyFormat> {
        None
    }

    /// Like [`Self::write`], but appends to `out`, for a reply that is sent later.
    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(out, Protocol::Resp2));
    }

    /// Reports that the client starts or stops blocking on keys in several shards.
    fn set_blocked_across_shards(&self, _begins: bool) {}

    /// Resolves when the client should stop blocking on those keys.
    fn unblock_requested(&self) -> Pin<Box<dyn Future<Output = UnblockReason> + '_>> {
        Box::pin(std::future::pending())
    }

    /// From now on, all pending commands of the client are in the write lane of this shard.
    fn route_to_shard(&self, _shard: usize) {}

    /// When the current command started to block: now, unless it already blocked in another shard.
    fn blocked_since(&self) -> Instant {
        Instant::now()
    }

    /// The deadline of a blocking command. A timeout of 0, or an absurdly long one, means no deadline.
    fn deadline(&self, timeout_ms: u64) -> Option<Instant> {
        (1..u64::MAX / 2_000_000)
            .contains(&timeout_ms)
            .then(|| self.blocked_since() + Duration::from_millis(timeout_ms))
    }

    /// Completes the current reply. `index` is the log index that the reply reflects.
    fn done(&self, index: u64);

    /// Reports that the current command has no reply yet. Nothing was written.
    fn postpone(&self);

    /// Like [`Self::postpone`], and discards what has been written.
    fn discard_reply(&self) {
        unreachable!("this client sends no script or transaction down the read path");
    }

    /// Accepts the reply just written for a read, and returns its length in bytes. Returns `None` if there is
    /// no memory for it: the reply is discarded, and the caller writes an error instead.
    fn accept_reply(&self) -> Option<usize> {
        Some(0)
    }

    /// The trace that the client's writes belong to, if it has set one.
    fn trace(&self) -> Option<TraceParent> {
        None
    }

    /// Whether a PUBLISH waits for the replies to the client's commands.
    fn has_queued_messages(&self) -> bool {
        false
    }

    /// Whether the client uses client-side caching.
    fn is_tracking(&self) -> bool {
        false
    }

    /// Whether the client's reads update LRU and LFU data.
    fn touches(&self) -> bool {
        true
    }

    /// The ID of the ACL user that runs the commands.
    fn user(&self) -> u64 {
        DEFAULT_USER
    }

    /// Reports that the current command blocks on a key. Nothing is written yet, and [`Client::done`] follows
    /// later. `waiter` identifies the command to `Replica::release`. Returns a reason if the command should
    /// be unblocked at once, usually because the client has disconnected.
    fn on_block(&self, waiter: BlockedId, has_timeout: bool) -> Option<UnblockReason> {
        let _ = (waiter, has_timeout);
        Some(UnblockReason::Timeout)
    }

    /// Writes a complete reply.
    fn write_reply(&self, index: u64, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.write(run);
        self.done(index);
    }
}

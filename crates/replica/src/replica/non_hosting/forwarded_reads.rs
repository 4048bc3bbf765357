//! The reads of a non-hosting node. The leader executes them behind a read index, so they cost one round trip and no log entry (R135).
//!
//! The leader answers a prefix of each request. It stops at a read that meets a lock, needs other shards or a later log time, or has a large
//! reply. The non-hosting node sends the rest through the log.

use bytes::Bytes;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::{Props, has_props};
use quorate_keyspace::{Keyspace, Random, ReadOutcome};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::messages::ToHost;
use super::recorded_replies::RecordedReply;
use crate::read::read_index::Read;
use crate::replica::{Inner, Replica};
use crate::transport::messages::ReadIndex;
use crate::write::command_buffer;

/// The most bytes of replies to one request.
const REPLIES_BYTES_MAX: usize = 4 << 20;

/// A batch of reads.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ForwardedReads {
    /// The encoded commands.
    lines: Bytes,
    /// For each command, its ACL user and whether it updates the keys' access times.
    callers: Vec<(u64, bool)>,
}

/// The leader's applied index and time, and the replies to the first reads.
type Response = (ReadIndex, Vec<RecordedReply>);

impl ForwardedReads {
    fn execute(&self, state: &Keyspace, now_ms: u64, seed: u64) -> Response {
        let (mut lines, mut room, mut replies) = (&self.lines[..], REPLIES_BYTES_MAX, Vec::new());
        for (number, &(user, touches)) in (seed..).zip(&self.callers) {
            if !command_buffer::has_command(lines) {
                break;
            }
            let (db, args, rest) = command_buffer::take(lines);
            if state.cannot_serve_read(&args) && !is_injected(Bug::ForwardedReadIgnoresLock) {
                break;
            }
            let (seed, mut outcome) = (Random::for_command(now_ms, number, state.index()), ReadOutcome::Done);
            let mut read = || {
                RecordedReply::record(room, &mut |reply| {
                    outcome = state.read_as_user(user, db, &args, now_ms, seed, reply);
                })
            };
            let is_touching = touches || has_props(args[0], Props::TOUCHES);
            let recorded = if is_touching { read() } else { state.without_touch(read) };
            let (Ok(reply), ReadOutcome::Done) = (recorded, outcome) else { break };
            (lines, room) = (rest, room - reply.len());
            replies.push(reply);
        }
        (ReadIndex { index: state.index(), now_ms }, replies)
    }
}

impl Inner {
    /// Whether this node sends its reads to the leader. Client-side caching needs replies in order with the invalidations (R136).
    pub(in crate::replica) fn forwards_reads(&self) -> bool {
        self.non_hosting.is_some()
            && self.keyspace.level().scales_out
            && !self.options.event_sink.interest.get().keys
    }
}

impl Replica {
    /// Whether reads must be submitted as writes, because they would end up in the log anyway.
    #[must_use]
    pub fn reads_through_log(&self) -> bool {
        let inner = self.shared.inner.borrow();
        inner.non_hosting.is_some() && !inner.forwards_reads()
    }

    /// Sends the oldest batch of reads to the leader, unless it is in flight. Two batches could overtake each other.
    pub(in crate::replica) fn forward_reads(&self, inner: &mut Inner) {
        let Some((number, batch)) = inner.reads.start_oldest(inner.keyspace.index()) else { return };
        // A script or a transaction goes through the log, and takes the later reads of its client along.
        let items = batch.items.iter().take_while(|item| !matches!(item, Read::Element(..)));
        let callers = items.filter_map(|item| match item {
            Read::Command(client) => Some((client.user(), client.touches())),
            Read::Element(..) | Read::Local(..) | Read::Elsewhere(..) => None,
        });
        let reads = ForwardedReads {
            lines: Bytes::copy_from_slice(&batch.lines[batch.done..]),
            callers: callers.collect(),
        };
        let this = self.clone();
        spawn_local(async move {
            let request = |id| ToHost::Read(id, reads.clone());
            let response =
                this.request_from_leader::<Response>(this.consensus().timing.write_timeout, request);
            let (index, replies) = response.await.ok().flatten().unzip();
            let inner = &mut *this.shared.inner.borrow_mut();
            if inner.reads.is_awaited(number) {
                inner.forwarded_replies = (number, replies.unwrap_or_default().into());
                inner.reads.on_response(number, index);
                this.shared.wakeup.notify_one();
            }
        });
    }

    /// On the leader: executes the reads of a non-hosting node. Returns `None` without a quorum.
    pub(super) async fn serve_reads(&self, reads: ForwardedReads) -> Option<Bytes> {
        let (sender, is_current) = oneshot::channel();
        self.after_read_index(0, Box::new(move |now_ms| _ = sender.send(now_ms)));
        let now_ms = match is_injected(Bug::ForwardedReadSkipsReadIndex) {
            false => is_current.await.ok()?,
            true => self.consensus().clock().now_ms(),
        };
        let seed = self.seed() >> 1;
        Some(
            self.with_keyspace_on_executor(move |state| {
                crate::codec::encode(&reads.execute(state, now_ms, seed))
            })
            .await,
        )
    }
}

//! The reads of a non-hosting node. The leader executes them behind a read index, so they cost one round trip
//! and no log entry (R135).
//!
//! The leader answers a prefix of each request. It stops at a read that meets a lock, needs other shards or a
//! later log time, or has a large reply. The non-hosting node sends the rest through the log.

use bytes::Bytes;
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::batch::first_element;
use quorate_keyspace::command::{Props, has_props};
use quorate_keyspace::{Keyspace, Random, ReadOutcome};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::messages::ToHost;
use super::recorded_replies::RecordedReply;
use crate::codec::encode;
use crate::read::read_index::Read;
use crate::replica::apply::script_log;
use crate::replica::replies::ForwardedReplies;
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

/// The read-only scripts and transactions of a batch, each with the number of commands before it.
pub(super) type ForwardedElements = Vec<(usize, Bytes)>;

/// The leader's applied index and time, and the replies to the first reads.
type Response = (ReadIndex, Vec<RecordedReply>);

impl ForwardedReads {
    /// Executes the commands and `elements` in their original order, up to the first that needs the log.
    fn execute(&self, elements: &[(usize, Bytes)], state: &Keyspace, now_ms: u64, seed: u64) -> Response {
        let mut lines = &self.lines[..];
        let mut elements = elements.iter().peekable();
        let mut commands_done = 0;
        let mut room = REPLIES_BYTES_MAX;
        let mut replies = Vec::new();

        for number in seed.. {
            let read =
                Forwarded { state, now_ms, seed: Random::for_command(now_ms, number, state.index()), room };
            let reply = if let Some((_, payload)) = elements.next_if(|(before, _)| *before == commands_done) {
                read.element(payload)
            } else if let Some(&(user, touches)) = self.callers.get(commands_done)
                && command_buffer::has_command(lines)
            {
                let (db, args, rest) = command_buffer::take(lines);
                lines = rest;
                commands_done += 1;
                read.command(user, touches, db, &args)
            } else {
                break;
            };

            let Some(reply) = reply else { break };
            room -= reply.len();
            replies.push(reply);
        }
        (ReadIndex { index: state.index(), now_ms }, replies)
    }
}

/// The execution of one read. Its result is `None` if it must go through the log.
struct Forwarded<'a> {
    state: &'a Keyspace,
    now_ms: u64,
    seed: u64,
    /// The most bytes of its reply.
    room: usize,
}

impl Forwarded<'_> {
    /// Whether a read hits a lock, or has keys of other shards.
    fn needs_log(&self, args: &[&[u8]]) -> bool {
        inject!(ForwardedReadIgnoresLock => return false);
        self.state.cannot_serve_read(args)
    }

    fn command(&self, user: u64, touches: bool, db: usize, args: &[&[u8]]) -> Option<RecordedReply> {
        let &Self { state, now_ms, seed, room } = self;
        if self.needs_log(args) {
            return None;
        }

        let mut outcome = ReadOutcome::Done;
        let mut read = || {
            RecordedReply::record(room, &mut |reply| {
                outcome = state.read_as_user(user, db, args, now_ms, seed, reply);
            })
        };
        let is_touching = touches || has_props(args[0], Props::TOUCHES);
        let recorded = if is_touching { read() } else { state.without_touch(read) };
        recorded.ok().filter(|_| outcome == ReadOutcome::Done)
    }

    fn element(&self, payload: &[u8]) -> Option<RecordedReply> {
        let element = first_element(payload).ok()?;
        let mut logged = None;
        let recorded = RecordedReply::record(self.room, &mut |reply| {
            logged = self.state.read_element(&element, self.now_ms, self.seed, reply);
        });

        let recorded = recorded.ok()?;
        logged?.iter().for_each(script_log::report);
        Some(recorded)
    }
}

impl Inner {
    /// Whether this node sends its reads to the leader. Client-side caching needs replies in order with the
    /// invalidations (R136).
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

    /// Sends the oldest batch of reads to the leader, unless it is in flight. Two batches could overtake each
    /// other.
    pub(in crate::replica) fn forward_reads(&self, inner: &mut Inner) {
        let Some((number, batch)) = inner.reads.start_oldest(inner.keyspace.index()) else { return };

        // Below cluster version 9, a script or a transaction goes through the log, and takes the later reads
        // of its client along.
        let mut callers = Vec::new();
        let mut elements = ForwardedElements::new();
        for item in &batch.items {
            match item {
                Read::Command(client) => callers.push((client.user(), client.touches())),
                Read::Element(..) if !inner.keyspace.level().answers_remote_calls => break,
                Read::Element(_, payload) => elements.push((callers.len(), Bytes::copy_from_slice(payload))),
                Read::Local(..) | Read::Elsewhere(..) => {}
            }
        }
        let reads = ForwardedReads { lines: Bytes::copy_from_slice(batch.pending_lines()), callers };

        let this = self.clone();
        spawn_local(async move {
            let request = |id| match elements.is_empty() {
                true => ToHost::Read(id, reads.clone()),
                false => ToHost::ReadWithElements(id, reads.clone(), elements.clone()),
            };
            let response =
                this.request_from_leader::<Response>(this.consensus().timing.write_timeout, request);
            let (index, replies) = response.await.ok().flatten().unzip();

            // After a leader change, the batch has a newer request, whose replies must not be replaced.
            let inner = &mut *this.shared.inner.borrow_mut();
            if inner.reads.is_awaited(number) {
                let replies = replies.unwrap_or_default().into();
                inner.forwarded_replies = ForwardedReplies { request: number, replies };
                inner.reads.on_response(number, index);
                this.shared.wakeup.notify_one();
            }
        });
    }

    /// Waits until this node has applied a read index, and returns the leader's time. Returns `None` without
    /// a quorum.
    pub(super) async fn until_read_index(&self) -> Option<u64> {
        let (sender, is_current) = oneshot::channel();
        self.after_read_index(0, Box::new(move |now_ms| _ = sender.send(now_ms)));
        is_current.await.ok()
    }

    /// On the leader: executes the reads of a non-hosting node. Returns `None` without a quorum.
    pub(super) async fn serve_reads(
        &self,
        reads: ForwardedReads,
        elements: ForwardedElements,
    ) -> Option<Bytes> {
        let now_ms = match is_injected(Bug::ForwardedReadSkipsReadIndex) {
            false => self.until_read_index().await?,
            true => self.consensus().clock().now_ms(),
        };

        // Each read takes the next number, so the seed must leave room above it.
        let seed = self.seed() >> 1;
        let execute = move |state: &Keyspace| encode(&reads.execute(&elements, state, now_ms, seed));
        Some(self.with_keyspace_on_executor(execute).await)
    }
}

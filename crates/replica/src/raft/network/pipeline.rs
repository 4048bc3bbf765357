//! The leader's side of a replication stream: sends append requests to one follower without waiting for the
//! responses, and returns those to openraft in order.
//!
//! A request without entries only advances the commit index. It is held back for a moment, and the next
//! request replaces it. openraft applies the response to that request to both.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::async_runtime::MpscSender;
use openraft::raft::AppendEntriesRequest;
use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};

use super::append_timeout::AppendTimeout;
use super::{Appended, PIPELINE_MAX, STALL_TIMEOUT, screen_result};
use crate::raft::flush_reports::{FlushReports, SentRequest};
use crate::raft::leader_lease::Announced;
use crate::raft::learner_sync::LearnerSync;
use crate::runtime::lazy_poll::LazyPoll;
use crate::runtime::mpsc;
use crate::transport::{Connection, decode_append_reply, encode_append};
use crate::types::{LogId, TypeConfig, Vote};

/// How long a request that only advances the commit index is delayed. A request with entries that follows in
/// time carries the index for free.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// The commit of a request of this size is not delayed. The follower then applies it at the same time as the
/// leader, and not while it should acknowledge the next one.
const PROMPT_COMMIT_BYTES: usize = 16 << 10;

type Append = AppendEntriesRequest<TypeConfig>;

/// An append message that awaits its response.
struct InFlight<'a> {
    /// When the socket has accepted it. For the oldest message, the last response counts too.
    sent: Instant,
    /// The vote of the leader that sent it.
    vote: Vote,
    /// The timeout of the response.
    timeout: Duration,
    /// It only repeats the previous message with a new commit index. Its success tells openraft nothing, so
    /// openraft does not get it.
    is_repetition: bool,
    /// Its end releases the report of the leader's own write.
    request: Option<SentRequest<'a>>,
}

/// What one stream has sent, and what it still has to send.
#[derive(Default)]
struct Pipeline<'a> {
    /// The messages without a response, oldest first.
    outstanding: VecDeque<InFlight<'a>>,
    /// A commit-only request that waits for a later request to replace it.
    held: Option<Append>,
    /// The last large entry that was sent, until the follower has been told that it is committed.
    large: Option<LogId>,
    /// The last entry that this stream has sent, or has asked the follower about.
    sent_up_to: Option<LogId>,
    /// Whether openraft has no more requests.
    has_input_ended: bool,
    /// Whether openraft did not get the latest response.
    is_response_withheld: bool,
}

impl<'a> Pipeline<'a> {
    fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    fn accepts_request(&self) -> bool {
        !self.has_input_ended && self.outstanding.len() < PIPELINE_MAX
    }

    fn is_finished(&self) -> bool {
        self.has_input_ended && self.held.is_none() && self.is_idle()
    }

    /// Whether a request is commit-only, and can wait for the next one.
    fn may_hold(&self, request: &Append, is_follower_waiting: &impl Fn() -> bool) -> bool {
        let commits_large = self.large.is_some() && self.large <= request.leader_commit;
        if !request.entries.is_empty() || commits_large {
            return false;
        }
        // A response that is due may bring more to send.
        !is_follower_waiting() || !self.is_idle()
    }

    fn take_held(&mut self) -> Append {
        self.held.take().expect("checked by the guard")
    }

    /// When to check again that the follower responds. `None` if the oldest response is overdue.
    fn next_stall_check(&self) -> Option<Instant> {
        let now = Instant::now();
        let oldest = self.outstanding.front().expect("checked by the guard");
        let deadline = oldest.sent + oldest.timeout;
        (now < deadline).then(|| deadline.min(now + STALL_TIMEOUT))
    }

    /// How long the socket may accept nothing. Its buffer may be full of an earlier, larger message.
    fn write_timeout(&self) -> Duration {
        self.outstanding.iter().map(|message| message.timeout).max().unwrap_or(STALL_TIMEOUT)
    }

    /// The error that ends a stream whose follower makes no progress.
    fn time_out(&self, append_timeout: &AppendTimeout) -> io::Error {
        append_timeout.record_timeout(self.sent_up_to.map_or(0, |last| last.index));
        io::ErrorKind::TimedOut.into()
    }

    /// Records a request that was encoded to `bytes` bytes.
    #[inline]
    fn record_sent(
        &mut self,
        append: &Append,
        bytes: usize,
        timeout: Duration,
        learner_sync: &LearnerSync,
        flush_reports: &'a FlushReports,
    ) {
        debug_assert!(self.held.is_none(), "a request overtakes a held one");
        debug_assert!(self.outstanding.len() < PIPELINE_MAX, "too many requests are in flight");

        let last_entry = append.entries.last().map(|entry| entry.log_id);
        if bytes >= PROMPT_COMMIT_BYTES {
            self.large = last_entry;
        } else if self.large <= append.leader_commit {
            self.large = None;
        }

        let sent = Instant::now();

        let end = last_entry.or(append.prev_log_id);
        let is_repetition = self.sent_up_to == end && end.is_some() && append.entries.is_empty();
        self.sent_up_to = end;

        let request = match end {
            Some(end) if !is_repetition => {
                flush_reports.begin_request(append.vote.leader_id.term, end.index, learner_sync.is_voter())
            }
            _ => None,
        };
        self.outstanding.push_back(InFlight { sent, vote: append.vote, timeout, is_repetition, request });
    }
}

/// Completes a write. Returns `None` if it has not set `has_progressed` for the time `timeout`.
async fn while_progressing(
    mut write: Pin<&mut impl Future<Output = io::Result<()>>>,
    has_progressed: &AtomicBool,
    timeout: Duration,
) -> Option<io::Result<()>> {
    loop {
        has_progressed.store(false, Ordering::Relaxed);
        match quorate_env::timeout(timeout, write.as_mut()).await {
            Ok(written) => return Some(written),
            Err(_) if has_progressed.load(Ordering::Relaxed) => {}
            Err(_) => return None,
        }
    }
}

/// Sends the requests of `input`, and their responses to `answers`. Returns the connection if the follower
/// has accepted every request.
///
/// `record_acknowledged` receives the term and the acknowledged index before openraft does. If it fails, the
/// stream ends.
pub(super) async fn pump<S>(
    connection: Connection,
    input: S,
    answers: &mpsc::Sender<Appended>,
    announced: &Announced,
    learner_sync: &LearnerSync,
    flush_reports: &FlushReports,
    append_timeout: &AppendTimeout,
    is_follower_waiting: impl Fn() -> bool,
    record_acknowledged: impl Fn(u64, u64) -> io::Result<()>,
) -> io::Result<Option<Connection>>
where
    S: Stream<Item = Append> + Unpin,
{
    let Connection { reader, mut writer, run, max_level, last_index } = connection;
    let mut reader = LazyPoll::new(reader);
    let mut pipeline = Pipeline::default();

    let mut commit_due = pin!(quorate_env::sleep(COMMIT_DELAY));
    // It is not set for each message, because a timer costs more than a small message does.
    let stall_check = pin!(quorate_env::sleep(STALL_TIMEOUT));
    let mut stall_check = LazyPoll::new(stall_check);
    let mut input = LazyPoll::new(input);
    let mut closed = LazyPoll::new(poll_fn(|cx| answers.poll_closed(cx)));

    while !pipeline.is_finished() {
        let append = tokio::select! {
            biased;
            message = reader.next_message(), if !pipeline.is_idle() => {
                let mut next = Some(message?.ok_or(io::ErrorKind::UnexpectedEof)?);
                while let Some(message) = next {
                    let answered = pipeline.outstanding.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                    let result = screen_result(decode_append_reply(&message)?, answered.vote);
                    drop(answered.request);

                    let is_refused = result.is_err();
                    pipeline.is_response_withheld = !is_refused && answered.is_repetition;
                    if !pipeline.is_response_withheld {
                        if let Ok(Some(last)) = &result {
                            record_acknowledged(answered.vote.leader_id.term, last.index)?;
                            append_timeout.record_acknowledged(last.index);
                        }
                        // The follower ends the stream after a refusal.
                        if answers.send(Ok(result)).await.is_err() || is_refused {
                            return Ok(None);
                        }
                    }
                    next = reader.inner().buffered()?;
                }
                if let Some(oldest) = pipeline.outstanding.front_mut() {
                    oldest.sent = Instant::now();
                }
                continue;
            }
            request = input.next(), if pipeline.accepts_request() => {
                let Some(request) = request else {
                    pipeline.has_input_ended = true;
                    continue;
                };

                pipeline.held = None;
                if pipeline.may_hold(&request, &is_follower_waiting) {
                    pipeline.held = Some(request);
                    commit_due.as_mut().reset(Instant::now() + COMMIT_DELAY);
                    continue;
                }
                request
            }
            // All responses have arrived, and no request has replaced the held one.
            () = std::future::ready(()),
                if pipeline.held.is_some() && pipeline.is_idle() && is_follower_waiting() =>
            {
                pipeline.take_held()
            }
            () = &mut closed => return Ok(None),
            () = &mut commit_due, if pipeline.held.is_some() => pipeline.take_held(),
            () = &mut stall_check, if !pipeline.is_idle() => {
                let next_check = pipeline.next_stall_check();
                let next_check = next_check.ok_or_else(|| pipeline.time_out(append_timeout))?;
                stall_check.inner().as_mut().reset(next_check);
                continue;
            }
        };

        // A learner must get nothing that a power loss of the voters could take from them (R8).
        if let Some(last) = append.entries.last() {
            learner_sync.wait_for(last.log_id.index).await?;
        }
        // Before the message leaves: no inline read may be older than a reply of the follower.
        announced.commit(append.leader_commit);
        encode_append(&mut writer, &append);
        let bytes = writer.buffered_bytes();
        pipeline.record_sent(&append, bytes, append_timeout.of(bytes), learner_sync, flush_reports);

        // The socket nearly always accepts the message at once, which needs no timer.
        let has_progressed = AtomicBool::new(false);
        let mut flush = pin!(writer.flush_with_progress(|| has_progressed.store(true, Ordering::Relaxed)));
        match poll_fn(|cx| Poll::Ready(flush.as_mut().poll(cx))).await {
            Poll::Ready(flushed) => flushed?,
            Poll::Pending => {
                let flushed = tokio::select! {
                    biased;
                    flushed = while_progressing(flush, &has_progressed, pipeline.write_timeout()) => flushed,
                    // openraft delays its other work until a closed stream has dropped `input`.
                    () = &mut closed => return Ok(None),
                };
                flushed.ok_or_else(|| pipeline.time_out(append_timeout))??;
                pipeline.outstanding.back_mut().expect("it was just recorded").sent = Instant::now();
            }
        }

        if is_injected(Bug::AcknowledgeBeforeMajority) {
            let _ = answers.send(Ok(Ok(pipeline.sent_up_to))).await;
        }
    }

    // openraft backs off after a stream whose last request has no response.
    if pipeline.is_response_withheld {
        _ = answers.send(Ok(Ok(pipeline.sent_up_to))).await;
    }
    Ok(Some(Connection { reader: reader.into_inner(), writer, run, max_level, last_index }))
}

//! Control connections: small requests, each with an ID that its response repeats. The requests run
//! concurrently, so a slow one delays no heartbeat.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use quorate_env::wall_ms;
use quorate_inject::{Bug, is_injected};
use quorate_log::ShardId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};

use super::{Caller, RESPONSES_MAX, RpcServer, VOTE_LOST};
use crate::codec::{decode, decode_first, encode};
use crate::identity::credentials::{Refusal, ShardPrefix};
use crate::raft::consensus::matched;
use crate::raft::forced_membership::{force, last_purged};
use crate::raft::recovering_voter::log_status;
use crate::runtime::adaptive_timeouts;
use crate::transport::frame::{MessageReader, MessageWriter};
use crate::transport::history::exchanges_reports;
use crate::transport::messages::{Probe, ReadIndex, Request, Response, VoteReadiness};
use crate::transport::regions::RegionRequest;
use crate::types::TypeConfig;

/// A response that waits for its connection.
struct QueuedResponse {
    /// The ID of the request.
    id: u64,
    /// The shard that responds, unless that is shard 0.
    shard: Option<ShardPrefix>,
    response: Response,
}

impl RpcServer {
    /// Serves a control connection until it closes.
    pub(super) async fn control<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let (queue, mut responses) = mpsc::channel::<QueuedResponse>(RESPONSES_MAX);
        loop {
            tokio::select! {
                biased;
                mut next = responses.recv() => {
                    while let Some(queued) = next {
                        push_response(&mut writer, &queued);
                        // Responses for the other shards come in bursts, so write them together.
                        next = queued.shard.and_then(|_| responses.try_recv().ok());
                    }
                    writer.flush().await?;
                }
                message = reader.next() => {
                    let Some(message) = message? else { return Ok(()) };
                    self.start_request(from, &message, &queue)?;
                }
            }
        }
    }

    /// Decodes a request, and starts a task that puts its response into `queue`.
    ///
    /// # Errors
    /// If the connection must close: the request is malformed, or the caller may not make it.
    fn start_request(
        self: &Arc<Self>,
        from: Caller,
        message: &[u8],
        queue: &mpsc::Sender<QueuedResponse>,
    ) -> io::Result<()> {
        self.check_run(from)?;
        let (id, body) = message.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        let id = u64::from_le_bytes(*id);
        let (mut request, rest) = decode_first::<Request>(body)?;

        if !self.may_request(from, &request) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.peers.note_called(from.id);
        if let Request::Join(join) = &mut request {
            join.newest = from.max_level;
        }

        let refuse = |response| {
            // If the queue is full, the caller times out instead.
            let _ = queue.try_send(QueuedResponse { id, shard: None, response });
            Ok(())
        };
        if let Err(why) = self.check_version(from, &request) {
            self.report_refusal(from.id, &why);
            return refuse(Response::Refused(why));
        }

        let (server, request) = match request {
            Request::ForShard(prefix) => (self.shard_for(from, prefix), decode(rest)?),
            request => (Ok(self.clone()), request),
        };
        let server = match server {
            Ok(server) => server,
            Err(refusal) => return refuse(Response::ShardRefused(refusal)),
        };

        // The candidate has made this request before the handshake showed it the version of this node.
        if matches!(request, Request::Vote(_)) && exchanges_reports(&self.identity, from.max_level) {
            return refuse(Response::Failed("the request has no history".to_owned()));
        }
        // The read waits for the caller's apply, so the caller needs the commit index at once.
        if matches!(request, Request::ReadIndex) {
            server.peers.note_waiting(from.id);
        }

        let shard = server.identity.shard_prefix();
        let queue = queue.clone();
        let open = server.shutdown.guard();
        // Spawning copies a future several times, and this one is large.
        tokio::spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = open.signalled() => {}
                response = server.handle_request(request) => {
                    drop(queue.send(QueuedResponse { id, shard, response }).await);
                }
            }
        }));
        Ok(())
    }

    /// Whether the caller may make this request. A caller without a node ID has skipped the identity check.
    /// It may only join (R5), reach another timeline, or compare histories.
    fn may_request(&self, from: Caller, request: &Request) -> bool {
        if from.id != 0 {
            return true;
        }

        let is_same_cluster = || from.cluster == self.identity.cluster();
        match request {
            Request::Join(_) | Request::Region(RegionRequest::Announce(_)) => true,
            Request::Region(region) => region.crosses_timelines() && is_same_cluster(),
            Request::History(_) => is_same_cluster(),
            _ => false,
        }
    }

    /// A caller that does not support the cluster version may only compare timelines and histories. The
    /// handshake has checked the version of a caller with a node ID.
    fn check_version(&self, from: Caller, request: &Request) -> Result<(), String> {
        let is_comparison = matches!(
            request,
            Request::History(_) | Request::Region(RegionRequest::Announce(_) | RegionRequest::Status)
        );
        if from.id != 0 || is_comparison {
            return Ok(());
        }
        self.proposer.check_max_level(from.max_level)
    }

    /// Returns the server of the shard that a request is for, if that shard admits the caller.
    fn shard_for(&self, from: Caller, prefix: ShardPrefix) -> Result<Arc<Self>, Refusal> {
        let server = self.shards.get(ShardId(prefix.shard));
        let server = server.ok_or_else(|| format!("shard {} is not open there yet", prefix.shard))?;

        let checked = server.identity.check_log(from.id, from.run, prefix.opened);
        checked.inspect_err(|refusal| server.report_refusal(from.id, &refusal.why))?;
        Ok(server)
    }

    async fn handle_request(&self, request: Request) -> Response {
        // A campaign becomes a plain request for a vote only if the histories agree.
        let mut request = match request {
            Request::Campaign { request, is_pre_vote, history } if self.history.may_vote_for(&history) => {
                Request::for_vote(request, is_pre_vote)
            }
            other => other,
        };
        if is_injected(Bug::TruncateCommitted) {
            request = self.inflate_candidate_log(request);
        }
        if let Request::Heartbeat(heartbeat) = &mut request
            && let Err(error) = self.check_heartbeat(heartbeat)
        {
            return failed(error);
        }

        match request {
            // Raft.
            Request::Campaign { .. } => self.deny_vote().await,
            Request::Heartbeat(_) | Request::Transfer(_) if !self.trust.knows_its_vote() => failed(VOTE_LOST),
            Request::Vote(vote) => self.handle_vote(vote).await,
            Request::PreVote(vote) => self.handle_pre_vote(vote).await,
            Request::Heartbeat(heartbeat) => self.handle_heartbeat(heartbeat).await,
            Request::Transfer(transfer) => self.handle_transfer(transfer).await,
            Request::ReadIndex => match self.leadership.read_index().await {
                Ok(index) => Response::ReadIndex(ReadIndex { index, now_ms: self.clock.now_ms() }),
                Err(error) => failed(error),
            },
            Request::Sync => self.sync().await.map_or_else(failed, Response::Synced),

            // Recovery, and comparisons between replicas.
            Request::History(other) => {
                self.history.compare_with(&other);
                Response::History(Box::new(self.history.report_to(other.node)))
            }
            Request::LogStatus => {
                let own = log_status(&self.raft, self.identity.run(), &self.trust);
                own.await.map_or_else(|| failed("the node is stopping"), Response::LogStatus)
            }
            Request::LastPurged => Response::LastPurged(last_purged(&self.raft)),
            Request::Force(voters) => force(&self.raft, &self.trust, voters)
                .await
                .map_or_else(Response::Failed, |()| Response::Done(String::new())),
            Request::DigestAt(index) => Response::Digest(self.digests.at(index)),
            Request::ContentsAt(point) => Response::Contents {
                state: self.digests.contents_at(point),
                is_restarting: self.identity.integrity().is_restarting(),
                is_copy: self.snapshots.is_unconfirmed_copy(),
            },
            Request::EntryState(index) => Response::EntryState(self.answer_hold(index)),

            // Backups.
            Request::Position(index) => Response::Position(self.report_position(index)),
            Request::Shipped(shipped) => {
                self.note_shipped(&shipped);
                Response::Done(String::new())
            }
            Request::Shipper(id, report) => {
                self.shipping.note_report(id, report);
                Response::Done(String::new())
            }

            // The status of this node.
            Request::Probe => Response::Probe(self.probe()),
            Request::DiskSpace => Response::DiskSpace(self.disk_space.get()),
            Request::DiskSpaceAndSegment => {
                Response::DiskSpaceAndSegment(self.disk_space.get(), self.log.segment_bytes())
            }
            Request::Metadata(known) => self.witness_metadata.respond(
                known,
                self.probe().applied,
                self.proposer.level.load(Ordering::Relaxed),
            ),
            Request::SnapshotPhase => {
                Response::SnapshotPhase(*self.snapshot_phase.lock().expect("not poisoned"))
            }
            Request::CopyStatus => Response::CopyStatus(self.host_state.status(&self.raft)),
            Request::WouldLead => {
                let is_willing = self.trust.is_trusted() && self.handler.would_lead();
                let round_trip = self.leadership.round_trip().filter(|_| is_willing);
                Response::WouldLead(round_trip.map(|time| time.as_millis() as u64))
            }
            Request::VoteReadiness => Response::VoteReadiness(if self.handler.is_disk_suspect() {
                VoteReadiness::DiskHangs
            } else if self.trust.is_trusted() {
                VoteReadiness::Ready
            } else {
                VoteReadiness::Recovering
            }),

            // Requests for the layers above the replica.
            Request::Join(join) => {
                self.handler.join(join.id, join.member, join.pace, join.newest).await.into_response()
            }
            Request::Admin(admin) => self.handler.admin(admin).await.into_response(),
            Request::Region(region) => Response::Region(self.handler.region(region).await),
            Request::Cursor(cursor) => self.search_inbox.cursor(cursor).await,
            Request::Search(search) => self.search_inbox.search(search).await,
            Request::HotKeys => Response::HotKeys(self.handler.hot_key_samples()),
            Request::Monitor(query) => Response::Monitor(self.handler.monitor(&query)),

            // `start_request` has removed the one prefix that a request may have.
            Request::ForShard(_) => failed("a request is for one shard"),
        }
    }

    /// Handles a heartbeat without the cost of a stream task.
    async fn handle_heartbeat(&self, request: AppendEntriesRequest<TypeConfig>) -> Response {
        let result = match self.raft.append_entries(request).await {
            Ok(result) => result,
            Err(error) => return failed(error),
        };

        // A leader that can commit nothing must lose its quorum, or it would prevent an election.
        let unsynced_bytes = || {
            let unsynced = self.log.unsynced();
            unsynced.end - unsynced.start
        };
        if result.is_ok() && self.disk_stall.is_stalled(unsynced_bytes) {
            return failed("the disk of this node does not complete a write");
        }
        Response::Append(result)
    }

    async fn handle_transfer(&self, request: TransferLeaderRequest<TypeConfig>) -> Response {
        let raft_clock = self.leadership.raft_clock.clone();
        let taken = adaptive_timeouts::scope(raft_clock, self.raft.handle_transfer_leader(request)).await;
        taken.map_or_else(failed, Response::Transfer)
    }

    /// This node's status. The replica's part is a moment old; the log indexes are current, for WAIT.
    fn probe(&self) -> Probe {
        let mut probe = self.probe.lock().expect("not poisoned").clone();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        probe.last = metrics.last_log_index.unwrap_or(0);
        probe.matched = matched(&metrics);
        probe
    }

    /// Fsyncs the log up to its current end, and returns that index.
    async fn sync(&self) -> io::Result<u64> {
        // Read first: the fsync need not cover an entry that is appended after it was requested.
        let last = self.log.state(self.shard).last.map_or(0, |(index, _)| index);

        let (tx, rx) = oneshot::channel();
        self.log.sync(Box::new(move |result| drop(tx.send(result))));
        rx.await.map_err(io::Error::other)?.map(|()| last)
    }
}

fn push_response<W: AsyncWrite + Unpin>(writer: &mut MessageWriter<W>, queued: &QueuedResponse) {
    let prefix = queued.shard.map(|shard| encode(&Response::ForShard(shard))).unwrap_or_default();
    // The wall clock follows the response. Older nodes ignore it.
    writer.push(&[&queued.id.to_le_bytes(), &prefix, &encode(&queued.response), &wall_ms().to_le_bytes()]);
}

fn failed(why: impl Display) -> Response {
    Response::Failed(why.to_string())
}

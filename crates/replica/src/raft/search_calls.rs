//! Carries a search to a node that has its index, and the requests for a cursor to the node that has that.
//! Cursors exist from cluster version 8 on, so all members know their request.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::consensus::Consensus;
use crate::transport::messages::{
    CursorRequest, CursorResponse, Request, Response, SearchRequest, SearchResponse,
};
use crate::types::NodeId;

/// More waiting requests than this fail.
const WAITING_MAX: usize = 1024;
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The first cluster version whose binaries execute the searches of other nodes.
const SEARCH_SINCE_LEVEL: u16 = 9;

/// A request of another node, and the place for its response.
type Call<Q, A> = (Q, oneshot::Sender<A>);

/// Passes one kind of request from the cluster bus to the thread of the sessions.
struct Inbox<Q, A>(OnceLock<mpsc::Sender<Call<Q, A>>>);

impl<Q, A> Default for Inbox<Q, A> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<Q, A> Inbox<Q, A> {
    /// `unserved` is the answer of a node that takes no such requests.
    async fn respond(&self, request: Q, unserved: A, wrap: fn(A) -> Response) -> Response {
        let Some(calls) = self.0.get() else { return wrap(unserved) };
        let (sender, response) = oneshot::channel();
        // A full queue drops the sender, which ends the wait below.
        drop(calls.try_send((request, sender)));
        response.await.map_or_else(|_| Response::Failed("the node is busy".to_owned()), wrap)
    }

    /// Only the first caller receives any requests.
    fn calls(&self) -> mpsc::Receiver<Call<Q, A>> {
        let (sender, calls) = mpsc::channel(WAITING_MAX);
        let _first = self.0.set(sender);
        calls
    }
}

/// The requests for the search of this node.
#[derive(Clone, Default)]
pub(crate) struct SearchInbox {
    cursors: Arc<Inbox<CursorRequest, CursorResponse>>,
    searches: Arc<Inbox<SearchRequest, SearchResponse>>,
}

impl SearchInbox {
    pub(crate) async fn cursor(&self, request: CursorRequest) -> Response {
        self.cursors.respond(request, CursorResponse::NotFound, Response::Cursor).await
    }

    pub(crate) async fn search(&self, request: SearchRequest) -> Response {
        self.searches.respond(request, SearchResponse::Unavailable, Response::Search).await
    }
}

impl Consensus {
    /// The cursor requests of other nodes. Only the first caller receives any.
    #[must_use]
    pub fn cursor_calls(&self) -> mpsc::Receiver<Call<CursorRequest, CursorResponse>> {
        self.search_inbox.cursors.calls()
    }

    /// The searches of other nodes. Only the first caller receives any.
    #[must_use]
    pub fn search_calls(&self) -> mpsc::Receiver<Call<SearchRequest, SearchResponse>> {
        self.search_inbox.searches.calls()
    }

    /// Whether the binary of another member executes forwarded searches. With `must_answer`, also whether
    /// that member answers now.
    pub async fn takes_searches(&self, id: NodeId, must_answer: bool) -> bool {
        if self.level() >= SEARCH_SINCE_LEVEL && !must_answer {
            return true;
        }

        // An older binary would close the connection (R86). After the probe, the version is that of the
        // peer's current process.
        let probe = self.call(id, Request::Probe, self.request_timeout(id, PROBE_TIMEOUT)).await;
        probe.is_ok() && self.identity.max_level_of(id) >= SEARCH_SINCE_LEVEL
    }

    /// The response of a member that [takes searches](Self::takes_searches). `None` if there is none within
    /// `limit`.
    pub async fn call_search(
        &self,
        id: NodeId,
        request: SearchRequest,
        limit: Duration,
    ) -> Option<SearchResponse> {
        match self.call(id, Request::Search(request), limit).await {
            Ok(Response::Search(response)) => Some(response),
            _ => None,
        }
    }

    /// The response of another member. `None` if there is none within `limit`.
    pub async fn call_cursor(
        &self,
        id: NodeId,
        request: CursorRequest,
        limit: Duration,
    ) -> Option<CursorResponse> {
        match self.call(id, Request::Cursor(request), limit).await {
            Ok(Response::Cursor(response)) => Some(response),
            _ => None,
        }
    }
}

//! Carries the console's queries to other nodes. The bus does not interpret a query or its answer.

use std::time::Duration;

use super::consensus::Consensus;
use crate::transport::messages::{Request, Response};
use crate::types::NodeId;

/// The first cluster version whose nodes can decode the request (R86).
const SINCE_LEVEL: u16 = 7;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

impl Consensus {
    /// The answer of another member. `None` if it does not respond, has no answer, or is too old to support
    /// the request.
    pub async fn query_monitor(&self, id: NodeId, query: String) -> Option<String> {
        if self.identity.max_level_of(id) < SINCE_LEVEL {
            return None;
        }
        match self.call(id, Request::Monitor(query), self.request_timeout(id, REQUEST_TIMEOUT)).await {
            Ok(Response::Monitor(answer)) => answer,
            _ => None,
        }
    }
}

//! Fetches hot-key samples from other nodes.

use std::time::Duration;

use quorate_keyspace::{SLOTS, level};

use super::consensus::Consensus;
use crate::transport::messages::{HotKeySample, Request, Response};
use crate::types::NodeId;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

impl Consensus {
    /// The samples of another member. Empty if it does not respond or is too old to support the request
    /// (R86).
    pub async fn hot_key_samples_of(&self, id: NodeId) -> Vec<HotKeySample> {
        if self.identity.max_level_of(id) == level::OLDEST {
            return Vec::new();
        }
        match self.call(id, Request::HotKeys, self.request_timeout(id, REQUEST_TIMEOUT)).await {
            Ok(Response::HotKeys(samples)) => {
                samples.into_iter().filter(|sample| sample.slot < SLOTS).collect()
            }
            _ => Vec::new(),
        }
    }
}

//! Keys that a node's clients have used lately, as nodes tell each other.

use std::time::Duration;

use quorate_keyspace::{SLOTS, level, slot};
use serde::{Deserialize, Serialize};

use crate::bus::{Request, Response};
use crate::consensus::Consensus;
use crate::types::NodeId;

/// So much of a name is kept.
const KEY_BYTES_MAX: usize = 256;
const ANSWER_TIME: Duration = Duration::from_millis(500);

/// A key of a command that was picked at random.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sample {
    /// Its name, or the beginning of that.
    pub key: Vec<u8>,
    /// Its slot.
    pub slot: u16,
    /// For how many commands it stands.
    pub commands: u32,
}

impl Sample {
    /// One that stands for so many commands.
    #[must_use]
    pub fn new(key: &[u8], commands: u32) -> Self {
        Self { key: key[..key.len().min(KEY_BYTES_MAX)].to_vec(), slot: slot(key), commands }
    }

    /// Whether nothing of the name is missing.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.key.len() < KEY_BYTES_MAX
    }
}

impl Consensus {
    /// The samples of another member; none if it does not answer, or would not know the question (R86).
    pub async fn heat_of(&self, id: NodeId) -> Vec<Sample> {
        if self.identity.newest_of(id) == level::OLDEST {
            return Vec::new();
        }
        match self.call(id, Request::Heat, self.patience(id, ANSWER_TIME)).await {
            Ok(Response::Heat(samples)) => samples.into_iter().filter(|sample| sample.slot < SLOTS).collect(),
            _ => Vec::new(),
        }
    }
}

//! What the console needs from the cluster: answers to the queries of other nodes, and the membership of each
//! log.

use std::sync::OnceLock;

use quorate_replica::NodeId;

use crate::membership::Cluster;

/// A longer answer is dropped. It must fit into one frame of a control connection, which also carries
/// heartbeats.
const ANSWER_BYTES_MAX: usize = 128 << 10;

type AnswerFn = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Answers the monitoring queries of other nodes.
#[derive(Default)]
pub(crate) struct Monitor(OnceLock<AnswerFn>);

impl Monitor {
    pub(crate) fn answer(&self, query: &str) -> Option<String> {
        self.0.get()?(query).filter(|answer| answer.len() <= ANSWER_BYTES_MAX)
    }
}

/// The voters of one log.
#[derive(Debug, Clone)]
pub struct LogVoters {
    /// The current voters.
    pub current: Vec<NodeId>,
    /// The voters that replica placement has planned, or `None` if the log follows the membership of log 0.
    pub planned: Option<Vec<NodeId>>,
}

impl Cluster {
    /// Sets the function that answers the monitoring queries of other nodes. It must not block. Only the
    /// first call has an effect.
    pub fn set_monitor(&self, answer: impl Fn(&str) -> Option<String> + Send + Sync + 'static) {
        let _first = self.inner.monitor.0.set(Box::new(answer));
    }

    /// The voters of each log, by its number.
    #[must_use]
    pub fn log_voters(&self) -> Vec<LogVoters> {
        let prefs = self.inner.prefs();
        self.groups()
            .iter()
            .map(|log| LogVoters { current: log.view().voters, planned: prefs.voters_of(log).cloned() })
            .collect()
    }
}

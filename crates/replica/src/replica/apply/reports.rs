//! Hands the node what an entry has done without a client: the commands of jobs, and repairs.

use quorate_keyspace::Reported;

use crate::replica::Inner;

/// The reports of one entry. Every replica has the same, so the other fields decide which node logs them.
pub struct EntryReports {
    /// What has happened.
    pub reported: Reported,
    /// This node leads the shard, or led it in the term of the entry.
    pub is_leader: bool,
    /// The entry is older than this process.
    pub predates_start: bool,
}

impl Inner {
    /// Called after each entry, with its term and time.
    pub(super) fn deliver_reports(&mut self, term: u64, time_ms: u64) {
        let leads = self.target.leader == Some(self.identity.node_id());
        if leads {
            self.led_term = Some(self.target.term);
        }

        if self.keyspace.exclusive().has_reports() {
            (self.options.on_reports)(EntryReports {
                reported: self.keyspace.take_reports(),
                is_leader: leads || self.led_term == Some(term),
                predates_start: time_ms < self.started_ms,
            });
        }
    }
}

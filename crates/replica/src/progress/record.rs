//! The file `applying`: how far the runs of a node have applied each log, and at which request the last one
//! has ended.
//!
//! A node acknowledges a write only after it has applied it. So an *exact* record proves that the node has
//! acknowledged nothing of a later entry. The file is written without an fsync, except for the last time in a
//! run.

use std::collections::BTreeMap;

use quorate_env::Env;
use serde::{Deserialize, Serialize};

use crate::identity::Identity;

/// The name of the file in the data directory.
pub const RECORD_FILE: &str = "applying";
const FILE_BYTES_MAX: usize = 64 << 10;

/// Identifies a run of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Run {
    /// See [`Identity::bus_cluster`]. On another timeline, an index means another entry.
    cluster: u64,
    start: u64,
    boot: String,
}

impl Run {
    pub(super) fn current(env: &Env, identity: &Identity) -> Self {
        Self { cluster: identity.bus_cluster(), start: identity.start(), boot: env.disk.boot_id() }
    }
}

/// The contents of the file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) run: Run,
    /// For each shard, an index that some run has applied.
    pub(super) applied: BTreeMap<u32, u64>,
    /// No run has applied more. The node overwrites the record before that ceases to be true.
    pub(super) is_exact: bool,
    /// This is the last record of its run.
    pub(super) is_final: bool,
    /// The description of the entry and the request that were running.
    pub(super) running: Option<String>,
}

impl Record {
    /// What the node knows of its earlier runs. Blocks.
    pub(super) fn of_earlier_runs(env: &Env, identity: &Identity, run: &Run) -> Self {
        if identity.is_new() {
            return Self { is_exact: true, is_final: true, ..Self::default() };
        }
        let bytes = env.disk.read(&identity.dir().join(RECORD_FILE), 0, FILE_BYTES_MAX).unwrap_or_default();
        Self::decode(&bytes)
            .map(|record| record.seen_by(run, identity.run_history().length()))
            .unwrap_or_default()
    }

    /// What the record proves to `run`. The last `known_runs` runs, including that one, were of releases that
    /// write records.
    fn seen_by(self, run: &Run, known_runs: u64) -> Self {
        if self.run.cluster != run.cluster {
            return Self::default();
        }

        // A run that has written no record has applied nothing, unless it was of an earlier release. But a
        // reboot may have lost records.
        let age = run.start.saturating_sub(self.run.start);
        let is_latest = match self.run.boot == run.boot {
            true => (1..=known_runs).contains(&age),
            false => age == 1 && self.is_final,
        };
        Self { is_exact: self.is_exact && is_latest, ..self }
    }

    /// A checksum and one line of JSON. What follows in the file is the rest of a longer record.
    pub(super) fn encode(&self) -> String {
        let json = serde_json::to_string(self).expect("the keys are numbers");
        format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes()))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let line = str::from_utf8(bytes.split(|byte| *byte == b'\n').next()?).ok()?;
        let (checksum, json) = line.split_once(' ')?;
        let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes()));
        serde_json::from_str(json).ok().filter(|_| is_intact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(cluster: u64, start: u64, boot: &str) -> Run {
        Run { cluster, start, boot: boot.to_owned() }
    }

    #[test]
    fn a_record_is_exact_only_if_no_later_one_can_be_missing() {
        let record =
            Record { run: run(1, 5, "a"), applied: [(0, 9)].into(), is_exact: true, ..Record::default() };
        let last = Record { is_final: true, ..record.clone() };
        let is_exact = |record: &Record, run, known_runs| record.clone().seen_by(&run, known_runs).is_exact;
        assert!(is_exact(&record, run(1, 6, "a"), 6) && is_exact(&record, run(1, 8, "a"), 8));
        assert!(!is_exact(&last, run(1, 7, "a"), 1), "an earlier release has run since");
        assert!(!is_exact(&record, run(1, 6, "b"), 6) && is_exact(&last, run(1, 6, "b"), 6));
        assert!(!is_exact(&last, run(1, 7, "b"), 7), "the reboot may have lost the records of run 6");

        assert_eq!(last.clone().seen_by(&run(1, 7, "b"), 7).applied, record.applied);
        assert!(last.seen_by(&run(2, 6, "a"), 6).applied.is_empty());
    }

    #[test]
    fn a_torn_record_is_ignored() {
        let text = Record { applied: [(0, 19)].into(), ..Record::default() }.encode();
        assert!(Record::decode(format!("{text}the rest\n").as_bytes()).is_some());
        assert!(Record::decode(text.replace(":19", ":18").as_bytes()).is_none());
    }
}

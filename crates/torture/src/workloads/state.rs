//! Which workloads run, what their clients remember, and what each workload has achieved.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use quorate_checkers::{Promise, Violation};
use quorate_client::Client;
use serde::Serialize;

use super::{Operation, Workload, filters, jobs, json, search};
use crate::history::Answer;

/// The share of each workload in the operations of a client.
const PERCENT: usize = 4;

/// The state of the workloads that all clients share. By default, no workload has started.
#[derive(Debug, Default)]
pub(crate) struct Workloads {
    /// The workloads that this run cannot support, each with the reason.
    left_out: BTreeMap<Workload, &'static str>,
    /// The workloads up to this cluster version have started.
    cluster_version: AtomicU64,
    /// For each workload, the number of results that count as progress.
    progress: [AtomicU64; Workload::ALL.len()],
    documents: json::Documents,
    items: filters::Items,
}

impl Workloads {
    /// For a system that supports none of them.
    pub(crate) fn none(reason: &'static str) -> Self {
        Self { left_out: Workload::ALL.map(|workload| (workload, reason)).into(), ..Self::default() }
    }

    /// Selects the workloads that the parameters of a Quorate node allow.
    pub(crate) fn select(client: &mut Client) -> io::Result<Self> {
        let mut workloads = Self::default();
        for (name, value, reason) in [
            ("shard-placement", "spread", "with spread shards, searches need a reader node"),
            ("search-indexing", "no", "the nodes have search-indexing no"),
        ] {
            let reply = client.expect(&["CONFIG", "GET", name])?;
            if reply.as_array().and_then(|pair| pair.get(1)?.as_str()) == Some(value) {
                workloads.left_out.insert(Workload::Search, reason);
            }
        }
        Ok(workloads)
    }

    /// Starts the workloads whose commands exist at this cluster version. A failed call can be repeated.
    pub(crate) fn start(&self, client: &mut Client, cluster_version: u64) -> io::Result<()> {
        if self.can_run(Workload::Search, cluster_version) {
            search::create_index(client)?;
        }
        self.cluster_version.store(cluster_version, Ordering::Relaxed);
        Ok(())
    }

    fn can_run(&self, workload: Workload, cluster_version: u64) -> bool {
        cluster_version >= workload.cluster_version() && !self.left_out.contains_key(&workload)
    }

    fn progress(&self, workload: Workload) -> u64 {
        self.progress[workload as usize].load(Ordering::Relaxed)
    }

    /// Returns a violation for each selected workload that has achieved nothing so far. Its checker would
    /// accept such a history.
    pub(crate) fn without_progress(&self) -> Vec<Violation> {
        let is_idle =
            |workload: &Workload| !self.left_out.contains_key(workload) && self.progress(*workload) == 0;
        let violation = |workload: Workload| {
            let what = format!("{}it was not tested: there are no {}", workload.label(), workload.progress());
            Violation::new(Promise::Heals, what)
        };
        Workload::ALL.into_iter().filter(is_idle).map(violation).collect()
    }

    /// Returns the row of each workload in the report, given all violations of the run.
    pub(crate) fn verdicts(&self, violations: &[Violation]) -> Vec<WorkloadVerdict> {
        let verdict = |workload: Workload| {
            let label = workload.label();
            let violations = violations.iter().filter(|violation| violation.what.contains(&label)).count();
            let progress = self.progress(workload);
            let (verdict, checked) = match self.left_out.get(&workload) {
                Some(reason) => ("not run", (*reason).to_owned()),
                None if violations > 0 => ("BROKEN", format!("{violations} of the violations above")),
                None => ("kept", format!("{progress} {}", workload.progress())),
            };
            WorkloadVerdict { workload: workload.name(), verdict, checked, progress, violations }
        };
        Workload::ALL.map(verdict).into()
    }
}

/// The result of one workload. Its violations also count for the promises that they break.
#[derive(Debug, Serialize)]
pub(crate) struct WorkloadVerdict {
    workload: &'static str,
    verdict: &'static str,
    /// What was checked, or why the workload did not run.
    checked: String,
    progress: u64,
    violations: usize,
}

impl fmt::Display for WorkloadVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "workload {:<11} {:<7} {}", self.workload, self.verdict, self.checked)
    }
}

/// Chooses the operations of one client.
pub(crate) struct Chooser<'a> {
    shared: &'a Workloads,
    claims: jobs::Claims,
    added: filters::Added,
}

impl<'a> Chooser<'a> {
    pub(crate) fn new(shared: &'a Workloads) -> Self {
        Self { shared, claims: jobs::Claims::default(), added: filters::Added::default() }
    }

    /// Returns an operation, or `None` for one on Redis types. `at` is the time since the clients started,
    /// and `unique` is a number that no other operation has.
    pub(crate) fn next(&mut self, rng: &mut fastrand::Rng, at: Duration, unique: u64) -> Option<Operation> {
        let workload = *Workload::ALL.get(rng.usize(..100) / PERCENT)?;
        if !self.shared.can_run(workload, self.shared.cluster_version.load(Ordering::Relaxed)) {
            return None;
        }
        Some(match workload {
            Workload::Jobs => Operation::Jobs(jobs::next(rng, &mut self.claims, unique)),
            Workload::Json => Operation::Json(json::next(rng, &self.shared.documents, at, unique)),
            Workload::Filters => Operation::Filters(filters::next(rng, &self.shared.items, &mut self.added)),
            Workload::Search => Operation::Search(search::next(rng, at, unique)),
        })
    }

    /// Remembers what later operations need from a result.
    pub(crate) fn observe(&mut self, operation: Operation, answer: &Answer) {
        if operation.request().is_progress(answer) {
            self.shared.progress[operation.workload() as usize].fetch_add(1, Ordering::Relaxed);
        }
        match operation {
            Operation::Jobs(call) => self.claims.observe(call, answer),
            Operation::Json(call) => self.shared.documents.observe(call, answer),
            Operation::Filters(call) => self.added.observe(call, answer),
            Operation::Search(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_workload_waits_for_its_cluster_version() {
        let chosen = |workloads: Workloads, cluster_version| {
            workloads.cluster_version.store(cluster_version, Ordering::Relaxed);
            let mut chooser = Chooser::new(&workloads);
            let mut rng = fastrand::Rng::with_seed(1);
            let operations = (0..1000).filter_map(|unique| chooser.next(&mut rng, Duration::ZERO, unique));
            BTreeSet::from_iter(operations.map(|operation| operation.workload()))
        };
        assert_eq!(chosen(Workloads::default(), 5), [].into());
        assert_eq!(chosen(Workloads::default(), 7), [Workload::Jobs].into());
        assert_eq!(chosen(Workloads::default(), 8), Workload::ALL.into());
        assert_eq!(chosen(Workloads::none("no"), 8), [].into());
    }

    #[test]
    fn a_workload_without_progress_is_broken() {
        let workloads = Workloads { left_out: [(Workload::Search, "no")].into(), ..Workloads::default() };
        let mut chooser = Chooser::new(&workloads);
        chooser.observe(Operation::Jobs(jobs::Call::CompleteJob { job: 1, token: 1 }), &Answer::Done);
        chooser.observe(Operation::Filters(filters::Call::AddItem(1)), &Answer::Done);
        let verdicts = workloads.verdicts(&workloads.without_progress());
        let words = Vec::from_iter(verdicts.iter().map(|row| row.verdict));
        assert_eq!(words, ["kept", "BROKEN", "BROKEN", "not run"]);
    }
}

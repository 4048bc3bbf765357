//! The view of the whole cluster: this node's status, and the reports that it collects from the other nodes
//! over the cluster bus.
//!
//! The endpoints are public, so the traffic that they cause on the bus is limited regardless of the number of
//! callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::Cluster;
use quorate_env::{Instant, clock};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::metrics::SharedStats;
use crate::metrics::report::{QueueSummary, Report};
use crate::status::{NodeStatus, StatusFn};

/// The other nodes are asked for their reports at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The last report of a node that is up but answers late is used for this long.
const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// The number of chart samples in one answer.
const SAMPLES_MAX: usize = 900;
/// The minimum time between two queries for chart samples.
const SAMPLES_INTERVAL: Duration = Duration::from_millis(50);

/// A query to another node.
#[derive(Serialize, Deserialize)]
enum Query {
    Report,
    Samples { since_ms: u64 },
}

/// The reports of the other nodes, each with the time of its arrival.
#[derive(Default)]
struct Collected {
    at: Option<Instant>,
    reports: BTreeMap<u64, (Instant, Report)>,
}

/// Collects what the console shows of the cluster.
pub struct ClusterView {
    cluster: Cluster,
    status: StatusFn,
    stats: SharedStats,
    collected: Mutex<Collected>,
    samples_asked: Mutex<Option<Instant>>,
}

impl ClusterView {
    /// Also starts to answer the queries of other nodes.
    pub fn start(cluster: Cluster, status: StatusFn, stats: SharedStats) -> Self {
        let (own_status, own_stats) = (Arc::clone(&status), stats.clone());
        cluster.set_monitor(move |query| match serde_json::from_str(query).ok()? {
            Query::Report => serde_json::to_string(&own_stats.report(&own_status())).ok(),
            Query::Samples { since_ms } => Some(own_stats.samples(since_ms, SAMPLES_MAX).to_string()),
        });
        Self { cluster, status, stats, collected: Mutex::default(), samples_asked: Mutex::default() }
    }

    /// The body of `/dashboard/cluster`.
    pub(super) async fn describe(&self) -> Json {
        let (status, reports) = self.reports().await;
        let liveness = self.cluster.liveness();
        let describe_node = |id: u64| {
            let disk = liveness.members.get(&id).and_then(|seen| seen.disk);
            let report = reports.get(&id);
            json!({
                "id": id,
                "is_drained": self.cluster.is_drained(id),
                "disk": disk.map(
                    |disk| json!({ "free": disk.free, "least": disk.least, "is_short": disk.is_short })
                ),
                "report": report.map(|(_, report)| &report.figures),
                "report_age_ms": report.map(|(at, _)| at.elapsed().as_millis() as u64),
            })
        };
        let nodes: Vec<Json> = status.members.iter().map(|member| describe_node(member.id)).collect();
        let logs = self.cluster.log_voters();
        let logs: Vec<Json> = logs
            .iter()
            .map(|voters| json!({ "voters": voters.current, "planned": voters.planned }))
            .collect();
        let outages = self.stats.history(u64::MAX)["outages"].take();
        json!({
            "now_ms": quorate_env::wall_ms(),
            "status": status,
            "nodes": nodes,
            "logs": logs,
            "outages": outages
        })
    }

    /// The largest queues of all nodes. A queue appears once for each node that hosts it.
    pub(super) async fn queues(&self) -> Vec<QueueSummary> {
        self.reports().await.1.into_values().flat_map(|(_, report)| report.queues).collect()
    }

    /// The next chart samples of a node after `since_ms`, or `None` if it does not answer.
    pub(super) async fn samples(&self, id: u64, since_ms: u64) -> Option<Json> {
        if id == self.cluster.node_id() {
            return Some(self.stats.samples(since_ms, SAMPLES_MAX));
        }
        if !self.cluster.liveness().is_up(id) {
            return None;
        }
        let mut asked = self.samples_asked.lock().await;
        clock::sleep(asked.map_or(Duration::ZERO, |at| SAMPLES_INTERVAL.saturating_sub(at.elapsed()))).await;
        *asked = Some(Instant::now());
        drop(asked);
        ask(&self.cluster, id, &Query::Samples { since_ms }).await
    }

    /// This node's status, and the reports of all nodes that answer.
    async fn reports(&self) -> (NodeStatus, BTreeMap<u64, (Instant, Report)>) {
        let mut collected = self.collected.lock().await;
        if collected.at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            // Set twice: a caller that disconnects cancels the collection, and callers that have waited for
            // it must not repeat it.
            collected.at = Some(Instant::now());
            self.collect(&mut collected.reports).await;
            collected.at = Some(Instant::now());
        }
        let (status, liveness) = ((self.status)(), self.cluster.liveness());
        collected.reports.retain(|id, (at, _)| !liveness.is_down(*id) && at.elapsed() < REPORT_AGE_MAX);
        let mut reports = collected.reports.clone();
        reports.insert(status.id, (Instant::now(), self.stats.report(&status)));
        (status, reports)
    }

    /// Asks all other nodes at once. Those that are known to be down are not waited for.
    async fn collect(&self, reports: &mut BTreeMap<u64, (Instant, Report)>) {
        let mut asked = JoinSet::new();
        for seen in self.cluster.liveness().members.into_values() {
            if seen.id != self.cluster.node_id() && !seen.is_down {
                let (cluster, id) = (self.cluster.clone(), seen.id);
                asked.spawn(async move { (id, ask::<Report>(&cluster, id, &Query::Report).await) });
            }
        }
        while let Some(answered) = asked.join_next().await {
            if let Ok((id, Some(report))) = answered {
                reports.insert(id, (Instant::now(), report));
            }
        }
    }
}

async fn ask<T: for<'a> Deserialize<'a>>(cluster: &Cluster, id: u64, query: &Query) -> Option<T> {
    let answer = cluster.consensus().query_monitor(id, serde_json::to_string(query).ok()?).await?;
    serde_json::from_str(&answer).ok()
}

//! `quorate status`: the nodes of a cluster, as a table or as JSON.

use std::io::{self, Write};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use clap::Args;
use quorate_client::Client;
use quorate_client::admin::{self, Downtime, Member, NodeView, Region, Shard};
use quorate_client::login::LoginOptions;
use quorate_env::calendar;
use serde::Serialize;

use super::overview;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of a cluster. This is the output of `--json`.
#[derive(Debug, Serialize)]
struct Report {
    /// The leader in the highest term that any node knows.
    leader: Option<u64>,
    /// The warnings of all nodes.
    warnings: Vec<String>,
    /// With continuous backup: every write acknowledged before this time (Unix milliseconds) is in a backup.
    backups_complete_ms: Option<u64>,
    /// Every moment from this time on can be restored.
    backups_since_ms: Option<u64>,
    /// The time of the oldest base backup.
    backups_oldest_ms: Option<u64>,
    /// Whether `backup-to` is set.
    backups_enabled: bool,
    /// How many more voters may fail, as the minimum over all shards. -1 means that a shard has lost its
    /// quorum.
    failures_to_spare: Option<i64>,
    /// How long at least one shard was unavailable.
    downtime: Vec<Downtime>,
    shards: Vec<Shard>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    regions: Vec<Region>,
    nodes: Vec<Row>,
}

impl Report {
    /// Also checks readiness, because a shard keeps naming its leader for a while after the leader has died
    /// or lost its quorum.
    fn is_serving(&self) -> bool {
        self.leader.is_some()
            && self.shards.iter().all(|shard| shard.leader.is_some())
            && self.nodes.iter().any(|row| row.error.is_none())
    }
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    member: Member,
    /// `up`, `not ready` or `unreachable`.
    state: &'static str,
    term: Option<u64>,
    applied: Option<u64>,
    /// The number of entries by which the node lags behind the leader's log.
    lag: Option<u64>,
    uptime_ms: Option<u64>,
    version: Option<String>,
    /// Why the node is not ready or unreachable.
    error: Option<String>,
}

/// Queries all nodes and prints the report. The exit code is 1 if any shard has no leader or no node is
/// ready.
pub(crate) fn run(command: &Status) -> anyhow::Result<ExitCode> {
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let connect = |addr: &str| login.open(addr, REPLY_TIMEOUT);
    let ask = || -> anyhow::Result<(Vec<Member>, Vec<Shard>, Option<String>)> {
        let mut client = connect(&addr)?;
        Ok((admin::members(&mut client)?, admin::shards(&mut client), admin::cluster(&mut client)))
    };
    let (members, shards, cluster) = ask().map_err(|error| {
        let what = match format!("{error:#}") {
            text if text.contains("NOAUTH") => "requires a password: set QUORATE_PASSWORD or use --password",
            text if text.contains("WRONGPASS") => "rejects the user or the password",
            _ if error.downcast_ref().is_some_and(is_closed) => {
                "closed the connection without a reply. Is this its client port, and does that need --tls? \
                 By default, the port of the cluster bus is 10000 higher"
            }
            _ => "is unreachable",
        };
        error.context(format!("the node {addr} {what}"))
    })?;
    let views = query_all(&members, cluster.as_deref(), &connect);
    let mut report = report(members, views);
    if report.shards.is_empty() {
        // No member is reachable at its announced address.
        report.shards = shards;
    }
    for shard in report.shards.iter_mut().filter(|shard| shard.log == 0) {
        // The node that was queried first may have had stale information.
        shard.leader = report.leader;
    }
    let text = match command.json {
        true => serde_json::to_string_pretty(&report)?,
        false => table(&report),
    };
    writeln!(io::stdout(), "{text}")?;
    Ok(if report.is_serving() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof)
}

/// Queries the status of all members concurrently.
fn query_all(
    members: &[Member],
    cluster: Option<&str>,
    connect: &(impl Fn(&str) -> io::Result<Client> + Sync),
) -> Vec<io::Result<NodeView>> {
    let ask = |member: &Member| admin::member_view(&mut connect(&member.addr)?, member, cluster);
    thread::scope(|scope| {
        let questions: Vec<_> = members.iter().map(|member| scope.spawn(|| ask(member))).collect();
        questions
            .into_iter()
            .map(|question| question.join().unwrap_or_else(|_| Err(io::Error::other("the query panicked"))))
            .collect()
    })
}

fn report(members: Vec<Member>, views: Vec<io::Result<NodeView>>) -> Report {
    let latest = views.iter().flatten().filter(|view| view.leader.is_some()).max_by_key(|view| view.term);
    let leader = latest.and_then(|view| view.leader);
    let leads = |view: &io::Result<NodeView>| {
        view.as_ref().is_ok_and(|view| view.not_ready.is_none() || view.reads_first_shard)
    };
    let is_up = |id| members.iter().zip(&views).any(|(member, view)| member.id == id && leads(view));
    // An unreachable leader does not count: its followers just have not noticed yet. Neither does a leader
    // without a quorum.
    let leader = leader.filter(|id| is_up(*id));
    let end = members
        .iter()
        .zip(&views)
        .find(|(member, _)| Some(member.id) == leader)
        .and_then(|(_, view)| view.as_ref().ok())
        .map(|view| view.last);
    let answered: Vec<&NodeView> = views.iter().flatten().collect();
    let (warnings, shards) = (overview::warnings(&answered), overview::shards(&answered));
    let regions = answered.iter().max_by_key(|view| (view.term, Some(view.id) == leader));
    let regions = regions.map_or_else(Vec::new, |view| view.regions.clone());
    let failures_to_spare = overview::failures_to_spare(&answered);
    let backups_enabled = answered.iter().any(|view| view.backups_enabled);
    let backups_complete_ms = views.iter().flatten().filter_map(|view| view.backups_complete_ms).max();
    let backups_since_ms = answered.iter().filter_map(|view| view.backups_since_ms).max();
    let backups_oldest_ms = answered.iter().filter_map(|view| view.backups_oldest_ms).max();
    // All nodes report the same downtime, except a partitioned one.
    let downtime = views.iter().flatten().find(|view| view.not_ready.is_none());
    let downtime = downtime.map_or_else(Vec::new, |view| view.downtime.clone());
    let nodes = members.into_iter().zip(views).map(|(member, view)| row(member, view, leader, end)).collect();
    Report {
        leader,
        warnings,
        backups_complete_ms,
        backups_since_ms,
        backups_oldest_ms,
        backups_enabled,
        failures_to_spare,
        downtime,
        shards,
        regions,
        nodes,
    }
}

fn row(mut member: Member, view: io::Result<NodeView>, leader: Option<u64>, end: Option<u64>) -> Row {
    // The queried node may not know the latest leader yet.
    if Some(member.id) == leader {
        member.role = "leader".into();
    } else if member.role == "leader" {
        member.role = "follower".into();
    }
    match view {
        Ok(view) => Row {
            member,
            state: if view.not_ready.is_some() { "not ready" } else { "up" },
            term: Some(view.term),
            applied: Some(view.applied),
            lag: end.map(|end| end.saturating_sub(view.applied)),
            uptime_ms: u64::try_from(view.uptime.as_millis()).ok(),
            version: Some(view.version),
            error: view.not_ready,
        },
        Err(error) => Row {
            member,
            state: "unreachable",
            term: None,
            applied: None,
            lag: None,
            uptime_ms: None,
            version: None,
            error: Some(error.to_string()),
        },
    }
}

fn table(report: &Report) -> String {
    let mut rows =
        vec![["node", "address", "role", "state", "applied", "lag", "term", "uptime"].map(str::to_owned)];
    rows.extend(report.nodes.iter().map(cells));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; 8] = std::array::from_fn(width);
    let mut lines: Vec<String> = rows.iter().map(|row| line(row, &widths)).collect();
    for row in &report.nodes {
        if let Some(error) = &row.error {
            lines.push(format!("node {}: {error}", row.member.id));
        }
    }
    if report.shards.len() > 1 {
        lines.extend(report.shards.iter().map(show_shard));
    }
    for region in &report.regions {
        let nodes = report.nodes.iter().filter(|row| row.member.region == region.name);
        let ids = Vec::from_iter(nodes.map(|row| row.member.id));
        lines.push(if ids.is_empty() {
            format!("region {region}")
        } else {
            format!("region {region}, on nodes {ids:?}")
        });
    }
    if let Some(spare) = report.failures_to_spare.filter(|spare| *spare >= 0) {
        lines.push(format!("failures to spare: {spare}"));
    }
    // Omits a longer window that covers no more time than a shorter one, as in a young cluster.
    let mut down = report.downtime.clone();
    down.dedup_by_key(|known| known.watched_ms);
    let down: Vec<String> = down.iter().filter(|known| known.watched_ms > 0).map(show_downtime).collect();
    if !down.is_empty() {
        lines.push(format!("availability: {}", down.join(", ")));
    }
    if let Some(ms) = report.backups_complete_ms {
        lines.push(format!("backup: restorable up to {}", calendar::utc(ms)));
        if let Some((since_ms, oldest_ms)) = report.backups_since_ms.zip(report.backups_oldest_ms) {
            let [since, oldest] = [since_ms.min(ms), oldest_ms.min(ms)].map(calendar::utc);
            lines.push(format!("retention: every moment since {since}; the oldest state is of {oldest}"));
        }
    } else if report.backups_enabled {
        lines.push(format!("backup: {}", overview::NO_BACKUP_YET));
    }
    lines.extend(report.warnings.iter().map(|warning| format!("warning: {warning}")));
    if report.leader.is_none() {
        lines.push("no leader: writes wait until a majority of the voters can reach each other".into());
    }
    lines.join("\n")
}

fn show_shard(shard: &Shard) -> String {
    let Shard { shard: number, slots, leader, nodes, keys, bytes, .. } = shard;
    match leader {
        Some(leader) => {
            format!(
                "shard {number}: node {leader} leads, slots {slots}, {keys} keys, {bytes} bytes, on nodes \
                 {nodes:?}"
            )
        }
        None => format!(
            "shard {number}: no leader, slots {slots}, on nodes {nodes:?}: writes to these slots wait"
        ),
    }
}

fn line(row: &[String; 8], widths: &[usize; 8]) -> String {
    let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
    cells.join("  ").trim_end().to_owned()
}

fn cells(row: &Row) -> [String; 8] {
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    [
        row.member.id.to_string(),
        row.member.addr.clone(),
        row.member.role.clone(),
        row.state.to_owned(),
        number(row.applied),
        number(row.lag),
        number(row.term),
        row.uptime_ms.map_or_else(|| "-".to_owned(), show_uptime),
    ]
}

fn show_downtime(known: &Downtime) -> String {
    let available = 1.0 - known.down_ms as f64 / known.watched_ms as f64;
    // Rounded down, so that 99.9996 % is not shown as 100 %.
    let percent = (available * 1e6).floor() / 1e4;
    format!("{percent} % in the last {} (down for {:.1} s)", known.window, known.down_ms as f64 / 1000.0)
}

fn show_uptime(ms: u64) -> String {
    let seconds = ms / 1000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, minutes) => format!("{minutes}m {}s", seconds % 60),
        (0, hours, minutes) => format!("{hours}h {minutes}m"),
        (days, hours, _) => format!("{days}d {hours}h"),
    }
}

/// Show the status of a cluster. Exits with 1 if it has no leader, no node is ready, or it is unreachable.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Address of any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    pub(crate) addr: String,

    /// Print JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, role: &str) -> Member {
        Member { id, addr: format!("127.0.0.1:700{id}"), role: role.into(), ..Member::default() }
    }

    fn view(term: u64, leader: Option<u64>, applied: u64) -> io::Result<NodeView> {
        Ok(NodeView { term, leader, applied, last: applied + 1, ..NodeView::default() })
    }

    fn down() -> io::Result<NodeView> {
        Err(io::Error::other("refused"))
    }

    #[test]
    fn the_latest_term_names_the_leader() {
        // Node 1, which was queried, still considers itself the leader.
        let members = vec![member(1, "leader"), member(2, "follower"), member(3, "follower")];
        let views = vec![view(1, Some(1), 10), view(2, Some(3), 15), view(2, Some(3), 20)];
        let report = report(members, views);
        assert_eq!(report.leader, Some(3));
        let rows: Vec<_> = report.nodes.iter().map(|row| (row.member.role.as_str(), row.lag)).collect();
        assert_eq!(rows, [("follower", Some(11)), ("follower", Some(6)), ("leader", Some(1))]);
    }

    #[test]
    fn a_dead_leader_is_reported_as_no_leader() {
        let members = vec![member(1, "leader"), member(2, "follower")];
        let report = report(members, vec![down(), view(1, Some(1), 5)]);
        assert_eq!(report.leader, None);
        let text = table(&report);
        assert!(text.contains("unreachable") && text.contains("no leader"), "{text}");
        assert!(text.contains("node 1: refused"), "{text}");
    }

    #[test]
    fn leaders_that_are_still_named_are_not_enough_if_no_node_is_ready() {
        let is_serving = |not_ready: Option<&str>| {
            let not_ready = not_ready.map(str::to_owned);
            let left =
                NodeView { leader: Some(1), not_ready, reads_first_shard: true, ..NodeView::default() };
            let members = vec![member(1, "leader"), member(2, "follower")];
            let shards = vec![Shard { leader: Some(1), ..Shard::default() }; 2];
            Report { shards, ..report(members, vec![Ok(left), down()]) }.is_serving()
        };
        assert!(is_serving(None));
        assert!(!is_serving(Some("no read of shard 1 could be answered")));
    }

    #[test]
    fn the_table_lines_up() {
        let text = table(&report(vec![member(1, "leader")], vec![view(3, Some(1), 7)]));
        assert_eq!(
            text,
            "node  address         role    state  applied  lag  term  uptime\n\
             1     127.0.0.1:7001  leader  up     7        1    3     0s"
        );
    }

    #[test]
    fn availability_is_not_rounded_up() {
        let known = Downtime { window: "day".into(), watched_ms: 86_400_000, down_ms: 300 };
        assert_eq!(show_downtime(&known), "99.9996 % in the last day (down for 0.3 s)");
        assert!(show_downtime(&Downtime { down_ms: 0, ..known }).starts_with("100 % in"));
    }

    #[test]
    fn uptime_is_short() {
        let shown = [900, 61_000, 3_700_000, 100_000_000].map(show_uptime);
        assert_eq!(shown, ["0s", "1m 1s", "1h 1m", "1d 3h"]);
    }
}

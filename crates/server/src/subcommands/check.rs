//! `quorate check`: preflight checks of a host and a cluster, before production use or an upgrade.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "measures the real clock and disk of the host"
)]

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use quorate_client::Client;
use quorate_client::admin::{self, Member, NodeView};
use quorate_client::login::LoginOptions;
use quorate_env::calendar::utc;
use quorate_resp::Value;

use super::overview;
use crate::process::limits;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// With more skew, nodes disagree about which keys have expired (see `clock-step-max`).
const CLOCK_SKEW_MAX: Duration = Duration::from_millis(500);
/// The number of entries by which a node may lag behind the leader under load.
const LAG_MAX: u64 = 10_000;
/// Every write waits for an fsync on a majority of the voters.
const FSYNC_MEDIAN_MAX: Duration = Duration::from_millis(10);
const FSYNCS: usize = 50;
/// The typical size of a log record with a few writing clients.
const WRITE_BYTES: usize = 4096;
const FREE_BYTES_MIN: u64 = 1 << 30;
/// The default of `maxclients`.
const CLIENTS: usize = 10_000;

/// The results of the checks.
#[derive(Default)]
struct Findings {
    lines: Vec<String>,
    bad: usize,
}

impl Findings {
    fn add(&mut self, is_good: bool, what: &str, how: impl std::fmt::Display) {
        self.bad += usize::from(!is_good);
        self.lines.push(format!("{} {what}: {how}", if is_good { "ok  " } else { "BAD " }));
    }
}

/// Prints one line per check, then a summary.
pub(crate) fn run(command: &Check) -> anyhow::Result<ExitCode> {
    let mut findings = Findings::default();
    check_host(&mut findings);
    if let Some(dir) = &command.data_dir {
        check_disk(&mut findings, dir);
    }
    if let Some(addr) = &command.addr {
        let (addr, login) = &command.login.resolve("--addr", addr)?;
        let connect = |addr: &str| login.open(addr, REPLY_TIMEOUT);
        let first = |mut client| Ok((admin::members(&mut client)?, admin::cluster(&mut client)));
        match connect(addr).map_err(anyhow::Error::from).and_then(first) {
            Ok((members, number)) => {
                let nodes = members
                    .iter()
                    .map(|member| (member, probe_node(member, number.as_deref(), &connect)))
                    .collect();
                check_cluster(&mut findings, nodes);
            }
            Err(error) => findings.add(false, "cluster", format!("{addr} is unreachable: {error:#}")),
        }
    }
    let end = match findings.bad {
        0 => "all checks passed".to_owned(),
        bad => format!("{bad} of {} checks failed", findings.lines.len()),
    };
    writeln!(io::stdout(), "{}\n{end}", findings.lines.join("\n"))?;
    Ok(if findings.bad == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn check_host(findings: &mut Findings) {
    match limits::raise_open_files(CLIENTS) {
        None => findings.add(true, "open files", format!("enough for {CLIENTS} clients")),
        Some(why) => findings.add(false, "open files", why),
    }
}

fn check_disk(findings: &mut Findings, dir: &Path) {
    match time_fsync(dir) {
        Ok((median, longest)) => {
            let how = format!(
                "fsync takes {median:.1?} (p50), {longest:.1?} (max); every write waits for an fsync"
            );
            findings.add(median <= FSYNC_MEDIAN_MAX, "disk", how);
        }
        Err(error) => findings.add(false, "disk", format!("cannot write to {}: {error}", dir.display())),
    }
    if let Ok(space) = rustix::fs::statvfs(dir) {
        let free = space.f_bavail * space.f_frsize;
        findings.add(free >= FREE_BYTES_MIN, "disk space", format!("{} MB free", free >> 20));
    }
}

/// Returns the median and the maximum latency of an fsync after a small write.
fn time_fsync(dir: &Path) -> io::Result<(Duration, Duration)> {
    std::fs::create_dir_all(dir)?;
    let named = tempfile::NamedTempFile::with_prefix_in(".check-", dir)?;
    let mut file: &File = named.as_file();
    // Preallocates the file, as the log does.
    file.write_all(&vec![0; WRITE_BYTES * FSYNCS])?;
    file.sync_all()?;
    let mut times = Vec::with_capacity(FSYNCS);
    for n in 0..FSYNCS {
        std::os::unix::fs::FileExt::write_all_at(file, &[1; WRITE_BYTES], (n * WRITE_BYTES) as u64)?;
        let begun = Instant::now();
        file.sync_data()?;
        times.push(begun.elapsed());
    }
    times.sort_unstable();
    Ok((times[FSYNCS / 2], times[FSYNCS - 1]))
}

/// A node's status, and how many milliseconds its clock is ahead of this host's.
type NodeProbe = io::Result<(NodeView, f64)>;

fn probe_node(
    member: &Member,
    cluster: Option<&str>,
    connect: &impl Fn(&str) -> io::Result<Client>,
) -> NodeProbe {
    let mut client = connect(&member.addr)?;
    let view = admin::member_view(&mut client, member, cluster)?;
    // The sample with the shortest round trip is the most accurate.
    let mut best: Option<(Duration, f64)> = None;
    for _ in 0..5 {
        let (begun, before) = (Instant::now(), wall_ms());
        let there = time_of(&client.expect(&["TIME"])?);
        let took = begun.elapsed();
        let ahead = there - before - took.as_secs_f64() * 500.0;
        if best.is_none_or(|(quickest, _)| took < quickest) {
            best = Some((took, ahead));
        }
    }
    Ok((view, best.map_or(0.0, |(_, ahead)| ahead)))
}

fn wall_ms() -> f64 {
    quorate_env::wall_ms() as f64
}

/// Converts a TIME reply to milliseconds.
fn time_of(reply: &Value) -> f64 {
    let number = |value: &Value| value.as_str().and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0);
    match reply.as_array() {
        Some([seconds, microseconds]) => number(seconds) * 1000.0 + number(microseconds) / 1000.0,
        _ => 0.0,
    }
}

fn check_cluster(findings: &mut Findings, nodes: Vec<(&Member, NodeProbe)>) {
    let voters = nodes.iter().filter(|(member, _)| member.is_voter()).count();
    let views: Vec<&NodeView> =
        nodes.iter().filter_map(|(_, answer)| Some(&answer.as_ref().ok()?.0)).collect();
    let answering = nodes.iter().filter(|(member, answer)| member.is_voter() && answer.is_ok()).count();
    let spare = answering as i64 - (voters / 2 + 1) as i64;
    let spare = overview::failures_to_spare(&views).map_or(spare, |reported| reported.min(spare));
    let how = match spare {
        ..0 => "at least one shard has lost its quorum".to_owned(),
        spare => format!("{spare} of them may fail"),
    };
    findings.add(spare > 0, "voters", format!("{voters}: {how}"));
    for shard in overview::shards(&views).iter().filter(|shard| shard.leader.is_none()) {
        findings.add(false, "shard", format!("shard {} has no leader", shard.shard));
    }
    if views.iter().any(|view| view.backups_enabled) {
        match views.iter().filter_map(|view| view.backups_complete_ms).max() {
            Some(ms) => findings.add(true, "backups", format!("restorable up to {}", utc(ms))),
            // This is normal for a moment after a restart. A real failure appears as a warning below.
            None => findings.lines.push(format!("...  backups: {}", overview::NO_BACKUP_YET)),
        }
    }
    for (member, answer) in &nodes {
        if let Err(error) = answer {
            findings.add(
                false,
                "member",
                format!("node {} ({}) is unreachable: {error}", member.id, member.addr),
            );
        }
    }
    let up: Vec<(&Member, &NodeView, f64)> = nodes
        .iter()
        .filter_map(|(member, answer)| answer.as_ref().ok().map(|(view, ahead)| (*member, view, *ahead)))
        .collect();
    let end = up.iter().map(|(_, view, _)| view.last).max().unwrap_or(0);
    for (member, view, _) in &up {
        let behind = end.saturating_sub(view.applied);
        let (is_good, how) = match &view.not_ready {
            Some(why) => (false, format!("is not ready: {why}")),
            None if behind > LAG_MAX => (false, format!("is {behind} entries behind")),
            None => (true, format!("is ready, {behind} entries behind")),
        };
        findings.add(is_good, "member", format!("node {} ({}) {how}", member.id, member.addr));
    }
    let clocks = || up.iter().map(|(_, _, ahead)| *ahead);
    let apart = clocks().fold(f64::MIN, f64::max) - clocks().fold(f64::MAX, f64::min);
    let is_close = apart <= CLOCK_SKEW_MAX.as_secs_f64() * 1000.0;
    findings.add(up.is_empty() || is_close, "clocks", format!("{:.0} ms apart", apart.max(0.0)));
    let mut versions: Vec<&str> = up.iter().map(|(_, view, _)| view.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    let note = if versions.len() == 2 { " (an upgrade is in progress)" } else { "" };
    findings.add(versions.len() <= 2, "versions", versions.join(", ") + note);
    overview::warnings(&views).iter().for_each(|warning| findings.add(false, "warning", warning));
}

pub(crate) const CHECK_EXAMPLES: &str = "\
Examples:
  quorate check --data-dir /var/lib/quorate
      Check this host before starting a node on it.

  quorate check --addr 10.0.0.1:6379
      Check the cluster before it goes into production, and before upgrading each node.";

/// Check that this host and the cluster are ready for production or an upgrade. Exits with 0 only if all
/// checks pass.
#[derive(Debug, Args)]
#[command(after_help = CHECK_EXAMPLES)]
pub(crate) struct Check {
    /// Address of any node of the cluster to check
    #[arg(long, value_name = "HOST:PORT|URL")]
    pub(crate) addr: Option<String>,

    /// Local data directory whose fsync latency and free space to check
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(nodes: Vec<(&Member, NodeProbe)>) -> (usize, String) {
        let mut findings = Findings::default();
        check_cluster(&mut findings, nodes);
        (findings.bad, findings.lines.join("\n"))
    }

    fn member(id: u64) -> Member {
        Member { id, addr: format!("db{id}:6379"), role: "follower".into(), ..Member::default() }
    }

    #[test]
    fn an_unhealthy_cluster_fails_with_reasons() {
        let [one, two, three] = [1, 2, 3].map(member);
        let up = |last, ahead| {
            Ok((NodeView { last, applied: last, version: "1".into(), ..NodeView::default() }, ahead))
        };
        let (bad, _) = found(vec![(&one, up(9, 0.0)), (&two, up(9, 100.0)), (&three, up(8, -100.0))]);
        assert_eq!(bad, 0);
        let (bad, text) = found(vec![
            (&one, up(99_999, 0.0)),
            (&two, up(9, 900.0)),
            (&three, Err(io::Error::other("gone"))),
        ]);
        assert_eq!(bad, 4, "{text}");
        for word in
            ["0 of them may fail", "node 3 (db3:6379) is unreachable", "99990 entries behind", "900 ms apart"]
        {
            assert!(text.contains(word), "{word} in {text}");
        }
        assert_eq!(found(vec![(&one, up(1, 0.0))]).0, 1, "a single node tolerates no failure");
    }

    #[test]
    fn a_rolling_upgrade_passes_but_a_third_version_does_not() {
        let members = [1, 2, 3].map(member);
        let bad = |versions: [&str; 3]| {
            let views = versions
                .map(|version| Ok((NodeView { version: version.into(), ..NodeView::default() }, 0.0)));
            found(members.iter().zip(views).collect()).0
        };
        assert_eq!((bad(["1", "2", "1"]), bad(["1", "2", "3"])), (0, 1));
    }
}

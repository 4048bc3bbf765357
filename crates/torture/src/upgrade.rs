//! `--upgrade-from`: a rolling upgrade during the faults, as in `docs/operations/upgrade.md`.
//!
//! Each node starts through a symbolic link of its own. The upgrade points that link to this binary and
//! restarts the node, so a node that another fault restarts keeps its version.

use std::fmt;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_checkers::{Promise, Violation};
use quorate_client::{Client, admin};
use quorate_local::ClusterSpec;
use serde::Serialize;

use crate::faults::FaultInjector;
use crate::report::millis;
use crate::workloads::Workloads;

/// The directory of the links, inside the run directory.
const BINARIES: &str = "binaries";
/// A shell script that runs `$0` in place of the binary in `$1`.
const THROUGH_LINK: &str = r#"shift; exec "$0" "$@""#;
/// How long an unfinished upgrade can prolong the run.
const OVERTIME: Duration = Duration::from_secs(120);
/// After this much of it, new faults wait for the upgrade. An unlucky series of faults thus fails no run.
const OVERTIME_WITH_FAULTS: Duration = Duration::from_secs(30);
/// The timeout of each command. It is short, because no fault starts or ends meanwhile.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after each attempt of a step.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Makes the nodes of `plan` start with the binary `old`.
pub(crate) fn configure(plan: &mut ClusterSpec, old: &Path) -> anyhow::Result<()> {
    ensure!(old.is_file(), "--upgrade-from {}: there is no such file", old.display());
    let help = Command::new(old.canonicalize()?).args(["server", "--help"]).output();
    let help = help.with_context(|| format!("--upgrade-from {}", old.display()))?.stdout;
    // Only the first release lacks this option.
    ensure!(
        String::from_utf8_lossy(&help).contains("--found"),
        "--upgrade-from {}: the run needs backups, and so a release with cluster version 6 or later",
        old.display()
    );

    fs::create_dir_all(plan.dir.join(BINARIES))?;
    for (id, place) in (1..).zip(&mut plan.places) {
        let link = link(&plan.dir, id);
        symlink(old.canonicalize()?, &link)?;
        let link = link.to_str().context("the path of the run directory is not UTF-8")?;
        place.wrapper.extend(["sh", "-c", THROUGH_LINK, link].map(str::to_owned));
    }
    Ok(())
}

fn link(dir: &Path, id: u64) -> PathBuf {
    dir.join(BINARIES).join(format!("node-{id}"))
}

/// What the upgrade has to do next. The numbers are node IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Restart the node with the new binary, once no other fault occupies it.
    Restart(u64),
    /// Wait until the restarted node accepts a write.
    AwaitWrite(u64),
    /// Send `QUORATE UPGRADE NOW`, which fails while a member is unreachable.
    Raise,
    /// Wait until the node reports the new cluster version.
    AwaitVersion {
        id: u64,
        version: u64,
    },
    StartWorkloads {
        version: u64,
    },
    Finished {
        version: u64,
        at: Duration,
    },
}

/// A rolling upgrade in progress.
pub(crate) struct Upgrade<'a> {
    dir: &'a Path,
    nodes: &'a [(u64, String)],
    workloads: &'a Workloads,
    /// The cluster version at the start.
    old_version: u64,
    /// The duration of the faults, unless the upgrade prolongs them.
    planned: Duration,
    step: Step,
    next_attempt: Duration,
    /// Why the last attempt of the current step has failed.
    problem: String,
}

impl<'a> Upgrade<'a> {
    pub(crate) fn new(
        dir: &'a Path,
        nodes: &'a [(u64, String)],
        workloads: &'a Workloads,
        old_version: u64,
        planned: Duration,
    ) -> Self {
        let step = Step::Restart(1);
        Self {
            dir,
            nodes,
            workloads,
            old_version,
            planned,
            step,
            next_attempt: planned / 5,
            problem: String::new(),
        }
    }

    /// When the faults end. The upgraded cluster gets them for at least a third of the planned time.
    pub(crate) fn end_of_faults(&self) -> Duration {
        match self.step {
            Step::Finished { at, .. } => self.planned.max(at + self.planned / 3),
            _ => self.planned + OVERTIME,
        }
    }

    /// Attempts the next step if it is due. `now` is the time since the clients started.
    pub(crate) fn tick(
        &mut self,
        now: Duration,
        injector: &mut FaultInjector<'_>,
        leader: Option<u64>,
    ) -> anyhow::Result<()> {
        if now > self.planned + OVERTIME_WITH_FAULTS && !matches!(self.step, Step::Finished { .. }) {
            injector.postpone(now + Duration::from_secs(1));
        }
        if now < self.next_attempt || injector.is_upgrading() {
            return Ok(());
        }
        self.next_attempt = now + POLL_INTERVAL;

        if let Step::Restart(id) = self.step {
            if injector.begin_upgrade(id, now, leader)? {
                let link = link(self.dir, id);
                fs::remove_file(&link)?;
                symlink(std::env::current_exe()?, &link)?;
                self.step = Step::AwaitWrite(id);
            }
            return Ok(());
        }
        match self.attempt(now, leader.unwrap_or(1)) {
            Ok(step) => {
                self.step = step;
                self.problem.clear();
            }
            Err(error) => self.problem = format!("{error:#}"),
        }
        Ok(())
    }

    /// Attempts a step that consists of commands, and returns the following step. Faults can make it fail.
    fn attempt(&mut self, now: Duration, leader: u64) -> anyhow::Result<Step> {
        let count = self.nodes.len() as u64;
        Ok(match self.step {
            Step::Restart(_) | Step::Finished { .. } => self.step,
            Step::AwaitWrite(id) => {
                self.connect(id)?.expect(&["SET", "torture:works", &id.to_string()])?;
                // Each mixture of versions runs for a while.
                self.next_attempt = now + self.planned / 5 / u32::try_from(count)?;
                if id < count { Step::Restart(id + 1) } else { Step::Raise }
            }
            Step::Raise => {
                let reply = self.connect(leader)?.expect(&["QUORATE", "UPGRADE", "NOW"])?;
                let version = reply.as_str().and_then(version_in).with_context(|| format!("{reply:?}"))?;
                Step::AwaitVersion { id: 1, version }
            }
            Step::AwaitVersion { id, version } => {
                let reported = admin::cluster_version(&mut self.connect(id)?);
                ensure!(reported == Some(version), "node {id} reports the cluster version {reported:?}");
                match id < count {
                    true => Step::AwaitVersion { id: id + 1, version },
                    false => Step::StartWorkloads { version },
                }
            }
            Step::StartWorkloads { version } => {
                self.workloads.start(&mut self.connect(leader)?, version)?;
                Step::Finished { version, at: now }
            }
        })
    }

    fn connect(&self, id: u64) -> anyhow::Result<Client> {
        let (_, addr) =
            self.nodes.iter().find(|(other, _)| *other == id).context("a node of this cluster")?;
        Ok(Client::connect(addr, None, REPLY_TIMEOUT)?)
    }

    /// Returns the summary for the report, or a violation if the upgrade has not finished.
    pub(crate) fn outcome(&self) -> Result<Summary, Violation> {
        let Step::Finished { version, at } = self.step else {
            let what = format!("the upgrade did not finish; it stopped at {:?}: {}", self.step, self.problem);
            return Err(Violation::new(Promise::Heals, what));
        };
        Ok(Summary { from_version: self.old_version, to_version: version, finished_ms: millis(at) })
    }
}

/// Parses the reply to `QUORATE UPGRADE`, which starts with `level` and the cluster version in force.
fn version_in(reply: &str) -> Option<u64> {
    reply.strip_prefix("level ")?.split([' ', ':']).next()?.parse().ok()
}

/// A finished upgrade, in the report.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    /// The cluster versions before and after.
    from_version: u64,
    to_version: u64,
    /// When it finished, in milliseconds since the clients started.
    finished_ms: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from_version, to_version, finished_ms } = self;
        let second = finished_ms / 1000;
        write!(
            f,
            "the upgrade from cluster version {from_version} to {to_version} finished in second {second}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reply_names_the_cluster_version() {
        assert_eq!(version_in("level 9 is in force"), Some(9));
        assert_eq!(version_in("level 10: there is no higher one"), Some(10));
        assert_eq!(version_in("OK"), None);
    }

    #[test]
    fn an_unfinished_upgrade_prolongs_the_faults_and_is_a_violation() {
        let workloads = Workloads::default();
        let planned = Duration::from_secs(30);
        let mut upgrade = Upgrade::new(Path::new("/"), &[], &workloads, 8, planned);
        upgrade.step = Step::Raise;
        assert_eq!(upgrade.end_of_faults(), planned + OVERTIME);
        assert_eq!(upgrade.outcome().unwrap_err().promise, Promise::Heals);

        upgrade.step = Step::Finished { version: 9, at: planned };
        assert_eq!(upgrade.end_of_faults(), Duration::from_secs(40));
        assert!(upgrade.outcome().is_ok());
    }
}

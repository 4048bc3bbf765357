//! Membership changes of a node that an orchestrator manages: it leaves its cluster on request, and with
//! `--rejoin` it returns after it has lost its data or was removed.
//!
//! The state is in the data directory, so that each step survives a crash:
//!
//! | name | meaning |
//! |---|---|
//! | `leave` | a file that the operator creates: at SIGTERM the node removes itself from the cluster |
//! | `removed.new/` | the node was removed; the next start moves its data here and renames the directory |
//! | `removed/` | the data of the removed member, until the node has joined again. It then becomes `dropped-N/` (R196) |
//! | `left` in either | the node has removed itself, so the cluster has all its data, which is deleted instead |
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "prepares the data directory before the node opens it"
)]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use quorate_backup::recover::{LEFT, REMOVED_NEW};
use quorate_cluster::{BootstrapMode, Cluster, Removed, StartArgs, Superseded};
use quorate_env::real::RealDisk;
use quorate_env::{Disk, sleep};
use quorate_replica::dropped;
use quorate_replica::{Admin, Outcome, Secret};

use super::flags;
use super::sources::CLUSTER_SECRET;

const LEAVE: &str = "leave";
const REMOVED: &str = "removed";
/// The files of a member. The cluster secret and files of the operator stay in place.
const MEMBER_FILES: &[&str] = &[
    "identity",
    "log",
    "snapshots",
    "shards",
    "users",
    "configured",
    "answered",
    "carrying-out",
    "applying",
    "peers",
    "lease-promise",
    "quarantine",
];
/// The delay between attempts to change the membership.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the cluster secret is compared with the configured file.
const SECRET_INTERVAL: Duration = Duration::from_secs(2);

/// Makes a node leave its cluster on request, and rejoin it with `--rejoin`.
#[derive(Debug, Clone)]
pub(crate) struct Lifecycle {
    data_dir: PathBuf,
    /// `--rejoin`
    rejoins: bool,
    /// With `--keep cluster-secret`: the file that `--cluster-secret-file` names.
    secret_file: Option<PathBuf>,
}

impl Lifecycle {
    pub(crate) fn of(command: &flags::Server, data_dir: &Path) -> Self {
        let secret_file =
            command.cluster_secret_file.clone().filter(|_| command.keep.contains(&CLUSTER_SECRET));
        Self { data_dir: data_dir.to_path_buf(), rejoins: command.rejoin, secret_file }
    }

    /// Prepares the data directory, and adjusts the start arguments to its contents.
    pub(crate) fn prepare(&self, mut start: StartArgs) -> anyhow::Result<StartArgs> {
        let dir = &self.data_dir;
        // The markers may be those of a running node or of a recovery. The start takes the lock again.
        let has_marker = [LEAVE, REMOVED_NEW].iter().any(|name| dir.join(name).exists());
        let lock_holder = has_marker.then(RealDisk::new).transpose()?;
        if let Some(disk) = &lock_holder {
            disk.lock(dir)?;
        }

        // A request applies to the process that was running when it was made.
        unless_missing(fs::remove_file(dir.join(LEAVE)))
            .with_context(|| format!("cannot remove {}", dir.join(LEAVE).display()))?;
        if self.secret_file.is_some() && Secret::path(dir).exists() {
            start.secret = None;
        }
        if self.rejoins && start.bootstrap_mode != BootstrapMode::Never {
            self.move_old_data()
                .with_context(|| format!("cannot move the data in {} aside", dir.display()))?;
            if dir.join(REMOVED).exists() {
                start.bootstrap_mode = BootstrapMode::Rejoin;
            }
        }
        Ok(start)
    }

    fn move_old_data(&self) -> io::Result<()> {
        let (dir, new) = (&self.data_dir, self.data_dir.join(REMOVED_NEW));
        if !new.exists() {
            return Ok(());
        }
        tracing::warn!("this node was removed from its cluster: it joins again as a new member (--rejoin)");
        for name in MEMBER_FILES {
            unless_missing(fs::rename(dir.join(name), new.join(name)))?;
        }
        File::open(&new)?.sync_all()?;
        retire_old_data(dir)?;
        fs::rename(new, dir.join(REMOVED))?;
        File::open(dir)?.sync_all()
    }

    /// Starts the background work, once the node is a member.
    pub(crate) fn spawn_tasks(&self, cluster: &Cluster) {
        if let Some(file) = self.secret_file.clone() {
            tokio::spawn(compare_secret(cluster.clone(), file, Secret::path(&self.data_dir)));
        }
        if self.rejoins {
            let dir = self.data_dir.clone();
            tokio::task::spawn_blocking(move || {
                if let Err(error) = retire_old_data(&dir) {
                    tracing::warn!("cannot move or delete {}: {error}", dir.join(REMOVED).display());
                }
            });
            tokio::spawn(remove_predecessors(cluster.clone()));
        }
    }

    /// Whether the operator has asked this node to leave when it stops.
    pub(crate) fn is_asked_to_leave(&self, disk: &dyn Disk) -> bool {
        matches!(disk.len(&self.data_dir.join(LEAVE)), Ok(Some(_)))
    }

    /// Removes this node from its cluster. It keeps voting until the removal is committed, so several nodes
    /// can leave at once.
    pub(crate) async fn leave(&self, disk: &dyn Disk, cluster: &Cluster, drain: Duration) {
        let id = cluster.node_id();
        tracing::info!("node {id} is leaving the cluster");
        cluster.set_stopping();
        cluster.drain(drain).await;
        let mut last = String::new();
        loop {
            if cluster.view().members.keys().eq([&id]) {
                tracing::warn!("node {id} is the only member, and remains one");
                break;
            }
            match cluster.admin(Admin::Remove(id)).await {
                Outcome::Done(text) => {
                    tracing::info!("{text}");
                    self.mark_removed(disk, true);
                    break;
                }
                outcome => report(&mut last, format!("node {id} cannot leave yet: {}", reason(outcome))),
            }
            sleep(RETRY_DELAY).await;
        }
        cluster.skip_drain();
    }

    /// Records the removal if `error`, which stops the node, is [`Removed`] or [`Superseded`].
    pub(crate) fn record_exit(&self, disk: &dyn Disk, error: &io::Error) {
        if error.get_ref().is_some_and(|inner| inner.is::<Removed>() || inner.is::<Superseded>()) {
            self.mark_removed(disk, false);
        }
    }

    fn mark_removed(&self, disk: &dyn Disk, has_left: bool) {
        let mark = || {
            disk.check_lock(&self.data_dir)?;
            fs::create_dir_all(self.data_dir.join(REMOVED_NEW))?;
            if has_left {
                File::create(self.data_dir.join(REMOVED_NEW).join(LEFT))?;
            }
            File::open(&self.data_dir)?.sync_all()
        };
        if self.rejoins
            && let Err(error) = mark()
        {
            tracing::warn!("cannot create {REMOVED_NEW} in {}: {error}", self.data_dir.display());
        }
    }
}

/// Keeps the data of a member that others have removed: a recovery or a takeover may have lost writes that
/// only it has.
fn retire_old_data(dir: &Path) -> io::Result<()> {
    let old = dir.join(REMOVED);
    if old.join(LEFT).exists() {
        return fs::remove_dir_all(old);
    }
    if !old.exists() {
        return Ok(());
    }
    let list = |dir: &Path| -> io::Result<Vec<String>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    let names = list(dir)?;
    let is_reserved =
        |name: &&String| list(&dir.join(name)).is_ok_and(|files| dropped::is_reserved(name, &files));
    let name = names.iter().find(is_reserved).cloned().unwrap_or_else(|| dropped::next_name(&names));
    unless_missing(fs::remove_dir_all(dir.join(&name)))?;
    fs::rename(old, dir.join(name))?;
    File::open(dir)?.sync_all()
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn reason(outcome: Outcome) -> String {
    match outcome {
        Outcome::Failed(why) | Outcome::Refused(why) => why,
        other => format!("{other:?}"),
    }
}

/// Logs a message unless it repeats the last one.
fn report(last: &mut String, message: String) {
    if *last != message {
        tracing::warn!("{message}");
        *last = message;
    }
}

/// Removes the earlier members that have the address of this node. Their data directory was lost.
async fn remove_predecessors(cluster: Cluster) {
    let (me, mut last) = (cluster.node_id(), String::new());
    loop {
        sleep(RETRY_DELAY).await;
        // Until this node is ready, its view of the membership may be stale.
        if cluster.not_ready().is_some() {
            continue;
        }
        let liveness = cluster.liveness();
        let Some(own) = liveness.members.get(&me) else { continue };
        let mut earlier = liveness.members.range(..me).map(|(_, seen)| seen);
        let Some(old) = earlier.find(|seen| seen.member.bus == own.member.bus) else { return };
        if !old.is_down {
            continue;
        }
        match cluster.admin(Admin::Remove(old.id)).await {
            Outcome::Done(_) => {
                tracing::warn!("node {me} has replaced node {}, which had its address", old.id)
            }
            outcome => report(&mut last, format!("cannot remove node {} yet: {}", old.id, reason(outcome))),
        }
    }
}

/// Warns while the secret in the configured file differs from that in the data directory. Both may change
/// while the node runs.
async fn compare_secret(cluster: Cluster, configured: PathBuf, stored: PathBuf) {
    let read = |path: &Path| Secret::parse(&fs::read(path).ok()?).ok();
    let mut last = String::new();
    loop {
        let paths = (configured.clone(), stored.clone());
        let differs = tokio::task::spawn_blocking(move || read(&paths.0) != read(&paths.1)).await;
        let warning = differs.unwrap_or(false).then(|| {
            format!(
                "{} does not hold the cluster secret, so a new node cannot join with it: replace it with the \
                 contents of {}",
                configured.display(),
                stored.display()
            )
        });
        if let Some(warning) = &warning {
            report(&mut last, warning.clone());
        }
        cluster.set_process_warning("cluster secret file", warning);
        sleep(SECRET_INTERVAL).await;
    }
}

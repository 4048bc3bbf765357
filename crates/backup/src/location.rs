//! Opens a backup location, a single backup or a data directory for `quorate restore` and `quorate export`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use quorate_env::Env;
use quorate_env::calendar::{stamp_ms, utc};
use quorate_replica::Identity;
use quorate_replica::backup::log_archive::{Archive, ArchiveStore, Name, Packing};
use quorate_replica::recovery::point_in_time::{RecoverySource, StoredCopies};
use quorate_replica::recovery::unsafe_recovery;
use tempfile::NamedTempFile;

use crate::bucket::SCHEME;
use crate::chain::is_log;
use crate::compression::unpack;
use crate::listing::Listing;
use crate::s3::Credentials;
use crate::store::Store;

/// Options for reading backups.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Reading backups")]
pub struct ReadOptions {
    /// File with the secret keys of encrypted backups, as written by age-keygen; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,

    /// Cluster ID, or a prefix of it, if the location has backups of several clusters
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,

    /// Source of the S3 credentials
    #[arg(long, value_name = "SOURCE", env = "QUORATE_BACKUP_CREDENTIALS", default_value = "environment")]
    credentials: Credentials,
}

/// Opens `from`, which is the data directory of a stopped node, a backup location, or a single backup.
pub fn open(env: &Env, from: &str, options: &ReadOptions) -> anyhow::Result<RecoverySource> {
    let path = Path::new(from);
    let (place, file) = from.trim_end_matches('/').rsplit_once('/').unwrap_or((".", from));
    let one = Name::parse(file).filter(Name::is_backup);

    // The name of a base backup tells its packing, so such a file is opened through its location.
    if from.starts_with(SCHEME) || (path.is_file() && one.is_some()) {
        return match one {
            Some(one) => open_archive(env, if place.is_empty() { "/" } else { place }, Some(one), options),
            None => open_archive(env, from, None, options),
        };
    }

    match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("there is no {from}"),
        Err(error) => Err(error).with_context(|| format!("cannot read {from}")),
        Ok(about) if !about.is_dir() => Ok(RecoverySource::File(path.to_owned())),
        Ok(_) if Identity::is_missing(env, path)? => open_archive(env, from, None, options),
        Ok(_) => {
            unsafe_recovery::lock(env, path)
                .context("give a copy of a data directory, or the data directory of a stopped node")?;
            Ok(RecoverySource::Node(path.to_owned()))
        }
    }
}

/// Opens the chain of one cluster in the backup location `place`. `one` is the base backup that the operator
/// has named, if any.
fn open_archive(
    env: &Env,
    place: &str,
    one: Option<Name>,
    options: &ReadOptions,
) -> anyhow::Result<RecoverySource> {
    let store = Store::open(place, options.credentials)?;
    let Listing { files, missing, log_starts, mut heads, mut set_backs, complete_ms, .. } =
        Listing::read(&store, one.as_ref().map(|one| &*one.cluster))?;

    // The missing files count too, so that a restore fails instead of silently ending before them.
    let all = files.into_keys().chain(missing.clone()).collect();
    let names = select_cluster(place, all, options.cluster.as_deref())?;
    if one.is_none() {
        warn_of_reversed_order(&names)?;
    }

    let log_start = log_starts.into_iter().filter(|start| start.cluster == names[0].cluster).max();
    heads.retain(|name| name.cluster == names[0].cluster);
    let cluster = &one.as_ref().unwrap_or(&names[0]).cluster;
    set_backs.retain(|name| name.cluster == *cluster);
    let found = BackupFiles {
        complete_ms: complete_ms.get(cluster).copied(),
        set_backs,
        heads,
        store,
        location: place.to_owned(),
        names,
        missing,
        log_start,
        keys: options.identity.clone(),
        unpacked_log: RefCell::default(),
        unpacked_base: RefCell::default(),
    };
    Ok(RecoverySource::Backups(Archive::open(env, Box::new(found), one)?))
}

/// After a volume restore, releases up to 0.2.0 added base backups with lower indexes to the same chain. A
/// wrong clock looks the same.
fn warn_of_reversed_order(names: &[Name]) -> io::Result<()> {
    let backups = || names.iter().filter(|name| name.is_backup());
    match (backups().max(), backups().max_by_key(|name| &name.time)) {
        (Some(furthest), Some(latest)) if latest.time > furthest.time => writeln!(
            io::stderr(),
            "quorate: {latest} was written after {furthest}, but has fewer entries, and so counts as older. \
             If the cluster's volumes were restored between them, name the file that you want"
        ),
        _ => Ok(()),
    }
}

/// Locks and inspects the data directories of stopped nodes.
pub(crate) fn open_directories(env: &Env, first: &Path, more: &[PathBuf]) -> anyhow::Result<StoredCopies> {
    let dirs = [&[first.to_owned()], more].concat();
    for dir in &dirs {
        lock_directory(env, dir)?;
    }
    Ok(StoredCopies::find(env, &dirs)?)
}

/// Locks the data directory of a stopped node, so that the node cannot start while it is read.
pub(crate) fn lock_directory(env: &Env, dir: &Path) -> anyhow::Result<()> {
    unsafe_recovery::lock(env, dir).with_context(|| match dir.is_dir() {
        true => "stop the node first, and give the directory that was its --data-dir",
        false => "there is no such directory",
    })
}

/// Returns the files of the only cluster that has a base backup, or of the cluster whose ID starts with
/// `wanted`.
fn select_cluster(place: &str, mut names: Vec<Name>, wanted: Option<&str>) -> anyhow::Result<Vec<Name>> {
    let mut clusters = BTreeMap::<String, Vec<&Name>>::new();
    for name in &names {
        clusters.entry(name.cluster.clone()).or_default().push(name);
    }
    clusters.retain(|_, files| files.iter().any(|name| name.is_backup()));
    ensure!(!clusters.is_empty(), "{place} holds no backup");

    let prefix = wanted.unwrap_or_default().trim().to_ascii_lowercase();
    let matching = Vec::from_iter(clusters.keys().filter(|cluster| cluster.starts_with(&prefix)));
    let [cluster] = matching[..] else {
        let lines = describe_clusters(&clusters);
        match wanted {
            None => bail!(
                "{place} holds backups of several clusters. Choose one (most recently written first):{lines}"
            ),
            Some(wanted) => {
                bail!("--cluster {wanted} does not name exactly one of the clusters in {place}:{lines}")
            }
        }
    };

    let cluster = cluster.clone();
    names.retain(|name| name.cluster == cluster);
    Ok(names)
}

/// A line for each cluster, the most recently written first.
fn describe_clusters(clusters: &BTreeMap<String, Vec<&Name>>) -> String {
    let format_time = |ms: Option<u64>| utc(ms.unwrap_or(0)).replace(".000", "");
    let mut lines = Vec::new();
    for (cluster, files) in clusters {
        let times = || files.iter().filter_map(|name| stamp_ms(&name.time));
        let first = format_time(times().min());
        let last = format_time(times().max());
        let count = files.iter().filter(|name| name.is_backup()).count();
        let line = format!("\n  --cluster {cluster}  written from {first} to {last}, {count} base backups");
        lines.push((times().max(), line));
    }

    lines.sort_unstable_by(|a, b| b.cmp(a));
    lines.into_iter().map(|(_, line)| line).collect()
}

/// The files of one chain, as point-in-time recovery reads them.
struct BackupFiles {
    store: Store,
    location: String,
    names: Vec<Name>,
    /// The files in `names` that only the head file mentions. A restore that needs one of them fails.
    missing: Vec<Name>,
    /// The files that the head file names.
    heads: Vec<Name>,
    complete_ms: Option<u64>,
    set_backs: Vec<Name>,
    log_start: Option<Name>,
    keys: Vec<PathBuf>,
    /// The unpacked copies of the most recently opened log file and base backup.
    unpacked_log: RefCell<Option<(Name, NamedTempFile)>>,
    unpacked_base: RefCell<Option<(Name, NamedTempFile)>>,
}

impl ArchiveStore for BackupFiles {
    fn names(&self) -> io::Result<Vec<Name>> {
        Ok(self.names.clone())
    }

    fn open(&self, name: &Name) -> io::Result<PathBuf> {
        let file = name.to_string();
        if self.missing.contains(name) {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("{} is missing", self.store.display_path(&file)),
            ));
        }
        if let Store::Directory(dir) = &self.store
            && name.packing == Packing::default()
        {
            return Ok(dir.join(file));
        }

        let unpacked = if name.is_backup() { &self.unpacked_base } else { &self.unpacked_log };
        let mut unpacked = unpacked.borrow_mut();
        // Free the disk space of the previous file first.
        unpacked.take_if(|(previous, _)| previous != name);
        if let Some((_, file)) = &*unpacked {
            return Ok(file.path().to_owned());
        }

        let mut out = tempfile::Builder::new().prefix("quorate-restore-").tempfile()?;
        let packed = self.store.read(&file).map_err(anyhow::Error::from);
        packed
            .and_then(|packed| unpack(packed, name.packing, &self.keys, out.as_file_mut()))
            .map_err(|error| io::Error::other(format!("{}: {error:#}", self.store.display_path(&file))))?;
        let path = out.path().to_owned();
        *unpacked = Some((name.clone(), out));
        Ok(path)
    }

    fn location(&self) -> String {
        self.location.clone()
    }

    fn log_start(&self) -> Option<Name> {
        self.log_start.clone()
    }

    fn set_backs(&self) -> &[Name] {
        &self.set_backs
    }

    fn complete_ms(&self) -> Option<u64> {
        self.complete_ms
    }

    fn last_upload_ms(&self) -> Option<u64> {
        stamp_ms(self.heads.iter().map(|name| &name.time).max()?)
    }

    fn has_unfinished_upload(&self) -> bool {
        let Some(head_time) = self.heads.iter().map(|name| &name.time).max() else { return false };
        let is_covered =
            |log: &Name| self.heads.iter().any(|it| it.shard == log.shard && it.last >= log.last);
        self.names.iter().any(|name| is_log(name) && name.time >= *head_time && !is_covered(name))
    }
}

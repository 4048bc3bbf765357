//! The contents of a backup location, derived from its file names.
//!
//! Besides the files that [`Name`] and [`crate::positions`] describe, a cluster has four kinds of metadata
//! files:
//!
//! - The *head* file names the newest base backup and the newest log file of each shard, one per line. It
//!   distinguishes an incomplete listing, or a location that has lost its newest files, from a cluster that
//!   has stopped writing. The [`Sizes`] may follow. With several logs, the line `complete MS` may end it: the
//!   files have every write from before that time, so a log that ends earlier was idle.
//! - An empty [`KeyMarker`] file records the public keys that a base backup is encrypted for, which the age
//!   format does not reveal.
//! - An empty *start* file names the base backup before which the log has expired. It distinguishes that from
//!   a loss of files.
//! - An empty *set-back marker* records that the clock has gone back to its time, after the log of a shard
//!   was shipped up to its index. An idle log has no other trace of that.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use anyhow::bail;
use quorate_replica::backup::log_archive::{Name, Packing};

use crate::store::Store;

const HEAD: &str = ".head";
const COMPLETE: &str = "complete ";
const START: &str = ".start";
const SET_BACK: &str = ".setback";
const HEAD_BYTES_MAX: u64 = 1 << 20;
/// The head file is read after the listing and may name a newer file. In that case the location is listed
/// again, up to this many times.
const LIST_ATTEMPTS: usize = 3;

/// `TIME.CLUSTER.LAST-TERM.FINGERPRINT.keys`. It is written before any file that is encrypted for these keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyMarker {
    pub(crate) base: Name,
    pub(crate) fingerprint: String,
}

impl KeyMarker {
    fn parse(file: &str) -> Option<Self> {
        let (base, fingerprint) = file.strip_suffix(".keys")?.rsplit_once('.')?;
        let base =
            Name { packing: Packing { zstd: true, age: true }, ..Name::parse(&format!("{base}.quorate"))? };
        Some(Self { base, fingerprint: fingerprint.to_owned() })
    }
}

impl fmt::Display for KeyMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Name { time, cluster, last, term, .. } = &self.base;
        write!(f, "{time}.{cluster}.{last}-{term}.{}.keys", self.fingerprint)
    }
}

/// The line `sizes BASE BYTES LOG_BYTES`: the sizes of a base backup and of the log after it when the head
/// file was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) base: Name,
    pub(crate) bytes: u64,
    pub(crate) log_bytes: u64,
}

impl Sizes {
    fn parse(line: &str) -> Option<Self> {
        let ["sizes", base, bytes, log_bytes] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Self {
            base: Name::parse(base)?,
            bytes: bytes.parse().ok()?,
            log_bytes: log_bytes.parse().ok()?,
        })
    }
}

/// The parsed file names of a backup location, checked against its head files.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Base backups, marks and log files, with their sizes.
    pub(crate) files: BTreeMap<Name, u64>,
    pub(crate) keys: Vec<KeyMarker>,
    /// The base backups that the start files name, without their packing.
    pub(crate) log_starts: Vec<Name>,
    /// The shard, position and time of each set-back marker.
    pub(crate) set_backs: Vec<Name>,
    /// Files that a head file names, but that are gone and not superseded by a newer file.
    pub(crate) missing: Vec<Name>,
    pub(crate) sizes: Vec<Sizes>,
    /// The files that the head files name.
    pub(crate) heads: Vec<Name>,
    /// The time up to which the log files are complete, by cluster ID.
    pub(crate) complete_ms: BTreeMap<String, u64>,
}

impl Listing {
    /// Lists the files of one cluster, or of all clusters.
    pub(crate) fn read(store: &Store, cluster: Option<&str>) -> anyhow::Result<Self> {
        let mut unlisted = Name::default();
        for _ in 0..LIST_ATTEMPTS {
            let files = store.files()?;
            let listing = Self::from_files(&files, cluster);
            let Heads { newest: heads, sizes, complete_ms } = listing.read_heads(store, &files, cluster)?;
            let mut missing = heads.clone();
            missing.retain(|name| !listing.has_or_supersedes(name));

            // A file counts as lost only if a direct read does not find it either.
            match first_existing(store, &missing)? {
                Some(name) => unlisted = name,
                None => return Ok(Self { missing, sizes, heads, complete_ms, ..listing }),
            }
        }
        bail!(
            "{} does not list {unlisted}, although that file exists: its listing is incomplete",
            store.display_path("")
        )
    }

    /// The highest name of a base backup, including those that only a key marker has.
    pub(crate) fn highest_base(&self) -> Option<&Name> {
        let begun = self.keys.iter().map(|marker| &marker.base);
        self.files.keys().filter(|name| name.is_backup()).chain(begun).max()
    }

    /// Reads the head file of one cluster, or of each cluster that has any of the `files`.
    fn read_heads(
        &self,
        store: &Store,
        files: &[(String, u64)],
        cluster: Option<&str>,
    ) -> anyhow::Result<Heads> {
        let clusters: BTreeSet<&str> = match cluster {
            Some(cluster) => [cluster].into(),
            None => {
                let with_head =
                    files.iter().filter_map(|(file, _)| file.trim_start_matches('.').strip_suffix(HEAD));
                with_head.chain(self.files.keys().map(|name| &*name.cluster)).collect()
            }
        };

        let mut heads = Heads::default();
        for cluster in clusters {
            // Backups that were copied here may have no head file.
            let file = head_name(store, cluster);
            let head = store.get(&file, HEAD_BYTES_MAX + 1)?.unwrap_or_default();
            anyhow::ensure!(
                head.len() as u64 <= HEAD_BYTES_MAX,
                "{} is larger than {HEAD_BYTES_MAX} bytes, so it is damaged. It has no data: delete it",
                store.display_path(&file)
            );

            let head = String::from_utf8_lossy(&head);
            heads.newest.extend(head.lines().filter_map(Name::parse));
            heads.sizes.extend(head.lines().filter_map(Sizes::parse));
            let complete_ms = head.lines().find_map(|line| line.strip_prefix(COMPLETE)?.parse().ok());
            heads.complete_ms.extend(complete_ms.map(|ms| (cluster.to_owned(), ms)));
        }
        Ok(heads)
    }

    /// Parses the names of `files`, and keeps those of one cluster or of all. Reads no head file.
    pub(crate) fn from_files(files: &[(String, u64)], cluster: Option<&str>) -> Self {
        let is_meant = |name: &Name| cluster.is_none_or(|cluster| name.cluster == cluster);
        let named =
            files.iter().filter_map(|(file, bytes)| Some((Name::parse(file).filter(is_meant)?, *bytes)));
        let keys =
            files.iter().filter_map(|(file, _)| KeyMarker::parse(file)).filter(|key| is_meant(&key.base));
        let starts = files.iter().filter_map(|(file, _)| file.strip_suffix(START));
        let starts = starts.filter_map(|base| Name::parse(&format!("{base}.quorate")).filter(is_meant));
        let set_backs = files.iter().filter_map(|(file, _)| parse_set_back(file).filter(is_meant));
        Self {
            files: named.collect(),
            keys: keys.collect(),
            set_backs: set_backs.collect(),
            log_starts: starts.collect(),
            ..Self::default()
        }
    }

    /// Whether the listing has this file, or another one of its shard that reaches as far. A head file may be
    /// stale, and name a file that has expired.
    fn has_or_supersedes(&self, name: &Name) -> bool {
        let from = Name { shard: name.shard, last: name.last, ..Name::default() };
        let later = self.files.range(from..).map(|(other, _)| other).take_while(|it| it.shard == name.shard);
        let mut later = later.filter(|other| other.cluster == name.cluster);
        if name.is_backup() {
            // No log file replaces a base backup.
            later.any(|other| other.is_backup() && other >= name)
        } else {
            later.next().is_some()
        }
    }
}

/// The contents of one or more head files.
#[derive(Default)]
struct Heads {
    newest: Vec<Name>,
    sizes: Vec<Sizes>,
    complete_ms: BTreeMap<String, u64>,
}

/// Reads each of these files, and returns the first one that exists.
fn first_existing(store: &Store, names: &[Name]) -> anyhow::Result<Option<Name>> {
    let mut first = None;
    for name in names {
        let exists = store.get(&name.to_string(), 1)?.is_some();
        if exists && first.is_none() {
            first = Some(name.clone());
        }
    }
    Ok(first)
}

/// `TIME.CLUSTER.LAST-TERM.start`
pub(crate) fn start_name(Name { time, cluster, last, term, .. }: &Name) -> String {
    format!("{time}.{cluster}.{last}-{term}{START}")
}

/// `TIME.CLUSTER.shardN.LAST-TERM.setback`
pub(crate) fn set_back_name(Name { time, cluster, shard, last, term, .. }: &Name) -> String {
    format!("{time}.{cluster}.shard{shard}.{last}-{term}{SET_BACK}")
}

fn parse_set_back(file: &str) -> Option<Name> {
    let [time, cluster, shard, end] = file.strip_suffix(SET_BACK)?.split('.').collect::<Vec<_>>()[..] else {
        return None;
    };
    let shard = shard.strip_prefix("shard")?.parse().ok()?;
    Some(Name { shard, ..Name::parse(&format!("{time}.{cluster}.{end}.quorate"))? })
}

fn head_name(store: &Store, cluster: &str) -> String {
    store.hidden_name(&format!("{cluster}{HEAD}"))
}

/// The files that the head file of a cluster names.
pub(crate) fn read_head(store: &Store, cluster: &str) -> anyhow::Result<Vec<Name>> {
    Ok(Listing::default().read_heads(store, &[], Some(cluster))?.newest)
}

/// Replaces the head file. A permission error is ignored: the credentials may forbid overwriting, and a stale
/// head only detects fewer losses.
pub(crate) fn write_head(
    store: &Store,
    newest: &[&Name],
    sizes: Option<Sizes>,
    complete_ms: Option<u64>,
) -> anyhow::Result<()> {
    let Some(first) = newest.first() else { return Ok(()) };
    let sizes = sizes.map(|Sizes { base, bytes, log_bytes }| format!("sizes {base} {bytes} {log_bytes}"));
    let complete = complete_ms.map(|ms| format!("{COMPLETE}{ms}"));
    let lines: Vec<String> = newest.iter().map(ToString::to_string).chain(sizes).chain(complete).collect();

    let is_denied = |error: &anyhow::Error| {
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    match store.put(&head_name(store, &first.cluster), lines.join("\n").as_bytes()) {
        Err(error) if !is_denied(&error) => Err(error),
        _ => Ok(()),
    }
}

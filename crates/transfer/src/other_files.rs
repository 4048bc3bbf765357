//! Finds the files beside the input of an import that may have other data.
//!
//! Redis loads either its AOF or its RDB file, as `appendonly` says, and leaves the other in place. The files
//! do not tell which: a server with a current AOF also saves RDB files, and copying changes the modification
//! times. The importer therefore reads what it was given, and names the rest.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::aof::manifest::{Files, directory_of, file_name, manifests};

/// The most entries of a directory that are examined.
const ENTRIES_MAX: usize = 10_000;
/// Files whose modification times are closer than this may have been copied together, in any order.
const SAME_AGE: Duration = Duration::from_secs(1);

/// The lines for the operator about the files beside these.
pub(crate) fn notes(files: &Files) -> Vec<String> {
    let (inputs, is_aof) = match files {
        Files::Single(file) => {
            (std::slice::from_ref(file), file.is_commands() || file.has_flag("aof-preamble"))
        }
        Files::MultiPart(files) => (&files[..], true),
    };
    let paths: Vec<PathBuf> = inputs.iter().filter_map(|file| file.path.clone()).collect();
    let Some(directory) = paths.first().map(|path| directory_of(path)) else { return Vec::new() };
    let mut beside = entries(directory);
    if let (Files::MultiPart(_), Some(parent)) = (files, directory.parent()) {
        beside.extend(entries(parent));
    }
    beside.retain(|path| !paths.contains(path));
    let others = beside
        .iter()
        .filter_map(|path| Some((if is_aof { modified(path, ".rdb") } else { aof_modified(path) }?, path)));
    let own = paths.iter().filter_map(|path| path.metadata().ok()?.modified().ok()).max();
    let other = others.max().zip(own).map(|((time, path), own)| describe(path, is_aof, time, own));
    let cluster = beside.iter().find(|path| is_cluster_state(path)).map(|path| {
        format!(
            "WARNING: {} belongs to a node of a Redis Cluster, whose files have only the keys of its own \
             slots. Import the files of the other primaries with --merge",
            path.display()
        )
    });
    other.into_iter().chain(cluster).collect()
}

fn describe(other: &Path, imports_aof: bool, time: SystemTime, own: SystemTime) -> String {
    let (kind, imported, appendonly) =
        if imports_aof { ("RDB file", "AOF", "no") } else { ("AOF", "RDB file", "yes") };
    let (level, age) = match time.duration_since(own).map_err(|older| older.duration()) {
        Ok(by) if by > SAME_AGE => ("WARNING", format!("{} s newer than", by.as_secs())),
        Err(by) if by > SAME_AGE => ("note", format!("{} s older than", by.as_secs())),
        _ => ("WARNING", "as new as".to_owned()),
    };
    format!(
        "{level}: the {kind} {} is {age} the {imported}, and is not imported. If the server ran with \
         `appendonly {appendonly}`, it has the current data: import it instead",
        other.display()
    )
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.take(ENTRIES_MAX).map(|entry| entry.path()).collect()
}

/// The modification time of a file with this extension, unless it is temporary or the base of an AOF.
fn modified(path: &Path, extension: &str) -> Option<SystemTime> {
    let name = file_name(path);
    let is_data = name.trim_end_matches(".gz").ends_with(extension)
        && !name.starts_with("temp-")
        && !name.contains(".base.");
    is_data.then(|| path.metadata().ok()?.modified().ok())?
}

/// The time of the last write to an AOF, which is a file or a directory with a manifest.
fn aof_modified(path: &Path) -> Option<SystemTime> {
    match manifests(path) {
        Ok(found) if found.is_empty() => None,
        Ok(_) => entries(path).iter().filter_map(|part| modified(part, ".aof")).max(),
        Err(_) => modified(path, ".aof"),
    }
}

/// Whether a file has one of the usual names of `cluster-config-file`.
fn is_cluster_state(path: &Path) -> bool {
    file_name(path).starts_with("nodes") && path.extension().is_some_and(|extension| extension == "conf")
}

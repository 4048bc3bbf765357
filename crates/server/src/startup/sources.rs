//! Records where a node's cluster-wide settings come from. This decides whether a restart applies a changed
//! value.

use std::fs;
use std::path::Path;

use quorate_cluster::config::{Scope, find};
use quorate_session::Sources;

use super::flags;

/// The name of the cluster secret in `--keep`.
pub(crate) const CLUSTER_SECRET: &str = "cluster-secret";

/// Parses one name of `--keep`.
pub(crate) fn parse_kept(name: &str) -> Result<&'static str, String> {
    match find(name) {
        Some(parameter) if parameter.scope == Scope::Cluster => Ok(parameter.name),
        _ if name == CLUSTER_SECRET => Ok(CLUSTER_SECRET),
        _ => Err(format!("it is neither a cluster-wide parameter nor {CLUSTER_SECRET}")),
    }
}

/// Must be called before the node starts, because every start rewrites the `identity` file.
pub(crate) fn of(command: &flags::Server, data_dir: &Path) -> Sources {
    let set = command.set.iter().filter_map(|pair| find(pair.split('=').next()?.trim()));
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
    let times = command.config.as_deref().and_then(modified).zip(modified(&data_dir.join("identity")));
    Sources {
        command_line: set.map(|parameter| parameter.name).chain(command.shards.map(|_| "shards")).collect(),
        kept: command.keep.clone(),
        is_file_newer: times.is_some_and(|(file, start)| file > start),
    }
}

//! `cluster.json`: describes the nodes of `quorate dev`, for scripts and for its own next start.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a file of the subcommand, not of a node: it needs no env"
)]

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context;
use serde::{Deserialize, Serialize};

/// Written once every node serves, and renamed when the nodes stop.
const FILE: &str = "cluster.json";
/// The name of the file while the nodes are down or starting, so that a script that waits for `cluster.json`
/// sees no stale data.
const LAST: &str = "cluster.last.json";

/// The nodes of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    /// Sorted by ID.
    pub(crate) nodes: Vec<NodeEntry>,
}

/// One node of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeEntry {
    /// The node ID.
    pub(crate) id: u64,
    /// The client address.
    pub(crate) addr: String,
    /// The HTTP address.
    pub(crate) http: String,
    /// The process ID.
    pub(crate) pid: u32,
    /// The absolute path of the data directory.
    pub(crate) data_dir: PathBuf,
    /// The command line that restarts the node.
    pub(crate) argv: Vec<String>,
}

/// Reads the current file, or else that of the last run. Returns `None` if there is neither.
pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<ClusterFile>> {
    for path in [dir.join(FILE), dir.join(LAST)] {
        match fs::read(&path) {
            Ok(bytes) => {
                return serde_json::from_slice(&bytes).map(Some).with_context(|| {
                    format!(
                        "{} is damaged: remove it, and pass the same --nodes and --port as before",
                        path.display()
                    )
                });
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        }
    }
    Ok(None)
}

/// Renames the file before the nodes start and when they stop. [`read`] still finds it.
pub(crate) fn retire(dir: &Path) -> anyhow::Result<()> {
    let path = dir.join(FILE);
    match fs::rename(&path, dir.join(LAST)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| path.display().to_string())
        }
        _ => Ok(()),
    }
}

/// Writes the file atomically.
pub(crate) fn write(dir: &Path, cluster: &ClusterFile) -> anyhow::Result<()> {
    let path = dir.join(FILE);
    let write = || -> io::Result<()> {
        let file = tempfile::NamedTempFile::with_prefix_in(".cluster-", dir)?;
        serde_json::to_writer_pretty(&file, cluster)?;
        file.persist(&path)?;
        Ok(())
    };
    write().with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> ClusterFile {
        ClusterFile {
            nodes: vec![NodeEntry {
                id: 1,
                addr: "127.0.0.1:7001".into(),
                http: "127.0.0.1:10001".into(),
                pid: 123,
                data_dir: "/d/node-1".into(),
                argv: vec!["quorate".into(), "server".into()],
            }],
        }
    }

    #[test]
    fn the_form_is_the_documented_one() {
        assert_eq!(
            serde_json::to_string(&cluster()).unwrap(),
            r#"{"nodes":[{"id":1,"addr":"127.0.0.1:7001","http":"127.0.0.1:10001","pid":123,"data_dir":"/d/node-1","argv":["quorate","server"]}]}"#
        );
    }

    #[test]
    fn a_retired_file_is_remembered_but_not_left_lying() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        retire(dir.path()).unwrap();
        write(dir.path(), &cluster()).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(cluster()));
        retire(dir.path()).unwrap();
        assert!(!dir.path().join(FILE).exists());
        // A start that fails before it rewrites the file loses nothing.
        retire(dir.path()).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(cluster()));
    }

    #[test]
    fn a_damaged_file_is_not_taken_for_none() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"{\"nodes\":[{").unwrap();
        assert!(read(dir.path()).unwrap_err().to_string().contains("damaged"));
    }
}

//! Resolves the relative paths of a Redis configuration file: the log file, the Unix socket and the cluster
//! secret.
//!
//! They are relative to `dir`, as in Redis. Released versions resolved them against the working directory,
//! and a node that has used that location keeps it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quorate_cluster::config::{Config, Source};
use rustix::fs::{Access, access};

/// An empty marker file in the data directory, present if the socket is relative to `dir`. A node removes its
/// socket when it stops, so the next start has no other way to know where the socket was.
const SOCKET_IN_DIR: &str = "socket-in-dir";

/// Resolves the paths. `dir` is the value in the file, and `data_dir` is the effective one. Returns warnings
/// for the operator.
pub(super) fn resolve(config: &Config, dir: &Path, data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut notes = Vec::new();
    for name in ["logfile", "unixsocket", "cluster-secret-file"] {
        let path = PathBuf::from(config.get(name).unwrap_or_default());
        if config.source(name) != Source::RedisFile || path.is_absolute() || path.as_os_str().is_empty() {
            continue;
        }
        let in_dir = if name == "cluster-secret-file" { dir } else { data_dir }.join(&path);
        let stays = match name {
            "logfile" => path.exists() && !in_dir.exists() || only_cwd_has_parent(&path, data_dir),
            "unixsocket" => had_socket_in_cwd(&path, data_dir) || only_cwd_has_parent(&path, data_dir),
            _ => path.exists(),
        };
        if !stays {
            config.set_at_start(name, &in_dir.display().to_string())?;
        } else if fs::canonicalize(".").ok() != fs::canonicalize(data_dir).ok() {
            notes.push(format!(
                "{name} {} is in the working directory, not in dir as with Redis: use an absolute path to \
                 choose the location",
                path.display()
            ));
        }
    }
    Ok(notes)
}

/// Creates the marker file if the socket is in the data directory, which must exist.
pub(crate) fn record_socket(config: &Config, data_dir: &Path) -> anyhow::Result<()> {
    let (socket, marker) = (std::path::absolute(&*config.unixsocket()), data_dir.join(SOCKET_IN_DIR));
    if socket.is_ok_and(|socket| socket.starts_with(data_dir)) && !marker.exists() {
        fs::write(&marker, b"").with_context(|| format!("cannot write {}", marker.display()))?;
    }
    Ok(())
}

fn had_socket_in_cwd(path: &Path, data_dir: &Path) -> bool {
    data_dir.join("identity").exists()
        && !data_dir.join(SOCKET_IN_DIR).exists()
        && access(Path::new(".").join(path.parent().unwrap_or(path)), Access::WRITE_OK).is_ok()
}

fn only_cwd_has_parent(path: &Path, data_dir: &Path) -> bool {
    // The data directory itself may not exist yet.
    let is_subdirectory = |parent: &&Path| parent.file_name().is_some();
    path.parent()
        .filter(is_subdirectory)
        .is_some_and(|parent| parent.is_dir() && !data_dir.join(parent).is_dir())
}

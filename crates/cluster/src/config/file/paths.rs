//! Resolves relative paths in a Redis configuration file.
//!
//! Redis changes its working directory at a `dir` line, so relative paths are resolved against that
//! directory. Released versions of Quorate used the working directory of the process, which remains the
//! fallback.

use std::path::{Path, PathBuf};

use super::Files;

/// Parameters that name a certificate, a key or a directory of certificates.
pub(in crate::config) const TLS_PATHS: &[&str] = &[
    "tls-ca-cert-dir",
    "tls-ca-cert-file",
    "tls-cert-file",
    "tls-client-cert-file",
    "tls-client-key-file",
    "tls-key-file",
];

/// The files that a path or pattern resolves to.
pub(super) struct Resolved {
    pub(super) paths: Vec<PathBuf>,
    /// A note for the operator, if Redis or a released version would read different files.
    pub(super) note: Option<String>,
}

/// Resolves `pattern`, which may have wildcards. A path without wildcards is returned even if it does not
/// exist.
pub(super) fn find(files: &dyn Files, dir: Option<&Path>, pattern: &str) -> Result<Resolved, String> {
    let has_wildcard = pattern.contains(['*', '?', '[']);
    if !has_wildcard {
        return Ok(literal(files, dir, pattern));
    }
    let Some(dir) = dir.filter(|_| Path::new(pattern).is_relative()) else {
        return Ok(Resolved { paths: files.glob(Path::new(""), pattern)?, note: None });
    };
    // The working directory of a service is often unreadable.
    let in_cwd = files.glob(Path::new(""), pattern).unwrap_or_default();
    Ok(choose(files, dir, files.glob(dir, pattern)?, in_cwd))
}

/// Resolves a path without wildcards. The result has exactly one path.
pub(super) fn literal(files: &dyn Files, dir: Option<&Path>, path: &str) -> Resolved {
    let Some(dir) = dir.filter(|_| !path.is_empty() && Path::new(path).is_relative()) else {
        return Resolved { paths: vec![path.into()], note: None };
    };
    let existing = |path: PathBuf| Vec::from_iter(files.canonical(&path).map(|_| path));
    let mut found = choose(files, dir, existing(dir.join(path)), existing(path.into()));
    if found.paths.is_empty() {
        found.paths.push(dir.join(path));
    }
    found
}

/// Resolves `path` for a node whose Redis configuration file has the line `dir DIR`.
#[must_use]
pub fn locate(files: &dyn Files, dir: &Path, path: &str) -> String {
    literal(files, Some(dir), path).paths[0].display().to_string()
}

fn choose(files: &dyn Files, dir: &Path, in_dir: Vec<PathBuf>, in_cwd: Vec<PathBuf>) -> Resolved {
    let real = |paths: &[PathBuf]| paths.iter().map(|path| files.canonical(path)).collect::<Vec<_>>();
    let dir = dir.display();
    if in_cwd.is_empty() || real(&in_cwd) == real(&in_dir) {
        Resolved { paths: in_dir, note: None }
    } else if in_dir.is_empty() {
        let note = format!("not found in {dir}, where Redis looks: read from the working directory");
        Resolved { paths: in_cwd, note: Some(note) }
    } else {
        let note = format!("read from {dir}, as Redis does; the match in the working directory is not read");
        Resolved { paths: in_dir, note: Some(note) }
    }
}

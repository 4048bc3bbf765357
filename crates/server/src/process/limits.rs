//! The limit on open files (`RLIMIT_NOFILE`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the node itself: log, snapshots, listeners, and the cluster bus with its
/// unauthenticated connections.
const RESERVED_FILES: u64 = 512;
/// Extra descriptors to request, because each shard has its own connections to each other node.
const SHARD_FILES: u64 = 2048;

/// The reserve under a limit of `limit` descriptors. It is at most half of them.
fn reserved_files(limit: u64) -> u64 {
    RESERVED_FILES.min(limit / 2)
}

/// The number of clients for which there are descriptors. More are refused, because the node stops if the log
/// cannot open a new file.
pub(crate) fn clients_max() -> usize {
    let files = getrlimit(Resource::Nofile).current;
    files.map_or(usize::MAX, |files| usize::try_from(files - reserved_files(files)).unwrap_or(usize::MAX))
}

/// Raises the limit so that `maxclients` connections fit. Returns a warning for the operator if they do not.
pub(crate) fn raise_open_files(maxclients: usize) -> Option<String> {
    let wanted = u64::try_from(maxclients).unwrap_or(u64::MAX).saturating_add(RESERVED_FILES);
    let preferred = wanted.saturating_add(SHARD_FILES);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `None` means unlimited.
    if current.is_none_or(|current| current >= preferred) {
        return None;
    }
    let target = maximum.map_or(preferred, |maximum| maximum.min(preferred));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum });
    if raised.is_ok() && target >= wanted {
        return None;
    }
    Some(format!(
        "maxclients {maxclients} needs {wanted} open files, but the limit is {target}: only {} clients can \
         connect. Raise the limit (ulimit -n) or lower maxclients",
        clients_max()
    ))
}

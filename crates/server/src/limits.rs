//! Limits that the operating system puts on the process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files a node needs besides its clients': log, snapshots, listeners, the bus and those that knock at its door.
const FILES_OF_THE_NODE: u64 = 512;
/// Each further shard has connections of its own to each other node. These are asked for on top.
const FILES_OF_SHARDS: u64 = 2048;

/// Those of a process that may open `limit`: half of them, if that is fewer.
fn files_of_the_node(limit: u64) -> u64 {
    FILES_OF_THE_NODE.min(limit / 2)
}

/// For how many clients there are files. More are not let in: the log needs a new one now and then, and ends the node if it gets none.
pub(crate) fn clients_max() -> usize {
    let files = getrlimit(Resource::Nofile).current;
    files.map_or(usize::MAX, |files| usize::try_from(files - files_of_the_node(files)).unwrap_or(usize::MAX))
}

/// Raises the limit of open files so that `maxclients` fit; the answer is what to tell the operator if they do not.
pub(crate) fn raise_open_files(maxclients: usize) -> Option<String> {
    let wanted = u64::try_from(maxclients).unwrap_or(u64::MAX).saturating_add(FILES_OF_THE_NODE);
    let gladly = wanted.saturating_add(FILES_OF_SHARDS);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // None is no limit.
    if current.is_none_or(|current| current >= gladly) {
        return None;
    }
    let target = maximum.map_or(gladly, |maximum| maximum.min(gladly));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum });
    if raised.is_ok() && target >= wanted {
        return None;
    }
    Some(format!(
        "maxclients {maxclients} needs {wanted} open files, and the limit is {target}: {} clients are let in. Raise it \
         (ulimit -n), or lower maxclients",
        clients_max()
    ))
}

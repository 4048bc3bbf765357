//! The limit on open files (`RLIMIT_NOFILE`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the node itself: log, snapshots, listeners, and the cluster bus with its
/// unauthenticated connections.
const RESERVED_FILES: u64 = 512;
/// Extra descriptors to request, because each shard has its own connections to each other node.
const SHARD_FILES: u64 = 2048;
/// The listeners that perform TLS handshakes: the TLS port and the cluster bus.
const TLS_LISTENERS: u64 = 2;
/// The handshakes of one listener get one in this many descriptors.
const HANDSHAKE_SHARE: u64 = 32;
/// The most concurrent handshakes of one listener.
const HANDSHAKES_MAX: u64 = 1024;

/// The concurrent TLS handshakes of one listener under a limit of `limit` descriptors.
fn handshakes(limit: u64) -> u64 {
    (limit / HANDSHAKE_SHARE).clamp(1, HANDSHAKES_MAX)
}

/// The reserve under a limit of `limit` descriptors. It is at most half of them.
fn reserved_files(limit: u64) -> u64 {
    (RESERVED_FILES + TLS_LISTENERS * handshakes(limit)).min(limit / 2)
}

/// A limit that leaves descriptors for this many clients.
fn files_for(clients: u64) -> u64 {
    let without_handshakes = clients.saturating_add(RESERVED_FILES);
    let for_handshakes = without_handshakes.div_ceil(HANDSHAKE_SHARE / TLS_LISTENERS - 1);
    without_handshakes.saturating_add(for_handshakes.min(TLS_LISTENERS * HANDSHAKES_MAX))
}

/// The number of concurrent TLS handshakes for which each listener has descriptors.
pub(crate) fn handshakes_max() -> usize {
    handshakes(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)) as usize
}

/// The number of clients for which there are descriptors. More are refused, because the node stops if the log
/// cannot open a new file.
pub(crate) fn clients_max() -> usize {
    let files = getrlimit(Resource::Nofile).current;
    files.map_or(usize::MAX, |files| usize::try_from(files - reserved_files(files)).unwrap_or(usize::MAX))
}

/// Raises the limit so that `maxclients` connections fit. Returns a warning for the operator if they do not.
pub(crate) fn raise_open_files(maxclients: usize) -> Option<String> {
    let wanted = files_for(u64::try_from(maxclients).unwrap_or(u64::MAX));
    let preferred = wanted.saturating_add(SHARD_FILES);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `None` means unlimited.
    if current.is_none_or(|current| current >= preferred) {
        return None;
    }
    let target = maximum.map_or(preferred, |maximum| maximum.min(preferred));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum });
    if raised.is_ok() && clients_max() >= maxclients {
        return None;
    }
    Some(format!(
        "maxclients {maxclients} needs {wanted} open files, but the limit is {target}: only {} clients can \
         connect. Raise the limit (ulimit -n) or lower maxclients",
        clients_max()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_leave_most_of_the_reserve_and_all_descriptors_of_clients() {
        for clients in (0..100_000).step_by(7) {
            let limit = files_for(clients);
            assert!(limit - reserved_files(limit) >= clients, "{clients} clients");

            let others = reserved_files(limit) - TLS_LISTENERS * handshakes(limit);
            assert!(others >= RESERVED_FILES.min(limit / 2) * 7 / 8, "a limit of {limit}");
        }
    }
}

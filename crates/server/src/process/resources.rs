//! The memory and CPUs that are available to this process.
//!
//! The available memory is the minimum of the host's memory and the cgroup limits. A cgroup also limits its
//! descendants, so every cgroup up to the root counts. In a container, `/proc/self/cgroup` may show the
//! host's path although only its last element is mounted. The root is then the container's own cgroup.
#![allow(clippy::disallowed_methods, reason = "reads /proc and /sys about the host")]

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// The default of `queue-memory-limit`, the memory for commands and replies in flight. It follows
/// `host-memory`, unless that is 0.
pub(crate) fn default_queue_memory(configured_host_memory: u64) -> usize {
    share_for_queues(
        Some(configured_host_memory).filter(|bytes| *bytes > 0).or_else(host_memory).unwrap_or(0),
    )
}

/// The default of `host-memory`.
pub(crate) fn host_memory() -> Option<u64> {
    // A resource limit also counts stacks, and memory that the allocator has only reserved.
    let limits =
        [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current.map(|bytes| bytes / 4 * 3));
    let machine = Some(memory_bytes(Path::new("/"))).filter(|bytes| *bytes > 0);
    limits.into_iter().chain([machine]).flatten().min()
}

/// What INFO says about this binary and its host.
pub(crate) fn program() -> quorate_session::Program {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    quorate_session::Program {
        path: std::env::current_exe().unwrap_or_default().display().to_string(),
        commit: env!("QUORATE_VERSION").split(['(', ')']).nth(1),
        os: format!("Linux {} {}", release.trim(), std::env::consts::ARCH),
        is_supervised: std::env::var_os("NOTIFY_SOCKET").is_some(),
    }
}

/// The default number of threads that serve connections. More than 8 would only wait for the thread that
/// executes commands.
pub(crate) fn default_cores() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().min(8))
}

/// The most I/O threads of a node with `cores`. On two cores, the second one is needed by the disk threads
/// and the kernel's network code, and an I/O thread slows most commands. There it must be asked for.
pub(crate) fn io_threads(cores: usize, is_requested: bool) -> usize {
    if cores > 2 || is_requested { cores - 1 } else { 0 }
}

/// 25 % of the memory, because it comes on top of the data, whose size may be unlimited. But at least 1 GB,
/// so that values of the maximum size (512 MB) can be in flight, as far as half of the memory allows.
fn share_for_queues(machine: u64) -> usize {
    const WANTED: u64 = 1 << 30;
    // 0 means unknown.
    let most = if machine == 0 { WANTED } else { machine / 2 };
    usize::try_from((machine / 4).max(WANTED.min(most))).unwrap_or(usize::MAX)
}

/// The bytes of memory that this process may use, or 0 if unknown. `root` is `/` except in tests.
fn memory_bytes(root: &Path) -> u64 {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let meminfo = read("proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes: Option<u64> = total.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    let mut limits: Vec<u64> = kilobytes.map(|kilobytes| kilobytes * 1024).into_iter().collect();
    // A line is `0::/path` with cgroup v2, and `4:memory:/path` with cgroup v1.
    for line in read("proc/self/cgroup").lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(kinds), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (dir, file) = match kinds {
            "" => ("sys/fs/cgroup", "memory.max"),
            kinds if kinds.split(',').any(|kind| kind == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let limit = |group: &Path| {
            fs::read_to_string(root.join(dir).join(group).join(file)).ok()?.trim().parse::<u64>().ok()
        };
        limits.extend(groups.filter_map(limit));
    }
    limits.into_iter().min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    #[test]
    fn the_smallest_cgroup_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(memory_bytes(root.path()), 0);
        write("proc/meminfo", "MemTotal:       16777216 kB\nMemFree: 1 kB\n");
        assert_eq!(memory_bytes(root.path()), 16 * GB);
        write("proc/self/cgroup", "4:cpu,memory:/a/b\n0::/system.slice/quorate.service\n");
        write("sys/fs/cgroup/system.slice/quorate.service/memory.max", "max\n");
        assert_eq!(memory_bytes(root.path()), 16 * GB);
        write("sys/fs/cgroup/system.slice/memory.max", "4294967296\n");
        assert_eq!(memory_bytes(root.path()), 4 * GB);
        // A container sees its own cgroup as the root.
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n");
        assert_eq!(memory_bytes(root.path()), GB);
    }

    #[test]
    fn two_cores_have_an_io_thread_only_on_request() {
        assert_eq!([1, 2, 3, 8].map(|cores| io_threads(cores, false)), [0, 0, 2, 7]);
        assert_eq!([1, 2, 3, 8].map(|cores| io_threads(cores, true)), [0, 1, 2, 7]);
    }

    #[test]
    fn queues_leave_memory_for_data() {
        let shares = [0, GB, 2 * GB, 3 * GB, 8 * GB].map(|bytes| share_for_queues(bytes) as u64);
        assert_eq!(shares, [GB, GB / 2, GB, GB, 2 * GB]);
    }
}

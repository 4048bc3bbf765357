//! Damage to the data directory of a node that is down.

use quorate_sim::{DiskFaults, SimCluster};

use super::DATA;

/// The disk of a node.
pub(crate) fn disk(cluster: &mut SimCluster, n: usize) -> DiskFaults {
    let machine = cluster.machine(n);
    cluster.world().disk(machine)
}

/// Turns one to three bits around in one of the files, where there is something. Says where.
pub(crate) fn flip_bits(cluster: &mut SimCluster, n: usize) -> Vec<String> {
    let disk = disk(cluster, n);
    let rng = cluster.world().rng();
    let dir = [DATA, "data/log", "data/log", "data/snapshots"][rng.usize(..4)];
    let files: Vec<String> = disk.list(dir).iter().map(|name| format!("{dir}/{name}")).collect();
    let files: Vec<_> = files.into_iter().filter_map(|path| Some((disk.read(&path).ok()?, path))).collect();
    let files: Vec<_> = files.iter().filter(|(bytes, _)| bytes.iter().any(|b| *b != 0)).collect();
    if files.is_empty() {
        return Vec::new();
    }
    let (bytes, path) = files[rng.usize(..files.len())];
    let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    // The end of a file is where the newest is, and the beginning is what all else hangs on.
    let window = match rng.u8(..4) {
        0 => &written[..written.len().min(200)],
        1 => &written[written.len().saturating_sub(200)..],
        _ => &written[..],
    };
    let flips = rng.usize(1..=3);
    let mut said = Vec::new();
    for _ in 0..flips {
        let (at, bit) = (window[rng.usize(..window.len())], rng.u8(..8));
        disk.flip_bit(path, at as u64, bit).expect("the byte is there");
        said.push(format!("bit {bit} of byte {at} of {path} on node {n} turns around"));
    }
    said
}

/// The files of a node's log, with their paths.
fn log_files(cluster: &mut SimCluster, n: usize) -> Vec<(String, Vec<u8>)> {
    let disk = disk(cluster, n);
    let paths = disk.list("data/log").into_iter().map(|name| format!("data/log/{name}"));
    paths.filter_map(|path| Some((path.clone(), disk.read(&path).ok()?.to_vec()))).collect()
}

/// Flips a bit in a command in the log of node `n` that the log of node `good` has too. Says where.
pub(crate) fn flip_copied_bit(cluster: &mut SimCluster, n: usize, good: usize) -> Option<String> {
    // The start of a unique write's key, after its length.
    const COMMAND: &[u8] = b"u:";
    let (mut files, copies) = (log_files(cluster, n), log_files(cluster, good));
    cluster.world().rng().shuffle(&mut files);
    let (path, bytes) = files.iter().find(|(_, bytes)| memchr::memmem::find(bytes, COMMAND).is_some())?;
    let at = cluster.world().rng().choice(Vec::from_iter(memchr::memmem::find_iter(bytes, COMMAND)))?;
    let text =
        bytes.get(at.checked_sub(4)?..at + 12).filter(|text| text[..3].eq_ignore_ascii_case(b"SET"))?;
    copies.iter().find_map(|(_, copy)| memchr::memmem::find(copy, text))?;
    disk(cluster, n).flip_bit(path, at as u64, 0).expect("the byte is there");
    Some(format!("a bit of byte {at} of {path} on node {n} flips"))
}

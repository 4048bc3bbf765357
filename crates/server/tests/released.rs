//! Replays logs that released versions wrote. The digests of all effects and replies must equal those that
//! the released binary computed (R85). `tests/golden/make.py` generated the data directories.

#![allow(clippy::disallowed_methods, reason = "a test, not a node: nothing here is simulated")]

use std::path::Path;
use std::process::Command;

use quorate_env::real;
use quorate_replica::recovery::point_in_time::Replay;

/// A host that ignores all events.
struct NullHost;

impl quorate_keyspace::Host for NullHost {}

#[test]
fn logs_of_released_versions_replay_to_the_same_digests() {
    let env = real::env().expect("the disk threads start");
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let versions =
        golden.read_dir().expect("tests/golden exists").map(|entry| entry.expect("it can be read").path());
    let archives: Vec<_> = versions
        .filter_map(|version| version.read_dir().ok())
        .flatten()
        .map(|archive| archive.expect("it can be read").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "xz"))
        .collect();
    assert!(archives.len() >= 4, "{archives:?}");
    for archive in archives {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let unpack = ["-m", "tarfile", "-e"];
        let done = Command::new("python3").args(unpack).arg(&archive).arg(dir.path()).status();
        assert!(done.expect("python3 is installed").success(), "{}", archive.display());
        let facts = std::fs::read(dir.path().join("facts.json")).expect("facts.json exists");
        let facts: serde_json::Value = serde_json::from_slice(&facts).expect("JSON");
        let mut checked = 0;
        for node in 1.. {
            let data = dir.path().join(format!("node{node}"));
            if !data.exists() {
                break;
            }
            let mut replay = Replay::open(&env, &data).expect("the data directory opens");
            while replay.keyspace().index() < facts["digest"][0].as_u64().expect("a number") {
                assert!(
                    replay.next(&mut NullHost).expect("it can be read").is_some(),
                    "{}",
                    archive.display()
                );
            }
            let (digest, full) = (replay.keyspace().digest(), replay.keyspace().content_digest());
            assert_eq!(facts["digest"][1], format!("{digest:016x}"), "{} node {node}", archive.display());
            assert_eq!(facts["full digest"], format!("{full:032x}"), "{} node {node}", archive.display());
            checked += 1;
        }
        assert!(checked > 0, "{} has no node", archive.display());
    }
}

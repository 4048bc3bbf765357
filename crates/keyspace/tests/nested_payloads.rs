//! The commands that `\0share` nests in a log entry. Replicas of different releases must treat them alike.

use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::{Restore, TxnId};

use crate::replica::Replica;

fn commands() -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.command(0, &[b"SET", b"k", b"nested"]);
    batch
}

fn share(replica: &mut Replica, payload: &[u8]) -> String {
    replica.run_args(0, &[b"\0share", &TxnId { node: 1, start: 1, n: 1 }.to_bytes(), payload])
}

#[test]
fn a_pipeline_is_prepared_at_every_version_with_shared_locks() {
    let of_release_0_2 = commands().finish(&Header { semantics: 8, ..Header::default() });
    for level in 7..=SEMANTICS {
        for payload in [&commands().finish_alone(), &of_release_0_2] {
            assert_eq!(share(&mut Replica::at_level(level, 1), payload), "+HELD", "version {level}");
        }
    }
}

#[test]
fn a_header_that_an_older_replica_cannot_parse_is_refused() {
    let payload = commands().finish(&Header { semantics: SEMANTICS, ..Header::default() });
    for level in 7..SEMANTICS {
        assert_eq!(share(&mut Replica::at_level(level, 1), &payload), "+UNFIT", "version {level}");
    }
}

#[test]
fn a_snapshot_with_unreadable_prepared_commands_is_refused() {
    let (mut replica, payload) = (Replica::new(1), commands().finish_alone());
    assert_eq!(share(&mut replica, &payload), "+HELD");
    let loads = |snapshot: &[u8]| {
        let mut restore = Restore::new();
        restore.push(snapshot).is_ok() && restore.finish().is_ok()
    };

    let mut snapshot = replica.snapshot();
    assert!(loads(&snapshot));
    let at = snapshot.windows(payload.len()).position(|bytes| bytes == payload).unwrap();
    snapshot[at + 1] = 99;
    assert!(!loads(&snapshot));
}

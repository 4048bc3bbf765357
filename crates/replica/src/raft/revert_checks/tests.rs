//! The check of a heartbeat, with and without its injected bugs.

use quorate_inject::inject;

use super::*;

/// Screens a heartbeat of term 3 that names entry 20 of term 2, and returns the commit index that Raft gets.
fn screen(term_at_previous: Option<u64>, committed: u64, vote_term: u64) -> io::Result<u64> {
    let mut request = AppendEntriesRequest {
        vote: Vote::new_committed(3, 1),
        prev_log_id: Some(log_id(2, 20)),
        leader_commit: Some(log_id(3, 30)),
        entries: Vec::new(),
    };
    let own = OwnLog { term_at_previous, holds_previous: term_at_previous == Some(2), committed, vote_term };
    own.screen_heartbeat(&mut request).map(|()| commit_index(&request))
}

#[test]
fn a_heartbeat_replaces_no_committed_entry() {
    assert!(screen(Some(1), 20, 3).is_err());
    assert!(screen(Some(1), 19, 3).is_ok(), "the entry is not committed");
    assert!(screen(Some(1), 20, 4).is_ok(), "Raft deposes the sender");

    let _injected = inject(Some(Bug::HeartbeatTruncatesCommitted));
    assert!(screen(Some(1), 20, 3).is_ok());
}

#[test]
fn the_commit_index_of_a_heartbeat_ends_at_the_entry_that_matches() {
    assert_eq!(screen(Some(2), 10, 3).unwrap(), 20);
    assert_eq!(screen(Some(1), 10, 3).unwrap(), 0);
    assert_eq!(screen(None, 10, 3).unwrap(), 0);

    let _injected = inject(Some(Bug::UnmatchedCommitIsKept));
    assert_eq!(screen(None, 10, 3).unwrap(), 30);
}

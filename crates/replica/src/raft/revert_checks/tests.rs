//! The checks of a leader's requests, with and without their injected bugs.

use quorate_inject::{Bug, inject};

use super::*;

/// A heartbeat of term 3 that names entry 20 of term 2, and has the commit index 30.
fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: Vote::new_committed(3, 1),
        prev_log_id: Some(log_id(2, 20)),
        leader_commit: Some(log_id(3, 30)),
        entries: Vec::new(),
    }
}

/// The same request with entry 21 of term 3.
fn append() -> AppendEntriesRequest<TypeConfig> {
    let entry = Entry { log_id: log_id(3, 21), payload: EntryPayload::Blank };
    AppendEntriesRequest { entries: vec![entry], ..heartbeat() }
}

/// Screens the heartbeat, and returns the commit index that Raft gets.
fn screen_with(own: &OwnLog) -> io::Result<u64> {
    let mut request = heartbeat();
    own.screen_heartbeat(&mut request).map(|()| commit_index(&request))
}

fn screen(term_at_previous: Option<u64>, committed: u64, vote_term: u64) -> io::Result<u64> {
    screen_with(&OwnLog { term_at_previous, purged: None, committed, vote_term })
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

#[test]
fn a_compacted_log_matches_no_entry_of_a_later_term() {
    let screen = |term, index| {
        let purged = Some(log_id(term, index));
        screen_with(&OwnLog { term_at_previous: None, purged, committed: index, vote_term: 3 })
    };
    assert!(screen(1, 25).is_err());
    assert_eq!(screen(2, 25).unwrap(), 20);
    assert_eq!(screen(1, 19).unwrap(), 0, "the log ends before that entry");
}

#[test]
fn the_commit_index_of_an_append_ends_at_its_last_entry() {
    for (matches, expected) in [(true, Some(log_id(3, 21))), (false, None)] {
        let mut request = append();
        assert_eq!(limit_commit(&mut request, matches), expected);
        assert_eq!(request.leader_commit, expected);
    }
}

#[test]
fn a_leader_replaces_no_entry_of_its_own_term() {
    // The log has entries of term 2 up to `end`, and later ones of `last_term` up to 25.
    let replaces = |end, last_term| {
        let term_at = |index| Some(if index <= end { 2 } else { last_term });
        replaces_own_entries(&append(), log_id(last_term, 25), term_at)
    };
    assert!(replaces(24, 3));
    assert!(replaces(19, 3));
    assert!(!replaces(20, 3), "the log has these entries already");
    assert!(!replaces(25, 2), "a new leader replaces the entries of an earlier one");

    let _injected = inject(Some(Bug::SecondLeaderIsFollowed));
    assert!(!replaces(24, 3));
}

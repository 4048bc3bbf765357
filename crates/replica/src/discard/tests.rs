use super::agreement::{Answer, EntryState, Hold, Step};
use super::*;

const THIRD: Place = Place::Element(3);

fn hold() -> Hold {
    Hold { places: vec![THIRD], takes_part: true, ..Hold::default() }
}

/// The step of node 1, if nodes 2 and 3 are in these states.
fn step(hold: &Hold, states: [Option<EntryState>; 2]) -> Step {
    let answers = states.map(|state| state.map(|state| Answer { state, barrier: 0 }));
    hold.next_step(&Vec::from_iter((2..).zip(answers)))
}

fn holding() -> Option<EntryState> {
    Some(EntryState::Holding(vec![THIRD]))
}

#[test]
fn an_id_names_one_request_of_one_entry() {
    for id in [RequestId::new(0, 8214, THIRD, 7), RequestId::new(2, 9, Place::Indirect(1), 7)] {
        let orders = DiscardOrder::parse_all(&format!(" {id}+without-3+accept-loss,")).unwrap();
        assert_eq!(orders, [DiscardOrder { id, accepts_loss: true, without: vec![3] }]);
        assert!(id.belongs_to(7) && !id.belongs_to(8));
        assert!(!RequestId { place: Place::Element(1), ..id }.belongs_to(7));
        assert!(!RequestId { index: id.index + 1, ..id }.belongs_to(7));
    }
    for text in ["8214", "8214:3", "8214:3:xyz", "8214:3:9f3a12bc+force", "8214:3:9f3a12bc+without-"] {
        assert!(DiscardOrder::parse_all(text).is_err(), "{text}");
    }
}

#[test]
fn a_request_is_discarded_only_if_all_members_hold_for_it() {
    assert_eq!(step(&hold(), [holding(), holding()]), Step::Proceed);
    assert_eq!(step(&hold(), [holding(), Some(EntryState::NoData)]), Step::Proceed);

    let others =
        [EntryState::Pending, EntryState::Unsure, EntryState::Applied, EntryState::Holding(Vec::new())];
    for state in others.map(Some).into_iter().chain([None]) {
        assert!(matches!(step(&hold(), [holding(), state.clone()]), Step::Wait(_)), "{state:?}");
    }
    assert!(matches!(step(&Hold { takes_part: false, ..hold() }, [holding(), holding()]), Step::Wait(_)));
}

#[test]
fn a_member_is_left_out_only_while_it_does_not_respond() {
    let hold = Hold { without: vec![3], ..hold() };
    assert_eq!(step(&hold, [holding(), None]), Step::Proceed);
    assert!(matches!(step(&hold, [None, None]), Step::Wait(_)));
    assert!(matches!(step(&hold, [holding(), Some(EntryState::Applied)]), Step::Wait(_)));
}

#[test]
fn a_saved_state_wins() {
    let copy = Step::Copy { source: 3, barrier: 0 };
    assert_eq!(step(&hold(), [holding(), Some(EntryState::Saved(Vec::new()))]), copy);
    assert_eq!(step(&hold(), [None, Some(EntryState::Saved(vec![Place::Element(1), THIRD]))]), copy);
    assert_eq!(step(&hold(), [None, Some(EntryState::Saved(vec![THIRD]))]), Step::Proceed);

    let behind_barrier = Hold { barrier: 9, ..Hold::default() };
    assert!(matches!(step(&behind_barrier, [None, Some(EntryState::Saved(Vec::new()))]), Step::Wait(_)));
}

#[test]
fn a_promise_is_cancelled_only_if_no_member_relies_on_it() {
    let cancel = Hold { places: Vec::new(), ..hold() };
    let pending = || Some(EntryState::Pending);
    assert_eq!(step(&cancel, [pending(), Some(EntryState::Holding(Vec::new()))]), Step::Proceed);
    assert!(matches!(step(&cancel, [pending(), holding()]), Step::Wait(_)));
    assert!(matches!(step(&cancel, [pending(), None]), Step::Wait(_)));
}

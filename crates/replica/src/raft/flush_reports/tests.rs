use openraft::type_config::TypeConfigExt;
use quorate_inject::{Bug, inject};

use super::*;

fn in_term(term: u64) -> FlushReports {
    let reports = FlushReports::default();
    reports.on_vote(term);
    reports
}

/// Returns a function that tells whether openraft has got the report since it was last asked.
fn write(reports: &FlushReports, index: u64, result: io::Result<()>) -> impl FnMut() -> bool + use<> {
    let (sender, mut receiver) = TypeConfig::oneshot();
    reports.report(index, IOFlushed::signal(sender), result);
    move || receiver.try_recv().is_ok()
}

#[test]
fn a_report_waits_for_the_first_of_the_voters() {
    for bug in [None, Some(Bug::FlushReportNeverReleased)] {
        let _bug = inject(bug);
        let reports = in_term(1);
        let (fast, _slow) = (reports.begin_request(1, 5, true), reports.begin_request(1, 5, true));
        let mut has_arrived = write(&reports, 5, Ok(()));
        assert!(!has_arrived());
        drop(fast);
        assert_eq!(has_arrived(), bug.is_none());
    }
}

#[test]
fn a_report_that_may_commit_or_has_failed_never_waits() {
    let reports = in_term(1);
    assert!(write(&reports, 4, Ok(()))(), "no voter will respond");
    let (fast, _slow) = (reports.begin_request(1, 5, true), reports.begin_request(1, 5, true));
    drop(fast);
    assert!(write(&reports, 5, Ok(()))(), "a voter has the entry");
    assert!(write(&reports, 6, Err(io::Error::other("the disk has failed")))());
}

#[test]
fn a_learner_holds_no_report_back_but_releases_one() {
    let reports = in_term(1);
    let learner = reports.begin_request(1, 5, false);
    assert!(write(&reports, 4, Ok(()))());
    let _stalled = reports.begin_request(1, 5, true);
    let mut has_arrived = write(&reports, 5, Ok(()));
    drop(learner);
    assert!(has_arrived());
}

#[test]
fn the_requests_of_an_earlier_term_hold_nothing_back() {
    let reports = in_term(1);
    let stalled = reports.begin_request(1, 5, true);
    let mut has_arrived = write(&reports, 5, Ok(()));
    reports.on_vote(2);
    assert!(has_arrived());
    let _late = reports.begin_request(1, 6, true);
    assert!(write(&reports, 6, Ok(()))());
    drop(stalled);
    assert_eq!(reports.state().requests, 0);
}

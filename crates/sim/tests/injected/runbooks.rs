//! Bugs that the simulated operator finds without a scenario. Each search starts at a seed that has found the
//! bug, and tries later ones if a change to the nodes has changed that run. That can take minutes.

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};

use super::{log_if_asked, run};
use crate::simulation::runbooks::violations;

const SEEDS_MAX: u64 = 1000;
const FORK_SEED: u64 = 250;

#[allow(clippy::print_stdout, reason = "reports the seed at which the search should start")]
fn find(bug: Bug, promise: Promise, first: u64) -> u64 {
    log_if_asked();
    let is_caught =
        |seed: &u64| run(violations, Some(bug), *seed).iter().any(|found| found.promise == promise);
    let seed = (first..first + SEEDS_MAX)
        .find(is_caught)
        .unwrap_or_else(|| panic!("{promise} does not catch {bug:?}"));
    println!("{promise} catches {bug:?} with seed {seed}");
    assert_eq!(run(violations, None, seed), Vec::<Violation>::new(), "seed {seed} without {bug:?}");
    seed
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_a_lost_log_tail() {
    find(Bug::LostTailIsTrusted, Promise::NoLostAck, 214);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_a_takeover_that_does_nothing() {
    find(Bug::TakeoverTrustsLocalRole, Promise::TokensGrow, 129);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_a_removal_that_defeats_the_arbiter() {
    find(Bug::RemovalIgnoresTimeline, Promise::OneWriter, 477);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_nodes_that_serve_after_they_were_given_up() {
    find(Bug::RecoveryFencesNobody, Promise::OneWriter, 5);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_repeated_tokens() {
    let seed = find(Bug::ForkRepeatsTokens, Promise::TokensGrow, FORK_SEED);
    assert_eq!(seed, FORK_SEED, "FORK_SEED is out of date");
}

/// Unlike the other bugs, this one has no scenario that `make test` could run.
#[test]
fn a_fork_repeats_no_token() {
    assert_eq!(violations(FORK_SEED), Vec::<Violation>::new());
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_an_older_copy_that_votes_after_a_restart() {
    find(Bug::RestartForgetsRefusal, Promise::NoLostAck, 34);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_an_older_copy_that_is_a_second_writer() {
    find(Bug::CopyIsNotInformed, Promise::OneWriter, 1231);
}

#[test]
#[ignore = "extended"]
fn the_operator_finds_backups_that_join_two_histories() {
    find(Bug::BackupTrustsIndex, Promise::Restorable, 30);
}

//! Bugs that are planted one at a time, and the checkers that catch them: a checker that has caught nothing proves
//! nothing. `docs/PROOF.md` shows the table.
//!
//! Each scenario provokes one bug, with as little else as possible. It is run with the bug until a checker sees it, for
//! a few seeds at most; and the same seeds must pass without the bug.

mod across;
mod backups;
mod batches;
mod captures;
mod clocks;
mod disks;
mod distances;
mod folders;
mod groups;
mod guests;
mod health;
mod lab;
mod leases;
mod listeners;
mod locks;
mod logs;
mod moves;
mod patterns;
mod proxies;
mod upgrades;
mod waiters;

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_planted::{Bug, plant};
use quorate_sim::checkers::{Promise, Violation};

/// A bug, what provokes it (from a seed to what was violated), and within how many seeds it must be caught.
type Scenario = (Bug, fn(u64) -> Vec<Violation>, u64);

/// QUORATE_SIM_LOG is a filter (`info`, `quorate_replica=debug`) of what the nodes report, on standard error.
fn log_if_asked() {
    let Ok(filter) = std::env::var("QUORATE_SIM_LOG") else { return };
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
    let _already_there = lines.with_writer(std::io::stderr).try_init();
}

/// A scenario with or without its bug. A panic is a violation, too: the code's own assertions have failed.
fn run(scenario: fn(u64) -> Vec<Violation>, bug: Option<Bug>, seed: u64) -> Vec<Violation> {
    let _planted = plant(bug);
    catch_unwind(AssertUnwindSafe(|| scenario(seed))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        vec![Violation { promise: Promise::Assertions, what: text.unwrap_or_default() }]
    })
}

/// Runs each scenario until its bug is caught; then the same seeds without it. QUORATE_PLANTED chooses bugs by name.
#[allow(clippy::print_stdout, reason = "the table of docs/PROOF.md")]
fn prove(scenarios: &[Scenario], caught_by: impl Fn(Bug) -> Promise) {
    log_if_asked();
    let chosen = std::env::var("QUORATE_PLANTED").unwrap_or_default();
    let mut wrong = Vec::new();
    for (bug, scenario, seeds) in scenarios.iter().filter(|(bug, ..)| format!("{bug:?}").contains(&chosen)) {
        let expected = caught_by(*bug);
        let mut found = Vec::new();
        let mut needed = 0;
        for seed in 0..*seeds {
            needed = seed + 1;
            found = run(*scenario, Some(*bug), seed);
            if found.iter().any(|violation| violation.promise == expected) {
                break;
            }
        }
        let mut names: Vec<String> = found.iter().map(|violation| violation.promise.to_string()).collect();
        names.dedup();
        println!("| `{bug:?}` | {} | {needed} |", names.join(", "));
        if !include_str!("../../../docs/PROOF.md").contains(&format!("\n| `{bug:?}` |")) {
            wrong.push(format!("{bug:?} has no row in docs/PROOF.md"));
        }
        if found.iter().all(|violation| violation.promise != expected) {
            wrong.push(format!("{bug:?}: {expected} was not seen in {seeds} seeds, but {found:#?}"));
        }
        for seed in 0..needed {
            let violations = run(*scenario, None, seed);
            if !violations.is_empty() {
                wrong.push(format!("without {bug:?}, seed {seed}: {violations:#?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn bugs_of_leases_and_votes_are_caught() {
    prove(leases::SCENARIOS, |bug| match bug {
        Bug::ForgetVote => Promise::OneLeader,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_disks_are_caught() {
    prove(disks::SCENARIOS, |bug| match bug {
        Bug::IgnoreChecksum => Promise::NoSilentCorruption,
        Bug::ReplyBeforeApply => Promise::SessionReads,
        Bug::SyncCoversLaterWrites => Promise::Heals,
        _ => Promise::NoLostAck,
    });
}

#[test]
fn bugs_of_transactions_over_shards_are_caught() {
    prove(across::SCENARIOS, |bug| match bug {
        Bug::BornWithoutUsers | Bug::CommonInOneShard => Promise::Users,
        Bug::WaitsWhileHolding => Promise::Heals,
        Bug::TimeoutForEachStep => Promise::HonestErrors,
        Bug::OldDivisionCounts | Bug::NewKeyLeftBehind => Promise::NoLostAck,
        Bug::HeldReadHere => Promise::SessionReads,
        Bug::RunsBehindStopped | Bug::AsideWithStranger => Promise::ProgramOrder,
        Bug::ToldByEachShard => Promise::Messages,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_moves_and_placement_are_caught() {
    prove(moves::SCENARIOS, |bug| match bug {
        Bug::MovedKeyStays => Promise::Linearizable,
        Bug::ReturnedKeyReadHere => Promise::SessionReads,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_guests_are_caught() {
    prove(
        guests::SCENARIOS,
        |bug| if bug == Bug::GuestHearsNothing { Promise::Messages } else { Promise::Heals },
    );
}

#[test]
fn bugs_of_proxies_are_caught() {
    prove(proxies::SCENARIOS, |bug| {
        if bug == Bug::ProxyRepeatsWrites { Promise::ExactlyOnce } else { Promise::SessionReads }
    });
}

#[test]
fn bugs_of_backups_are_caught() {
    prove(backups::SCENARIOS, |_| Promise::NoLostAck);
}

#[test]
fn bugs_of_clocks_are_caught() {
    prove(clocks::SCENARIOS, |_| Promise::RightTime);
}

#[test]
fn bugs_of_locks_are_caught() {
    prove(locks::SCENARIOS, |bug| match bug {
        Bug::RetryCountsTwice | Bug::OutageTakesJobs => Promise::ExactlyOnce,
        Bug::JobGoneWithItsWorker => Promise::NoLostAck,
        Bug::BorrowedRights => Promise::Users,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_noted_changes_are_caught() {
    prove(captures::SCENARIOS, |_| Promise::NoLostAck);
}

#[test]
fn bugs_of_queues_caches_and_topics_are_caught() {
    prove(patterns::SCENARIOS, |_| Promise::Claims);
}

#[test]
fn bugs_of_distances_are_caught() {
    prove(distances::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_logs_and_snapshots_are_caught() {
    prove(logs::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_the_groups_of_shards_are_caught() {
    prove(groups::SCENARIOS, |bug| match bug {
        Bug::OnlyFirstLogIsChecked => Promise::Assertions,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_data_folders_are_caught() {
    prove(folders::SCENARIOS, |bug| match bug {
        Bug::CopyTakesOver => Promise::Heals,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_batches_are_caught() {
    prove(batches::SCENARIOS, |bug| match bug {
        Bug::ReadOutOfOrder => Promise::ProgramOrder,
        Bug::ApplyTwiceAfterSnapshot => Promise::ExactlyOnce,
        Bug::RandomPickByLayout | Bug::OrderByHistory => Promise::EqualDigests,
        Bug::ExpiryOutsideTheLog => Promise::ExpiryStays,
        _ => Promise::HonestErrors,
    });
}

#[test]
fn bugs_of_what_nodes_say_of_themselves_are_caught() {
    prove(health::SCENARIOS, |_| Promise::TellsTheTruth);
}

#[test]
fn bugs_of_commands_that_wait_are_caught() {
    prove(waiters::SCENARIOS, |_| Promise::NoLostAck);
}

#[test]
fn bugs_of_upgrades_are_caught() {
    prove(upgrades::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_what_clients_hear_unasked_are_caught() {
    prove(listeners::SCENARIOS, |bug| match bug {
        Bug::MessageSentAgain | Bug::ListenersOutliveNode | Bug::EventToldAtOriginOnly => Promise::Messages,
        _ => Promise::FreshCaches,
    });
}

#[test]
fn bugs_of_users_and_eviction_are_caught() {
    prove(listeners::OTHERS, |bug| match bug {
        Bug::EvictionJudgedHere => Promise::EqualDigests,
        _ => Promise::Users,
    });
}

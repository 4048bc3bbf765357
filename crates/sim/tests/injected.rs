//! Validates the checkers with bugs that are injected one at a time. `tests/injected_bugs.py` lists them.
//!
//! Each scenario is a minimal trigger for one bug. It runs with the bug until a checker catches it, for a few seeds at most. The same seeds
//! must pass without the bug.

mod active_regions;
mod backups;
mod batches;
mod blocking;
mod change_capture;
mod clocks;
mod comparison;
mod cross_shard;
mod dirs;
mod disks;
mod groups;
mod health;
mod high_latency;
mod io_threads;
mod isolation;
mod lab;
mod leases;
mod locks;
mod logs;
mod lost_group;
mod migration;
mod missing_files;
mod non_hosting;
mod patterns;
mod proxies;
mod region_repair;
mod regions;
mod repair;
mod runbooks;
mod scale_out;
mod search;
mod shared_log;
mod subscribers;
mod timelines;
mod upgrades;
mod witnesses;

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_inject::{Bug, inject};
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
    let _injected = inject(bug);
    catch_unwind(AssertUnwindSafe(|| scenario(seed))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        vec![Violation { promise: Promise::Assertions, what: text.unwrap_or_default() }]
    })
}

/// Runs each scenario until its bug is caught; then the same seeds without it. QUORATE_INJECTED chooses bugs by name.
#[allow(clippy::print_stdout, reason = "reports how each bug was detected")]
fn prove(scenarios: &[Scenario], caught_by: impl Fn(Bug) -> Promise) {
    log_if_asked();
    let chosen = std::env::var("QUORATE_INJECTED").unwrap_or_default();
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
fn bugs_of_searches_are_caught() {
    prove(search::SCENARIOS, |_| Promise::Linearizable);
}

#[test]
fn bugs_of_region_repair_are_caught() {
    prove(region_repair::SCENARIOS, |bug| match bug {
        Bug::RewindKeepsNoCopy => Promise::HonestRpo,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_disks_are_caught() {
    prove(disks::SCENARIOS, |bug| match bug {
        Bug::IgnoreChecksum => Promise::EqualDigests,
        Bug::ReplyBeforeApply => Promise::SessionReads,
        Bug::SyncCoversLaterWrites => Promise::Heals,
        _ => Promise::NoLostAck,
    });
}

#[test]
fn bugs_of_transactions_over_shards_are_caught() {
    prove(cross_shard::SCENARIOS, |bug| match bug {
        Bug::NewShardWithoutUsers | Bug::SharedStateInOneShard => Promise::Users,
        Bug::WaitsWhileHolding => Promise::Heals,
        Bug::TimeoutForEachStep => Promise::HonestErrors,
        Bug::OldSlotMapCounts | Bug::NewKeyLeftBehind => Promise::NoLostAck,
        Bug::LocalReadIgnoresLock => Promise::SessionReads,
        Bug::OvertakesParkedCommand | Bug::ParkedWithOtherClient => Promise::ProgramOrder,
        Bug::HistoryUsesParticipantTime | Bug::SnapshotIgnoresPreparedLocks => Promise::AsOf,
        Bug::PublishedByEachShard => Promise::Messages,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_moves_and_placement_are_caught() {
    prove(migration::SCENARIOS, |bug| match bug {
        Bug::MovedKeyStays => Promise::Linearizable,
        Bug::ReturnedKeyReadLocally => Promise::SessionReads,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_shards_in_one_log_are_caught() {
    prove(shared_log::SCENARIOS, |bug| match bug {
        Bug::AdvertisedReplicaReadsLocally => Promise::Linearizable,
        Bug::ShardTableUpdateLost => Promise::NoLostAck,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_io_threads_are_caught() {
    prove(io_threads::SCENARIOS, |bug| {
        if bug == Bug::ReturnedWritesRepeat { Promise::ExactlyOnce } else { Promise::Linearizable }
    });
}

#[test]
fn bugs_of_missing_files_are_caught() {
    prove(missing_files::SCENARIOS, |bug| match bug {
        Bug::LostTailIsTrusted => Promise::NoLostAck,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_repair_are_caught() {
    prove(repair::SCENARIOS, |bug| match bug {
        Bug::DivergedReplicaServes => Promise::NoSilentCorruption,
        Bug::DiscardWithoutLeader | Bug::DiscardedLogIsTrusted => Promise::NoLostAck,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_non_hosting_nodes_are_caught() {
    prove(non_hosting::SCENARIOS, |bug| {
        if bug == Bug::NonHostingGetsNoEvents { Promise::Messages } else { Promise::Heals }
    });
}

#[test]
fn bugs_of_recoveries_with_witnesses_are_caught() {
    prove(witnesses::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_lost_groups_are_caught() {
    prove(lost_group::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_groups_and_forced_recovery_are_caught() {
    prove(scale_out::SCENARIOS, |bug| match bug {
        Bug::ForwardedReadSkipsReadIndex
        | Bug::ForwardedReadIgnoresLock
        | Bug::ReadOnlyRequestIgnoresLock => Promise::Linearizable,
        Bug::PipelineRunsOverlap | Bug::PipelineOutlivesFailure => Promise::ProgramOrder,
        Bug::PreparedRunOutOfOrder | Bug::CommitBeforeAllPrepared => Promise::ProgramOrder,
        Bug::SharedLockIgnored | Bug::SharedLockIgnoresExclusive => Promise::ProgramOrder,
        Bug::MovingRangeIsOpen | Bug::DiscardAsksOnlyLogZero => Promise::NoLostAck,
        Bug::StalledLogStopsMessages | Bug::LocalReadBehindMessage => Promise::Messages,
        Bug::RecoveryTakesAnyCopy => Promise::NoLostAck,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_regions_are_caught() {
    prove(regions::SCENARIOS, |bug| match bug {
        Bug::TakeoverReusesTokens | Bug::TakeoverLeavesLinkOpen | Bug::RegionLeaseIgnored => {
            Promise::OneWriter
        }
        // A leader would overwrite the committed entries of another.
        Bug::FencedRegionElects => Promise::OneWriter,
        Bug::BacklogPurged => Promise::Heals,
        _ => Promise::HonestRpo,
    });
}

#[test]
fn bugs_of_timelines_are_caught() {
    prove(timelines::SCENARIOS, |bug| match bug {
        Bug::TakeoverTrustsLocalMembers => Promise::HonestRpo,
        Bug::TakeoverTrustsLocalRole => Promise::TokensGrow,
        _ => Promise::OneWriter,
    });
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
        Bug::RetryCountsTwice | Bug::OutageRedeliversJobs => Promise::ExactlyOnce,
        Bug::JobNotRedelivered => Promise::NoLostAck,
        Bug::JobRunsAsWrongUser => Promise::Users,
        _ => Promise::Linearizable,
    });
}

#[test]
fn bugs_of_noted_changes_are_caught() {
    prove(change_capture::SCENARIOS, |_| Promise::NoLostAck);
}

#[test]
fn bugs_of_queues_caches_and_topics_are_caught() {
    prove(patterns::SCENARIOS, |_| Promise::Claims);
}

#[test]
fn bugs_of_distances_are_caught() {
    prove(high_latency::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_logs_and_snapshots_are_caught() {
    prove(logs::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_the_groups_of_shards_are_caught() {
    prove(groups::SCENARIOS, |bug| match bug {
        Bug::OnlyFirstLogIsChecked => Promise::NoLostAck,
        _ => Promise::Heals,
    });
}

#[test]
fn bugs_of_data_dirs_are_caught() {
    prove(dirs::SCENARIOS, |bug| match bug {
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
fn clients_leave_a_node_without_a_quorum() {
    prove(isolation::SCENARIOS, |_| Promise::AccurateHealth);
}

#[test]
fn bugs_of_what_nodes_say_of_themselves_are_caught() {
    prove(health::SCENARIOS, |_| Promise::AccurateHealth);
}

#[test]
fn bugs_of_commands_that_wait_are_caught() {
    prove(blocking::SCENARIOS, |_| Promise::NoLostAck);
}

#[test]
fn bugs_of_upgrades_are_caught() {
    prove(upgrades::SCENARIOS, |_| Promise::Heals);
}

#[test]
fn bugs_of_pushes_are_caught() {
    prove(subscribers::SCENARIOS, |bug| match bug {
        Bug::MessageSentAgain | Bug::SubscribersOutliveNode | Bug::NotificationOnGatewayOnly => {
            Promise::Messages
        }
        _ => Promise::FreshCaches,
    });
}

#[test]
fn bugs_of_users_and_eviction_are_caught() {
    prove(subscribers::OTHERS, |bug| match bug {
        Bug::EvictionDecidedLocally => Promise::EqualDigests,
        _ => Promise::Users,
    });
}

#[test]
fn bugs_of_active_active_regions_are_caught() {
    prove(active_regions::SCENARIOS, |bug| match bug {
        Bug::EffectsInArrivalOrder => Promise::Converged,
        Bug::RegionSplitsItsLog | Bug::EvictsWithoutAsking => Promise::Assertions,
        Bug::ChangesetsNotFlushed | Bug::LinkTrustsAddress | Bug::ForkedRegionServes => Promise::Heals,
        _ => Promise::Accounted,
    });
}

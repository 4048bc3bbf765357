//! Validates the checkers with bugs that are injected one at a time. `tools/injected_bugs.py` lists them.
//!
//! Each scenario is a minimal trigger for one bug. It runs with the bug until a checker catches it, for a few
//! seeds at most. The same seeds must pass without the bug. `make test` runs only the seed that catches the
//! bug, without the bug. `make test-extended` runs the rest.

mod active_regions;
mod backups;
mod batches;
mod blocking;
mod change_capture;
mod clocks;
mod closed_logs;
mod comparison;
mod cross_shard;
mod dirs;
mod disk_space;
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
mod outdated_logs;
mod patterns;
mod proxies;
mod region_repair;
mod regions;
mod remote_keys;
mod repair;
mod runbooks;
mod scale_out;
mod search;
mod shared_log;
mod subscribers;
mod timelines;
mod upgrades;
mod witnesses;

use std::collections::BTreeSet;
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

/// QUORATE_INJECTED chooses bugs by name.
fn chosen(scenarios: &[Scenario]) -> impl Iterator<Item = &Scenario> {
    let name = std::env::var("QUORATE_INJECTED").unwrap_or_default();
    scenarios.iter().filter(move |(bug, ..)| format!("{bug:?}").contains(&name))
}

/// A seed with which the scenarios of a bug catch it. [`prove`] fails if a seed is out of date.
fn catching_seed(bug: Bug) -> u64 {
    match bug {
        Bug::TruncatedSuffixReturns | Bug::TruncateCommitted | Bug::CachesOutliveSnapshot => 1,
        Bug::ExpiryInvalidatedLate | Bug::RecoveredShardKeepsLocks | Bug::SharedLockIgnored => 1,
        Bug::SkipFsync => 1,
        Bug::VoidChosenByNumber | Bug::OldTermAccepted => 2,
        Bug::LearnerAheadOfFsync | Bug::NoLeaseMargin | Bug::FormerVoterIsElected => 3,
        Bug::FirstEntryOfTermNotSynced => 3,
        Bug::FoundSnapshotNotSynced | Bug::CommitRecordNotSynced => 4,
        Bug::IgnoreFailedFsync => 8,
        Bug::SnapshotBeforeLog => 13,
        _ => 0,
    }
}

/// Runs each scenario without a bug, with the seed that would catch the bug. Several bugs can share a run.
fn pass(scenarios: &[Scenario]) {
    log_if_asked();
    let mut seen = BTreeSet::new();
    for (bug, scenario, _) in chosen(scenarios) {
        let seed = catching_seed(*bug);
        if seen.insert((*scenario as usize, seed)) {
            let violations = run(*scenario, None, seed);
            assert!(violations.is_empty(), "without {bug:?}, seed {seed}: {violations:#?}");
        }
    }
}

/// Runs each scenario until its bug is caught; then, without the bug, those of the same seeds that [`pass`]
/// does not run.
#[allow(clippy::print_stdout, reason = "reports how each bug was detected")]
fn prove(scenarios: &[Scenario], caught_by: impl Fn(Bug) -> Promise) {
    log_if_asked();
    let mut wrong = Vec::new();
    for (bug, scenario, seeds) in chosen(scenarios) {
        let expected = caught_by(*bug);
        let (mut found, mut tried) = (Vec::new(), Vec::new());
        let known = catching_seed(*bug);
        for seed in std::iter::once(known).chain((0..*seeds).filter(|seed| *seed != known)) {
            tried.push(seed);
            found = run(*scenario, Some(*bug), seed);
            if found.iter().any(|violation| violation.promise == expected) {
                break;
            }
        }
        let last = tried[tried.len() - 1];
        let mut names: Vec<String> = found.iter().map(|violation| violation.promise.to_string()).collect();
        names.dedup();
        println!("| `{bug:?}` | {} | {last} |", names.join(", "));
        if found.iter().all(|violation| violation.promise != expected) {
            wrong.push(format!("{bug:?}: {expected} was not seen in {seeds} seeds, but {found:#?}"));
        } else if last != known {
            wrong.push(format!("catching_seed needs: Bug::{bug:?} => {last},"));
        }
        for seed in (0..known).chain(tried.into_iter().skip(1)) {
            let violations = run(*scenario, None, seed);
            if !violations.is_empty() {
                wrong.push(format!("without {bug:?}, seed {seed}: {violations:#?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

/// Defines both tests of each subject, from its scenarios and the promise that each bug breaks.
macro_rules! subjects {
    ($($subject:ident: $scenarios:expr, $caught_by:expr;)*) => {
        mod scenarios_pass {
            use super::*;
            $(
                #[test]
                fn $subject() {
                    pass($scenarios);
                }
            )*
        }

        mod bugs_are_caught {
            use super::*;
            $(
                #[test]
                #[ignore = "extended"]
                fn $subject() {
                    prove($scenarios, $caught_by);
                }
            )*
        }
    };
}

subjects! {
    leases: leases::SCENARIOS, |bug| match bug {
        Bug::ForgetVote => Promise::OneLeader,
        _ => Promise::Linearizable,
    };
    search: search::SCENARIOS, |_| Promise::Linearizable;
    region_repair: region_repair::SCENARIOS, |bug| match bug {
        Bug::RewindKeepsNoCopy => Promise::HonestRpo,
        _ => Promise::Heals,
    };
    disks: disks::SCENARIOS, |bug| match bug {
        Bug::IgnoreChecksum => Promise::EqualDigests,
        Bug::ReplyBeforeApply => Promise::SessionReads,
        Bug::SyncCoversLaterWrites => Promise::Heals,
        _ => Promise::NoLostAck,
    };
    cross_shard: cross_shard::SCENARIOS, |bug| match bug {
        Bug::NewShardWithoutUsers | Bug::SharedStateInOneShard => Promise::Users,
        Bug::WaitsWhileHolding => Promise::Heals,
        Bug::TimeoutForEachStep => Promise::HonestErrors,
        Bug::OldSlotMapCounts | Bug::NewKeyLeftBehind => Promise::NoLostAck,
        Bug::LocalReadIgnoresLock => Promise::SessionReads,
        Bug::OvertakesParkedCommand | Bug::ParkedWithOtherClient => Promise::ProgramOrder,
        Bug::HistoryUsesParticipantTime | Bug::SnapshotIgnoresPreparedLocks => Promise::AsOf,
        Bug::PublishedByEachShard => Promise::Messages,
        _ => Promise::Linearizable,
    };
    migration: migration::SCENARIOS, |bug| match bug {
        Bug::MovedKeyStays => Promise::Linearizable,
        Bug::ReturnedKeyReadLocally => Promise::SessionReads,
        _ => Promise::Heals,
    };
    shared_log: shared_log::SCENARIOS, |bug| match bug {
        Bug::AdvertisedReplicaReadsLocally => Promise::Linearizable,
        Bug::ShardTableUpdateLost => Promise::NoLostAck,
        _ => Promise::Heals,
    };
    closed_logs: closed_logs::SCENARIOS, |bug| match bug {
        Bug::CloseIgnoresSlots => Promise::ExactlyOnce,
        _ => Promise::Heals,
    };
    io_threads: io_threads::SCENARIOS, |bug| {
        if bug == Bug::ReturnedWritesRepeat { Promise::ExactlyOnce } else { Promise::Linearizable }
    };
    missing_files: missing_files::SCENARIOS, |bug| match bug {
        Bug::LostTailIsTrusted | Bug::PatchHidesLostTail => Promise::NoLostAck,
        _ => Promise::Heals,
    };
    repair: repair::SCENARIOS, |bug| match bug {
        Bug::DivergedReplicaServes => Promise::NoSilentCorruption,
        Bug::DiscardWithoutLeader | Bug::DiscardedLogIsTrusted => Promise::NoLostAck,
        _ => Promise::Heals,
    };
    non_hosting: non_hosting::SCENARIOS, |bug| {
        if bug == Bug::NonHostingGetsNoEvents { Promise::Messages } else { Promise::Heals }
    };
    remote_keys: remote_keys::SCENARIOS, |bug| match bug {
        Bug::RemoteClaimUnchecked => Promise::Claims,
        Bug::RunIsNotTied => Promise::ProgramOrder,
        _ => Promise::Linearizable,
    };
    witnesses: witnesses::SCENARIOS, |_| Promise::Heals;
    lost_group: lost_group::SCENARIOS, |_| Promise::Heals;
    outdated_logs: outdated_logs::SCENARIOS, |bug| match bug {
        Bug::LockAssumedAfterPause => Promise::HonestErrors,
        _ => Promise::Heals,
    };
    scale_out: scale_out::SCENARIOS, |bug| match bug {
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
    };
    regions: regions::SCENARIOS, |bug| match bug {
        Bug::TakeoverReusesTokens | Bug::TakeoverLeavesLinkOpen | Bug::RegionLeaseIgnored => {
            Promise::OneWriter
        }
        Bug::ClaimIgnoresLease => Promise::OneWriter,
        // A leader would overwrite the committed entries of another.
        Bug::FencedRegionElects => Promise::OneWriter,
        Bug::BacklogPurged | Bug::RecoveringFormerVoterWaits => Promise::Heals,
        Bug::FormerVoterProposes => Promise::NoLostAck,
        _ => Promise::HonestRpo,
    };
    timelines: timelines::SCENARIOS, |bug| match bug {
        Bug::TakeoverTrustsLocalMembers => Promise::HonestRpo,
        Bug::TakeoverTrustsLocalRole => Promise::TokensGrow,
        _ => Promise::OneWriter,
    };
    proxies: proxies::SCENARIOS, |bug| {
        if bug == Bug::ProxyRepeatsWrites { Promise::ExactlyOnce } else { Promise::SessionReads }
    };
    backups: backups::SCENARIOS, |_| Promise::NoLostAck;
    clocks: clocks::SCENARIOS, |_| Promise::RightTime;
    locks: locks::SCENARIOS, |bug| match bug {
        Bug::RetryCountsTwice | Bug::OutageRedeliversJobs => Promise::ExactlyOnce,
        Bug::JobNotRedelivered => Promise::NoLostAck,
        Bug::JobRunsAsWrongUser => Promise::Users,
        _ => Promise::Linearizable,
    };
    change_capture: change_capture::SCENARIOS, |_| Promise::NoLostAck;
    patterns: patterns::SCENARIOS, |_| Promise::Claims;
    high_latency: high_latency::SCENARIOS, |_| Promise::Heals;
    logs: logs::SCENARIOS, |bug| match bug {
        Bug::FirstEntryOfTermNotSynced => Promise::Linearizable,
        _ => Promise::Heals,
    };
    groups: groups::SCENARIOS, |bug| match bug {
        Bug::OnlyFirstLogIsChecked => Promise::NoLostAck,
        _ => Promise::Heals,
    };
    dirs: dirs::SCENARIOS, |bug| match bug {
        Bug::CopyTakesOver => Promise::Heals,
        _ => Promise::Linearizable,
    };
    batches: batches::SCENARIOS, |bug| match bug {
        Bug::ReadOutOfOrder => Promise::ProgramOrder,
        Bug::ApplyTwiceAfterSnapshot => Promise::ExactlyOnce,
        Bug::RandomPickByLayout | Bug::OrderByHistory => Promise::EqualDigests,
        Bug::ExpiryOutsideTheLog => Promise::ExpiryStays,
        _ => Promise::HonestErrors,
    };
    isolation: isolation::SCENARIOS, |_| Promise::AccurateHealth;
    health: health::SCENARIOS, |_| Promise::AccurateHealth;
    disk_space: disk_space::SCENARIOS, |_| Promise::Heals;
    blocking: blocking::SCENARIOS, |_| Promise::NoLostAck;
    upgrades: upgrades::SCENARIOS, |bug| match bug {
        Bug::UpgradeWithoutAllMembers => Promise::Heals,
        _ => Promise::NoLostAck,
    };
    subscribers: subscribers::SCENARIOS, |bug| match bug {
        Bug::MessageSentAgain | Bug::SubscribersOutliveNode | Bug::NotificationOnGatewayOnly => {
            Promise::Messages
        }
        _ => Promise::FreshCaches,
    };
    users_and_eviction: subscribers::OTHERS, |bug| match bug {
        Bug::EvictionDecidedLocally => Promise::EqualDigests,
        _ => Promise::Users,
    };
    active_regions: active_regions::SCENARIOS, |bug| match bug {
        Bug::EffectsInArrivalOrder => Promise::Converged,
        Bug::RegionSplitsItsLog | Bug::EvictsWithoutAsking => Promise::Assertions,
        Bug::ChangesetsNotFlushed | Bug::LinkTrustsAddress | Bug::ForkedRegionServes => Promise::Heals,
        _ => Promise::Accounted,
    };
}

//! Bugs that are injected one at a time, and the tests that catch them. `tools/injected_bugs.py` lists them.
//!
//! Run them with `make unit-extended FILTER=injected::`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_inject::{Bug, inject};

use crate::{
    admission, change_capture, generic_paths, jobs, member_expiry, parallel, read_views, redis_replica,
    regions, rollback, shards::world::World, transaction_locks,
};

/// A test, and for how many seeds it is run until it sees the bug.
#[derive(Clone, Copy)]
enum Test {
    Rule(fn()),
    World(u64),
}

const BUGS: &[(Bug, Test)] = &[
    (
        Bug::FlushKeepsIndexes,
        Test::Rule(crate::search_indexes::a_flush_drops_the_definitions_of_its_databases),
    ),
    (
        Bug::SearchIgnoresPrefixAcl,
        Test::Rule(crate::search_indexes::one_selector_must_cover_all_keys_of_each_prefix),
    ),
    (Bug::IndexMissesChange, Test::Rule(crate::changed_keys::the_mirror_follows_commands_of_all_families)),
    (Bug::IndexKeepsExpired, Test::Rule(crate::changed_keys::the_mirror_follows_locked_keys)),
    (
        Bug::CaptureDependsOnLayout,
        Test::Rule(crate::layout::a_fragmented_list_is_captured_like_a_restored_one),
    ),
    (Bug::JobsRunInEveryRegion, Test::Rule(regions::a_job_runs_only_in_the_home_of_its_queue)),
    (Bug::VoidWritesStay, Test::Rule(regions::void_writes_are_listed_and_undone_when_a_region_joins_again)),
    (
        Bug::UnchangedWriteNotSent,
        Test::Rule(regions::random::keys_hold_what_one_server_holds_after_all_writes_in_timestamp_order),
    ),
    (Bug::ChangesetFromTheFuture, Test::Rule(regions::a_write_is_later_than_the_writes_that_it_has_seen)),
    (Bug::CheckpointMissesKeys, Test::Rule(regions::a_deleted_key_does_not_return_with_an_absent_region)),
    (Bug::ExpiredKeyForgotten, Test::Rule(regions::an_expired_key_returns_if_an_earlier_persist_arrives)),
    (Bug::EffectCreatesKeyWithoutTtl, Test::Rule(regions::a_recreated_key_has_the_ttl_that_its_writer_saw)),
    (Bug::MarksDroppedEarly, Test::Rule(regions::a_folded_write_is_listed_when_a_later_one_has_not_seen_it)),
    (Bug::ReplayTearsTransaction, Test::Rule(regions::a_late_transaction_appears_whole)),
    (
        Bug::CheckpointCountsAsData,
        Test::Rule(regions::memory_in_a_partition_follows_the_keys_and_is_not_evictable),
    ),
    (Bug::EqualWritesUnlisted, Test::Rule(regions::the_merge_rules_of_the_manual_hold)),
    (Bug::LostRemovalUnlisted, Test::Rule(regions::the_merge_rules_of_the_manual_hold)),
    (
        Bug::KnownMemberCountsAsNew,
        Test::Rule(regions::merging::a_losing_removal_from_a_large_collection_is_listed),
    ),
    (
        Bug::KnownKeyCountsAsNew,
        Test::Rule(regions::rebuilds::the_losing_deletion_of_a_new_key_is_listed_if_the_winner_had_the_key),
    ),
    (
        Bug::JsonEffectIsWholeValue,
        Test::Rule(regions::modules::a_json_write_is_listed_exactly_if_a_later_one_replaces_its_path),
    ),
    (
        Bug::NestedJsonWriteUnlisted,
        Test::Rule(regions::modules::a_json_write_is_listed_exactly_if_a_later_one_replaces_its_path),
    ),
    (Bug::KnownBloomItemNotSent, Test::Rule(regions::modules::a_merged_bloom_filter_has_every_accepted_item)),
    (Bug::UnseenHistoryDropped, Test::Rule(regions::merging::a_write_is_listed_however_late_it_loses)),
    (
        Bug::DroppedKeyStaysOutdated,
        Test::Rule(regions::rebuilds::a_key_that_has_ended_and_returned_is_installed),
    ),
    (
        Bug::CheckpointPrunedUnderRebuild,
        Test::Rule(regions::rebuilds::a_second_rebuild_applies_each_write_once),
    ),
    (
        Bug::ResultPrecedesRebuild,
        Test::Rule(regions::rebuilds::results_and_captures_take_effect_with_the_rebuild),
    ),
    (
        Bug::PausesIgnored,
        Test::Rule(regions::rebuilds::a_rollback_is_recognized_after_its_changesets_are_dropped),
    ),
    (Bug::OnceResultStays, Test::Rule(regions::shared_state::the_result_of_a_request_moves_with_the_home)),
    (
        Bug::OutdatedKeyIsServed,
        Test::Rule(regions::merging::a_rebuild_is_installed_in_slices_and_appears_at_once),
    ),
    (Bug::NewHomeDoesNotWait, Test::Rule(regions::a_new_home_waits_for_the_former_writers)),
    (Bug::NewerChangesetApplied, Test::Rule(regions::a_changeset_of_a_higher_cluster_version_is_not_applied)),
    (Bug::RemovalTakesHomedKeys, Test::Rule(regions::only_a_takeover_takes_homed_keys)),
    (Bug::CheckpointDroppedEarly, Test::Rule(regions::two_absent_regions_return_one_after_the_other)),
    (
        Bug::RecountCountsTwice,
        Test::Rule(crate::shard_counts::counts_are_exact_although_keys_change_during_the_recount),
    ),
    (Bug::SnapshotKeysExpire, Test::Rule(read_views::keys_and_members_expire_by_the_time_of_the_view)),
    (Bug::SnapshotMemoryUnbounded, Test::Rule(read_views::the_oldest_view_is_closed_beyond_the_memory_limit)),
    (
        Bug::SnapshotLosesFlushedKeys,
        Test::Rule(read_views::flushed_and_swapped_databases_stay_readable_until_they_are_refilled),
    ),
    (Bug::SnapshotOpensWithinMoment, Test::Rule(read_views::a_view_has_all_entries_of_its_millisecond)),
    (
        Bug::SnapshotLosesTrimmedHistory,
        Test::Rule(crate::history::a_snapshot_of_the_past_outlives_the_history),
    ),
    (Bug::HistoryGapIgnored, Test::Rule(crate::history::the_memory_limit_drops_the_oldest_moments)),
    (
        Bug::HistoryKeepsRolledBackChanges,
        Test::Rule(crate::history::a_job_that_was_rolled_back_has_changed_nothing),
    ),
    (Bug::DisplacedFingerprintLost, Test::Rule(crate::filters::model::a_cuckoo_filter_keeps_every_item)),
    (Bug::OlderBloomLayersIgnored, Test::Rule(crate::filters::model::a_bloom_filter_equals_plain_bits)),
    (Bug::TasksShareKey, Test::Rule(parallel::elements_with_a_common_key_run_in_order)),
    (Bug::SpeculationKeepsVersions, Test::Rule(parallel::versions_are_assigned_in_log_order)),
    (Bug::SpeculationIgnoresBlockedClient, Test::Rule(parallel::a_served_blocked_client_ends_the_run)),
    (
        Bug::SpeculationReadsUndeclaredKey,
        Test::Rule(parallel::a_script_that_uses_an_undeclared_key_runs_serially),
    ),
    (Bug::NestedCommandUnchecked, Test::Rule(admission::a_recorded_reply_needs_the_current_permissions)),
    (Bug::SessionOfAnyUser, Test::Rule(admission::a_session_serves_its_own_user)),
    (Bug::ParticipantRejectsCommit, Test::Rule(transaction_locks::parts_are_not_refused_for_want_of_memory)),
    (
        Bug::ParticipantUsesOwnTime,
        Test::Rule(transaction_locks::writes_execute_at_the_time_of_the_transaction),
    ),
    (
        Bug::LockGrantedOutOfOrder,
        Test::Rule(transaction_locks::a_transaction_that_releases_keys_regains_them_before_younger_ones),
    ),
    (Bug::ReleaseBehindWaiting, Test::Rule(transaction_locks::a_lock_applies_within_its_entry)),
    (Bug::CommitRecordsUnbounded, Test::Rule(transaction_locks::parts_that_are_not_done_have_a_bound)),
    (Bug::LockTimesOut, Test::World(20)),
    (Bug::CommitWithoutLock, Test::World(20)),
    (Bug::PrepareAfterAbort, Test::World(100)),
    (Bug::CommitRecordDroppedEarly, Test::World(50)),
    (Bug::LockedKeyExpires, Test::Rule(transaction_locks::locked_keys_are_skipped_and_revisited_on_release)),
    (
        Bug::LockedMemberExpires,
        Test::Rule(member_expiry::a_transaction_over_shards_finds_the_members_of_its_own_time),
    ),
    (
        Bug::ParticipantSeesExpiredMembers,
        Test::Rule(member_expiry::a_transaction_over_shards_finds_the_members_of_its_own_time),
    ),
    (
        Bug::ReplacedKeepsMembers,
        Test::Rule(member_expiry::members_exist_until_they_expire_and_restarts_leave_no_trace),
    ),
    (
        Bug::CaptureOutlivesPermission,
        Test::Rule(change_capture::a_capture_pauses_while_its_user_lacks_the_permission),
    ),
    (Bug::CaptureIgnoresMemory, Test::Rule(change_capture::a_capture_records_only_removals_above_maxmemory)),
    (Bug::WatchedKeyNotLocked, Test::Rule(transaction_locks::watched_keys_are_locked_too)),
    (Bug::LocksNotInSnapshot, Test::World(20)),
    (Bug::ReroutedScriptKeepsWrites, Test::World(20)),
    (
        Bug::ReplicaKeepsExpiredKey,
        Test::Rule(redis_replica::a_key_that_has_expired_goes_before_it_is_made_anew),
    ),
    (Bug::ReplicaMissesTrim, Test::Rule(redis_replica::trims_moves_and_stores_are_sent_as_changes)),
    (
        Bug::ReplicaGetsCommitEarly,
        Test::Rule(redis_replica::a_cross_shard_transaction_is_replicated_whole_and_in_order),
    ),
    (
        Bug::TimerLostUnderLock,
        Test::Rule(jobs::a_blocked_command_is_served_when_its_timer_has_expired_under_a_lock),
    ),
    (Bug::JobsWithoutBudget, Test::Rule(jobs::the_jobs_of_an_entry_share_one_budget)),
    (Bug::QueuesInNameOrder, Test::Rule(jobs::a_job_that_adds_itself_starves_no_other_queue)),
    (Bug::ResultsNeverExpire, Test::Rule(jobs::workflows::a_result_is_kept_until_its_retention_ends)),
    (
        Bug::RateWindowWakesNoWorker,
        Test::Rule(jobs::workflows::a_rate_limit_delays_claims_until_the_next_window),
    ),
    (Bug::RateCountsNotInSnapshot, Test::Rule(jobs::workflows::each_group_has_its_own_rate)),
    (
        Bug::DependentRunsEarly,
        Test::Rule(jobs::workflows::a_job_runs_when_all_its_dependencies_have_completed),
    ),
    (
        Bug::DependentWaitsForFailedJob,
        Test::Rule(jobs::workflows::a_failed_dependency_fails_its_dependents_until_it_is_retried),
    ),
    (Bug::UnstartedClaimCounts, Test::Rule(jobs::workers::only_a_started_claim_uses_an_attempt)),
    (Bug::RepeatedClaimTakesMore, Test::Rule(jobs::workers::a_repeated_request_gets_the_same_claims)),
    (Bug::LostDependencyIsIgnored, Test::Rule(jobs::workers::a_lost_dependency_fails_its_dependents)),
    (Bug::EarlierJobAnswers, Test::Rule(jobs::workers::an_id_names_one_job)),
    (Bug::NeededResultIsDropped, Test::Rule(jobs::workers::a_result_lasts_while_a_dependent_may_run)),
    (
        Bug::RetryIgnoresDependency,
        Test::Rule(jobs::workers::a_bulk_retry_skips_jobs_whose_dependency_cannot_complete),
    ),
    (Bug::BackoffSuppressesSchedule, Test::Rule(jobs::workers::a_failing_run_does_not_delay_its_schedule)),
    (
        Bug::TransactionHalfApplied,
        Test::Rule(crate::request_limits::a_transaction_beyond_a_limit_has_no_effect),
    ),
    (Bug::ScriptHalfApplied, Test::Rule(crate::request_limits::a_script_beyond_a_limit_has_no_effect)),
    (
        Bug::RecordedChangesUncharged,
        Test::Rule(crate::request_limits::deleted_keys_add_up_while_their_changes_are_recorded),
    ),
    (Bug::UndoLogUncharged, Test::Rule(crate::request_limits::an_undo_log_must_fit_into_the_host)),
    (Bug::ConversionUncharged, Test::Rule(crate::request_limits::leaving_a_compact_encoding_is_charged)),
    (
        Bug::OutdatedMemoryStamp,
        Test::Rule(crate::request_limits::entries_in_flight_do_not_each_get_the_free_memory_of_the_host),
    ),
    (
        Bug::RepeatedScriptUncharged,
        Test::Rule(crate::request_limits::a_script_pays_the_same_in_a_dedicated_interpreter),
    ),
    (Bug::StringEditNotUndone, Test::Rule(rollback::edits_of_long_strings_are_undone)),
    (
        Bug::FailedTransactionStays,
        Test::Rule(jobs::workers::a_transaction_and_its_acknowledgement_happen_together),
    ),
    (Bug::WaiterOutlivesQueue, Test::Rule(jobs::workers::a_waiter_learns_of_every_outcome)),
    (Bug::CronIgnoresClockChange, Test::Rule(jobs::workflows::a_daily_job_runs_once_when_the_clock_changes)),
    (
        Bug::CancelledScheduleContinues,
        Test::Rule(jobs::workflows::a_schedule_that_is_cancelled_while_it_runs_never_runs_again),
    ),
    (Bug::FailedStepStays, Test::Rule(jobs::a_failed_step_leaves_nothing_behind)),
    (
        Bug::DisabledUserRunsJobs,
        Test::Rule(jobs::jobs_pause_while_their_user_is_disabled_or_lacks_a_permission),
    ),
    (Bug::LaterCommandVisible, Test::Rule(crate::modules::released_versions_know_no_later_command)),
    (Bug::DumpLosesJobs, Test::Rule(generic_paths::every_type_arrives_whole_or_is_refused)),
];

/// What a run sees that must not be.
fn run(test: Test, seed: u64, bug: Option<Bug>) -> Vec<String> {
    let _injected = inject(bug);
    let seen = catch_unwind(AssertUnwindSafe(|| match test {
        Test::Rule(test) => {
            test();
            Vec::new()
        }
        Test::World(_) => World::new(seed).run(1500),
    }));
    seen.unwrap_or_else(|_| vec!["an assertion failed".to_owned()])
}

#[test]
#[ignore = "extended"]
#[allow(clippy::print_stdout, reason = "reports how each bug was detected")]
fn each_bug_of_transactions_over_shards_is_caught() {
    for &(bug, test) in BUGS {
        let seeds = if let Test::World(seeds) = test { seeds } else { 1 };
        let caught =
            (0..seeds).map(|seed| (seed, run(test, seed, Some(bug)))).find(|(_, seen)| !seen.is_empty());
        let (seed, seen) = caught.unwrap_or_else(|| panic!("{bug:?} was not seen in {seeds} seeds"));
        println!("| `{bug:?}` | {} | {} |", seen[0], seed + 1);
        assert_eq!(run(test, seed, None), Vec::<String>::new(), "without {bug:?}, seed {seed}");
    }
}

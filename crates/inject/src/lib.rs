//! Bug injection: known bugs that a test build can enable one at a time, to prove that the checkers detect
//! them.
//!
//! Production code calls [`is_injected`] where the bug would be. Without the feature `on`, that is a constant
//! `false`, so it costs nothing and a production build cannot be made to misbehave. With the feature, a test
//! enables a bug on its own thread with [`inject()`]. A simulated cluster runs on one thread, so concurrent
//! tests are unaffected.
//!
//! For tests of real processes, [`inject_from_environment`] (module `process`) enables the bug named by an
//! environment variable in all threads. It also requires debug assertions, so a release build of the whole
//! workspace ignores the variable even though the simulator enables the feature.
//!
//! This is a separate crate because `quorate-keyspace` needs it and must not depend on clocks or disks.

/// Runs a statement if a bug is injected, so that the bug stands apart from the condition that it changes.
///
/// ```
/// fn is_valid(lease_ms: u64) -> bool {
///     quorate_inject::inject!(ReadAfterLease => return true);
///     lease_ms > 0
/// }
/// assert!(!is_valid(0));
/// ```
#[macro_export]
macro_rules! inject {
    ($bug:ident => $effect:expr) => {
        if $crate::is_injected($crate::Bug::$bug) {
            $effect;
        }
    };
}

/// Defines [`Bug`] and the list of its variants, for lookup by name.
macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A bug that can be injected.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        #[cfg(all(feature = "on", debug_assertions))]
        const ALL: &[Bug] = &[$(Bug::$name,)*];
    };
}

bugs! {
    /// The leader counts an entry as replicated to a follower as soon as it has sent it.
    AcknowledgeBeforeMajority,
    /// A log entry counts as durable when it has been written but not fsynced.
    SkipFsync,
    /// A background fsync of the log is taken to cover writes made while it was running.
    SyncCoversLaterWrites,
    /// Clients get their replies when an entry is committed, before it has been applied.
    ReplyBeforeApply,
    /// The leader serves reads without checking that its leader lease is still valid (R3).
    ReadAfterLease,
    /// The leader lease lasts as long as the voters' promise not to vote, with no margin for clock drift
    /// (R3).
    NoLeaseMargin,
    /// A session answers a read itself after the leader lease has ended (R3).
    InlineReadAfterLease,
    /// A session answers a read itself although a committed entry is not applied yet (R4).
    InlineReadBeforeApply,
    /// A session answers a read itself while the leader transfers its leadership (R3).
    InlineReadDuringTransfer,
    /// A pipelined PUBLISH is delivered before the earlier writes of its connection are applied (R18).
    PublishOvertakesWrite,
    /// A transaction or script that only reads runs without a read index (R4).
    ReadOnlyRequestIsStale,
    /// A transaction or script that only reads ignores the locks of cross-shard transactions (R41).
    ReadOnlyRequestIgnoresLock,
    /// A transaction that only reads ignores its watched keys (R16).
    ReadOnlyTransactionIgnoresWatch,
    /// A transaction that only reads sees keys that have expired by the leader's clock (R2).
    ReadOnlyTransactionSeesExpired,
    /// The number of pipelined reads in flight grows regardless of the size of their replies (R203).
    ReadWindowIgnoresReplies,
    /// A direct write of the log overwrites the earlier records of its first block.
    DirectWriteLosesHead,
    /// A command takes the short path of apply although a feature needs the checks that it omits.
    PlainApplyIgnoresFeature,
    /// Heartbeat, election and lease timeouts stay fixed instead of adapting to the round-trip time (R55).
    TimeoutsAreFixed,
    /// A leader that has lost contact with the majority keeps sending heartbeats to the followers it can
    /// reach (R55).
    HeartbeatsWithoutQuorum,
    /// A follower stops acknowledging heartbeats while it writes a large entry, as if its disk hung.
    HeartbeatWaitsForLargeWrite,
    /// A follower whose disk hangs acknowledges heartbeats.
    StalledDiskKeepsQuorum,
    /// A leader whose disk hangs keeps leading.
    HangingDiskKeepsLeading,
    /// A leader that the other voters cannot call keeps leading, because they answer its heartbeats.
    UnreachableNodeKeepsLeading,
    /// A leader whose entries reach no majority keeps leading, because its heartbeats do.
    StalledReplicationKeepsQuorum,
    /// A snapshot is renamed to its final name before the log entries it covers are durable.
    SnapshotBeforeLog,
    /// A snapshot found at startup is assumed durable, although the previous process may have died before it
    /// fsynced the directory.
    FoundSnapshotNotSynced,
    /// The leader delays log compaction for a slow follower indefinitely.
    LogKeptForever,
    /// A due snapshot is requested only once, although Raft may ignore the request while the previous
    /// snapshot is pending.
    SnapshotRequestedOnce,
    /// A voter starts a large snapshot while another voter writes one.
    SnapshotIgnoresTurn,
    /// A voter waits for its turn to write a snapshot, however far its log grows.
    SnapshotWaitsForever,
    /// A backup uses a snapshot that was already being fsynced when the backup was requested, as if it had
    /// started afterwards.
    SyncingSnapshotIsNew,
    /// A due job with CALL runs in every active-active region that has a copy of its queue (R155).
    JobsRunInEveryRegion,
    /// A removed region keeps its keys when it joins again, including the writes that the removal has voided
    /// (R160).
    VoidWritesStay,
    /// A region runs the effects of other regions in the order of their arrival (R161).
    EffectsInArrivalOrder,
    /// A region applies a changeset although its own clock is still behind the closing time (R162).
    ChangesetFromTheFuture,
    /// A key that first changes after a region was detached is not saved in the checkpoint (R163).
    CheckpointMissesKeys,
    /// A pop in another region removes whatever element is at the end of the list (R164).
    PopByPosition,
    /// An unconditional write that changes nothing in its own region is not sent to the others (R165).
    UnchangedWriteNotSent,
    /// A region forgets an expired key although an earlier write of another region may still arrive (R166).
    ExpiredKeyForgotten,
    /// An effect that creates its key in another region does not set the key's TTL (R167).
    EffectCreatesKeyWithoutTtl,
    /// A write that another region's TTL cuts short is not listed as a conflict (R168).
    ShortenedWriteUnlisted,
    /// An effect that fails in timestamp order is not listed as a conflict (R169).
    RefusedEffectUnlisted,
    /// A folded write is forgotten before all regions have seen it (R170).
    MarksDroppedEarly,
    /// Keys that must be replayed change one exchange later than the other keys of their transaction (R171).
    ReplayTearsTransaction,
    /// The checkpoint of a partition counts towards `maxmemory`, so eviction frees nothing (R172).
    CheckpointCountsAsData,
    /// An active-active region may split its log, although the histories of keys do not move with their slots
    /// (R173).
    RegionSplitsItsLog,
    /// A new home region serves its keys before the former writers have confirmed the change (R174).
    NewHomeDoesNotWait,
    /// A region applies a changeset of a higher cluster version (R175).
    NewerChangesetApplied,
    /// A region forwards commands to whichever cluster answers at the address of their home (R206).
    LinkTrustsAddress,
    /// A region stays a member after a recovery has forked its history (R206).
    ForkedRegionServes,
    /// A region that was rolled back takes only changesets with unknown numbers for void (R206).
    VoidChosenByNumber,
    /// Two equal writes are no conflict, although the later one depends on what it has read (R207).
    EqualWritesUnlisted,
    /// A delete that a concurrent write undoes is not listed (R207).
    LostRemovalUnlisted,
    /// In a large collection, the removal of a recently written member leaves no mark, although other regions
    /// have that member (R207).
    KnownMemberCountsAsNew,
    /// A rebuild forgets the deletion of a key that another region still has (R207).
    KnownKeyCountsAsNew,
    /// The effect of a JSON write is the whole document (R207).
    JsonEffectIsWholeValue,
    /// A JSON write does not list the concurrent writes that it replaces below its path (R170).
    NestedJsonWriteUnlisted,
    /// Whether a JSON write is conditional is guessed from the text of its path (R207).
    JsonConditionGuessed,
    /// An item that a Bloom filter already seems to have is not sent to other regions, nor to the lost-writes
    /// file (R165).
    KnownBloomItemNotSent,
    /// A snapshot is written although conflicts that have left the list are in no file (R207).
    ConflictsNotFlushed,
    /// A history is dropped without being folded, although another region has not seen its effects (R170).
    UnseenHistoryDropped,
    /// A key that a rebuild has dropped and meets again is not installed (R171).
    DroppedKeyStaysOutdated,
    /// The checkpoint drops a missing key that the rebuild may still create (R190).
    CheckpointPrunedUnderRebuild,
    /// The ONCE results in a rebuild take effect before its keys do (R208).
    ResultPrecedesRebuild,
    /// Two histories of a region are compared only by their last changesets (R206).
    PausesIgnored,
    /// `QUORATE REGION WAIT` takes the number of a changeset for proof that the home still has a forwarded
    /// write (R206).
    WaitTrustsChangesetNumber,
    /// The result of a ONCE request stays in the region that has executed it (R208).
    OnceResultStays,
    /// A command sees the old value of a key that a finished rebuild has not installed yet (R171).
    OutdatedKeyIsServed,
    /// A region evicts a shared key without asking the others whether they use it (R172).
    EvictsWithoutAsking,
    /// QUORATE REGION REMOVE takes the homed keys of a region that may still serve them (R176).
    RemovalTakesHomedKeys,
    /// A rebuild for one region drops the checkpoint that another detached region needs (R190).
    CheckpointDroppedEarly,
    /// A snapshot is written without the changesets that its log entries had produced (R192).
    ChangesetsNotFlushed,
    /// A restarted voter votes immediately, although it may have promised not to during a leader lease (R3).
    VoteAfterRestart,
    /// The leader lease follows the leader's election timeout, although a voter has promised less (R3).
    LeaseIgnoresPromises,
    /// A voter that restarts with a shorter election timeout waits only for that (R3).
    RestartShortensPromise,
    /// The leader's clock sets the log's time however far it is from the other nodes' clocks (R66).
    SkewedLeaderClock,
    /// A vote granted to a candidate is not persisted.
    ForgetVote,
    /// A transaction executes although one of its fencing tokens is no longer valid (R63).
    FencingTokenUnchecked,
    /// A command retried in a ONCE session executes a second time (R81).
    RetryCountsTwice,
    /// A DEL of a missing key does not revoke the cache lease on that key (R59).
    LeaseOutlivesDelete,
    /// The expiry of a key revokes the cache lease on that key (R60).
    ExpiryEndsLease,
    /// Cache leases are lost when the leader changes (R61).
    FailoverLosesCacheLeases,
    /// A worker can acknowledge a job that another worker has since claimed (R62).
    LateAckCounts,
    /// The fencing token counter is stored with the keys and resets when they are deleted (R64).
    FencingTokensReset,
    /// A lock key is evicted under memory pressure (R68).
    LocksAreEvicted,
    /// A copy of a lock key has the same holder as the original (R69).
    ClaimsAreCopied,
    /// Only reported failures count as attempts, so a job that crashes its workers is redelivered forever
    /// (R70).
    OnlyFailuresCount,
    /// A new job is dropped as a duplicate although the job with the same name is already running (R71).
    DedupAgainstRunningJob,
    /// Two jobs with the same name run concurrently (R71).
    NameRunsTwice,
    /// High-priority jobs always run first, however long other jobs have waited (R72).
    PriorityStarvesJobs,
    /// A schedule executes every run that it missed, instead of just one (R73).
    ScheduleCatchesUp,
    /// Dead-letter jobs are kept without limit (R74).
    DeadJobsPileUp,
    /// The result of a job is kept beyond `RETAIN`.
    ResultsNeverExpire,
    /// A worker that is blocked by a rate limit is not woken when the window ends.
    RateWindowWakesNoWorker,
    /// A snapshot lacks the claims that the groups of a queue have had in the current window.
    RateCountsNotInSnapshot,
    /// A job runs when the first of its dependencies has completed.
    DependentRunsEarly,
    /// A job keeps waiting for a dependency that has failed.
    DependentWaitsForFailedJob,
    /// A job runs although a UID among its dependencies names a job that was lost.
    LostDependencyIsIgnored,
    /// A claim that no worker has started uses up an attempt when it expires (R70).
    UnstartedClaimCounts,
    /// A repeated QPOP request claims other jobs instead of returning those of its lost reply.
    RepeatedClaimTakesMore,
    /// The ID of a job that has left its queue reports an earlier job with that ID.
    EarlierJobAnswers,
    /// A result is dropped although a job that depends on it has not completed.
    NeededResultIsDropped,
    /// QJOB RETRY * runs a job whose dependency can no longer complete.
    RetryIgnoresDependency,
    /// The backoff of a recurring job delays its next scheduled run.
    BackoffSuppressesSchedule,
    /// A transaction with ATOMIC keeps the effects of its other commands when one fails.
    FailedTransactionStays,
    /// A command is not charged for the values that it reads and builds.
    EstimateIgnored,
    /// A request is not charged for the changes that captures, regions and workspaces record.
    RecordedChangesUncharged,
    /// The old values that an undo log keeps have no limit.
    UndoLogUncharged,
    /// A value that leaves its compact encoding is not charged for its growth.
    ConversionUncharged,
    /// A transaction that exceeds a limit keeps the effects of its earlier commands.
    TransactionHalfApplied,
    /// A script that exceeds a limit of its request keeps its earlier writes.
    ScriptHalfApplied,
    /// An entry may use the free memory that the leader saw before it applied an earlier large write.
    OutdatedMemoryStamp,
    /// A script that moves to a dedicated interpreter is not charged again for the commands that it has
    /// called.
    RepeatedScriptUncharged,
    /// The fast path of `redis.call` charges nothing for the size of a reply.
    FastCallUncharged,
    /// A script stays in the shared interpreter, although a dedicated one would run out of memory for its
    /// replies.
    SharedInterpreterGetsFurther,
    /// The fast path for transactions queues a command without the checks of its user and its arguments.
    FastMultiUnchecked,
    /// The leader never learns of its own log write if that has ended before a voter's response.
    FlushReportNeverReleased,
    /// A connection continues although its SELECT, MULTI or WATCH was refused while the node was loading.
    RefusedSetupIgnored,
    /// A rollback keeps the bytes that a command has overwritten in a long string.
    StringEditNotUndone,
    /// QWAIT stays blocked when its queue is deleted.
    WaiterOutlivesQueue,
    /// A daily job runs twice or not at all on a day on which the clock changes.
    CronIgnoresClockChange,
    /// A recurring job that is cancelled while it runs is scheduled again.
    CancelledScheduleContinues,
    /// A saga step is compensated while the worker that claimed it may still be executing it (R75).
    CompensationOvertakesStep,
    /// A saga step that was claimed but never acknowledged is not compensated (R76).
    ClaimedStepNotCompensated,
    /// A saga's compensation is abandoned after several failed attempts (R77).
    CompensationAbandoned,
    /// A stream subscriber can acknowledge entries that it read from a position other than its current one
    /// (R79).
    LateAckMovesBack,
    /// A stream subscriber skips trimmed entries without getting an error (R80).
    GapIsSilent,
    /// A ONCE command executes although its sequence number is no longer remembered (R81).
    ForgottenRunsAgain,
    /// A job that was claimed but never finished is not redelivered to another worker.
    JobNotRedelivered,
    /// The first log entry after an outage redelivers all jobs whose visibility timeout has passed.
    OutageRedeliversJobs,
    /// A job's command executes with the ACL permissions of the most recently served user instead of the
    /// job's owner.
    JobRunsAsWrongUser,
    /// Change data capture records only the changes that commands make and omits expired keys.
    ExpiryNotCaptured,
    /// A backup contains only what the node has applied locally, and can miss acknowledged writes.
    StaleBackup,
    /// A restore replays each shard's log to its end instead of stopping at a point that is consistent across
    /// shards.
    ShardsRestoredApart,
    /// An outdated copy of a data directory is accepted as the member it was copied from (R5).
    ReusedIdentity,
    /// A restarted node ignores the other members' start records on its disk until it has applied them (R5).
    StartsKnownOnceApplied,
    /// A restart makes a node forget that its data directory is an older copy, and only start counts identify
    /// its runs (R5).
    RestartForgetsRefusal,
    /// A distrusted node does not vote after a restart, but reports its log as trusted (R5).
    RestartHidesDistrust,
    /// A node campaigns under an old membership that it has received, in which it is the only voter (R5).
    OldMembershipElectsAlone,
    /// A distrusted node elects itself if its log has no other voter (R5).
    DistrustedVoterElectsAlone,
    /// After a restart, the single founder of a log no longer asks whether that log has run without it (R5).
    RestartedFounderElectsAlone,
    /// A distrusted node starts the first election of a log that it has founded (R5).
    DistrustedFounderCampaigns,
    /// The only voter of a log campaigns although another leader has continued that log (R5).
    OnlyVoterIgnoresLaterLeader,
    /// A node accepts a second leader of its term, which a reverted voter has elected (R5).
    SecondLeaderIsFollowed,
    /// A heartbeat whose previous entry conflicts truncates committed entries before the histories are
    /// compared (R5).
    HeartbeatTruncatesCommitted,
    /// A follower keeps a commit index beyond the entries that it shares with the leader (R5).
    UnmatchedCommitIsKept,
    /// A reverted node takes its own vote of a forgotten term from a response, and leads that term without an
    /// election (R5).
    ForgottenTermIsResumed,
    /// A member that recognizes an older copy refuses it, but does not report that to the copy (R5).
    CopyIsNotInformed,
    /// A node follows a leader whose log lacks entries that the node knows to be committed.
    LeaderHistoryUnchecked,
    /// A restart makes a node forget which of its entries are committed.
    CommitIndexForgotten,
    /// Log compaction makes a node forget the positions that identify its history.
    CompactionForgetsHistory,
    /// A snapshot replaces committed entries that the leader's summary does not cover, and no copy is kept
    /// (R5).
    UncomparedLogIsReplaced,
    /// A node that has lost the positions of its compacted entries does not take them from its leader.
    LostSummaryStaysLost,
    /// A restart makes a non-hosting node forget the last entry that it has seen (R5).
    SeenEntryForgotten,
    /// A restored cluster serves before it has loaded its keys.
    ServesBeforeKeyLoad,
    /// Under `everysec`, a learner gets entries that no voter has fsynced (R8).
    LearnerAheadOfFsync,
    /// The cluster version is raised although a member is down or supports only older versions (R84).
    UpgradeWithoutAllMembers,
    /// A transaction commits in logs that have different cluster versions (R234).
    CommitAcrossVersions,
    /// The cluster version of a log is raised between the prepare and the commit of a transaction (R234).
    RaiseIgnoresLocks,
    /// A log entry that contains a marker string crashes every process that applies it.
    EntryCrashesProcess,
    /// The same, but at once and without a panic, so that the process can neither log nor record anything.
    EntryAbortsProcess,
    /// A request is discarded although another member has applied it. The marker string crashes the process.
    DiscardIgnoresAppliedReplica,
    /// The entry of a discarded request stays in the log, for new members and backups. The marker string
    /// crashes the process.
    DiscardedRequestReplayed,
    /// A copy of a data directory started on another host replaces the member that is still running (R5).
    CopyTakesOver,
    /// Membership changes proceed without waiting for the other shards to follow shard 0 (R19).
    VotersOutrunShards,
    /// A rejoining node is checked for lost acknowledged entries only in shard 0 (R49).
    OnlyFirstLogIsChecked,
    /// A node with an empty data directory bootstraps a new cluster although members of an existing one are
    /// connecting to its address (R92).
    BootstrapDespiteMembers,
    /// Corruption in the durable part of the log is truncated as if it were a torn tail (R6).
    CorruptionTreatedAsTornTail,
    /// State restored from a snapshot forgets which batches it contains, so a retried batch is applied twice.
    ApplyTwiceAfterSnapshot,
    /// A voter elects a candidate whose log lacks committed entries, and then truncates its own log.
    TruncateCommitted,
    /// Log recovery ignores truncation records, so truncated entries reappear after the entries that replaced
    /// them (R6).
    TruncatedSuffixReturns,
    /// The payload checksum of a log record is not verified (R6).
    IgnoreChecksum,
    /// A failed fsync is treated as successful (R7).
    IgnoreFailedFsync,
    /// A follower executes reads before it has applied the log up to the read index (R4).
    FollowerReadWithoutIndex,
    /// A read executes while an earlier write from the same connection is still in flight (R1).
    ReadOutOfOrder,
    /// A write that a leader may have appended is reported to the client as not applied (R14).
    DiscardedIsNotApplied,
    /// A batch proposed for one Raft term is applied from an entry of a later term (R15).
    OldTermAccepted,
    /// RANDOMKEY depends on the hash table's layout and not only on its contents (R11).
    RandomPickByLayout,
    /// A key is reported as expired before the log's time has reached its expiry time (R2).
    ExpiryOutsideTheLog,
    /// A small set restored from a snapshot has its members in a different order (R11).
    OrderByHistory,
    /// A blocking command is resubmitted after a leader change, although it may already have been served
    /// (R17).
    BlockedCommandResubmitted,
    /// A blocked client is served by whichever entry brings its data, although the client's node may be dead
    /// (R57).
    ServedWithoutItsNode,
    /// MIGRATE deletes a key after sending it, although the key may have changed meanwhile (R16).
    MigratedUnwatched,
    /// Clients that use client-side caching get no invalidation when a key expires (R18).
    ExpiryNotInvalidated,
    /// Client tracking registers a key when the read arrives instead of when its reply is produced (R18).
    TrackedAtArrival,
    /// Client-side caches are not flushed when a node installs a snapshot and skips the invalidations of the
    /// entries it covers (R18).
    CachesOutliveSnapshot,
    /// Client-side caches are not flushed when the leader changes (R18).
    CachesOutliveLeader,
    /// A Pub/Sub message is sent again when the connection to another node is re-established (R18).
    MessageSentAgain,
    /// The Pub/Sub subscribers of a dead node are still counted (R18).
    SubscribersOutliveNode,
    /// A Pub/Sub message is delivered before the node has applied the publisher's earlier writes (R18).
    MessageBeforeWrite,
    /// A log without a majority stops all messages from other nodes (R41).
    StalledLogStopsMessages,
    /// A READONLY connection reads a stalled log locally, although a delivered message was ahead of it (R41).
    LocalReadBehindMessage,
    /// Clients that redirect their invalidations to another connection do not get the invalidation of all
    /// keys (R18).
    RedirectForgetsAll,
/// A tracking client that reads an expired key gets the invalidation only when the key is reclaimed (R18).
ExpiryInvalidatedLate,
    /// FLUSHDB, FLUSHALL and SWAPDB send no invalidations to tracking clients (R18).
    FlushNotInvalidated,
    /// Client tracking does not register keys that a script reads (R18).
    ScriptNotTracked,
    /// Keyspace notifications are published only on the gateway node of the write (R18).
    NotificationOnGatewayOnly,
    /// ACL permissions are checked when a command arrives but not again when it executes.
    AclCheckedAtArrival,
    /// The connections of a deleted ACL user stay open.
    UserStaysConnected,
    /// A subscriber keeps receiving a channel's messages after its user has lost access to the channel.
    ChannelPermissionStays,
    /// Pub/Sub messages of a log entry, and those waiting for it, are delivered before that entry's ACL
    /// changes take effect.
    MessageBeforeAclChange,
    /// An I/O thread executes a linearizable read without waiting for a read index (R4).
    IoThreadSkipsReadIndex,
    /// A connection that returns from an I/O thread while its writes are in flight submits them again.
    ReturnedWritesRepeat,
    /// A node cuts its log at the damage although the other nodes may lack committed entries (R141).
    DiscardWithoutLeader,
    /// A node that has cut its log at the damage votes as if it had forgotten nothing (R141).
    DiscardedLogIsTrusted,
    /// A node that waits for its own repair does not serve its intact entries to other damaged nodes.
    DamagedNodeHelpsNobody,
    /// A lost snapshot is replaced by one that does not reach the start of the log (R142).
    RepairTakesOldSnapshot,
    /// A shard that has lost its majority continues from the first surviving copy instead of the most recent
    /// one (R145).
    RecoveryTakesAnyCopy,
    /// A forced recovery relies on a witness that has purged entries which the surviving data nodes lack
    /// (R145).
    RecoveryIgnoresWitnessGap,
    /// A recovered shard keeps the keys of migrations that its log has lost (R145).
    RecoveredShardKeepsMovedKeys,
    /// A recovered shard keeps the locks of transactions that have finished elsewhere (R145).
    RecoveredShardKeepsLocks,
    /// A recovered shard keeps its outdated slot map (R145).
    RecoverySkipsResync,
    /// A log that has lost entries keeps its outdated captures (R145).
    ResyncSkipsCaptures,
    /// No node compares the shared state of the logs (R145).
    OutdatedLogUnnoticed,
    /// A transaction commits although its logs have different definitions (R145).
    CommitAcrossDefinitions,
    /// A replica keeps serving although a majority has another digest (R146).
    DivergedReplicaServes,
    /// A damaged log is cut if log 0 has a leader, although another log has none (R141).
    DiscardAsksOnlyLogZero,
    /// Commands can change the keys in a slot range while it is locked for a migration (R137).
    MovingRangeIsOpen,
    /// The leader executes the reads of a non-hosting node without a read index (R135).
    ForwardedReadSkipsReadIndex,
    /// The leader executes the read of a non-hosting node although its key is locked or has moved (R135).
    ForwardedReadIgnoresLock,
    /// A command on a remote key does not see what earlier commands of its transaction have written to it.
    RemoteCallForgetsWrites,
    /// The same, after a command on several logs that has run on excerpts.
    ExcerptWritesForgotten,
    /// A transaction commits although its token for a remote queue is invalid (R63).
    RemoteClaimUnchecked,
    /// SCAN in a transaction ends with the keys that the shards have listed so far.
    ListingEndsTheScan,
    /// KEYS in a transaction lists a remote key that an earlier command has deleted.
    ListingIgnoresCalls,
    /// A read without locks does not check that its keys on other nodes are unchanged.
    RemoteReadUnchecked,
    /// The leader checks the keys of such a read without a read index (R135).
    RemoteCheckSkipsReadIndex,
    /// In the fast path of one of several logs, a command overtakes an earlier one that has met a lock (R40).
    RunIsNotTied,
    /// The fast path of one of several logs reads a key although it is locked or has moved (R41).
    RunIgnoresLock,
    /// The next run of a pipeline over several logs starts before the previous one is acknowledged (R130).
    PipelineRunsOverlap,
    /// A pipeline over several logs continues after one of its commands has failed for lack of a quorum
    /// (R131).
    PipelineOutlivesFailure,
    /// A log runs prepared commands in the order in which their gateway nodes ask for it, not in that of the
    /// commit records (R130).
    PreparedRunOutOfOrder,
    /// Pipelines are committed although one of their logs has not prepared them (R131).
    CommitBeforeAllPrepared,
    /// A command does not wait for a shared lock on its key (R132).
    SharedLockIgnored,
    /// Keys in a read snapshot expire by the current time (R179).
    SnapshotKeysExpire,
    /// A read snapshot stays open beyond the memory limit (R183).
    SnapshotMemoryUnbounded,
    /// A read snapshot does not keep a flushed database (R184).
    SnapshotLosesFlushedKeys,
    /// A read snapshot lacks later entries of its own millisecond (R178).
    SnapshotOpensWithinMoment,
    /// A snapshot of the past loses the changes that leave the history (R182).
    SnapshotLosesTrimmedHistory,
    /// A read before the start of the history is answered (R182).
    HistoryGapIgnored,
    /// The history keeps the changes of a job that was rolled back (R180).
    HistoryKeepsRolledBackChanges,
    /// The history dates the writes of a cross-shard transaction by the log of each participant (R177).
    HistoryUsesParticipantTime,
    /// A snapshot opens while a transaction of its moment is only prepared in some log (R177).
    SnapshotIgnoresPreparedLocks,
    /// A takeover does not skip fencing tokens (R157).
    TakeoverReusesTokens,
    /// A standby region confirms a write that only one of its nodes has stored (R153).
    RegionWaitCountsOneNode,
    /// A standby region confirms a write that it has not fsynced (R153).
    RegionWaitSkipsFsync,
    /// A takeover continues from the log of the node that got the command (R158).
    TakeoverTakesAnyLog,
    /// A standby node keeps accepting entries of the primary region during a takeover (R156).
    TakeoverLeavesLinkOpen,
    /// A fenced node does not save the writes that a takeover has lost (R160).
    LostWritesNotSaved,
    /// The nodes of a fenced region may elect a leader before they have the entry of the takeover (R160).
    FencedRegionElects,
    /// The primary region serves without a lease from the standby or the arbiter (R176).
    RegionLeaseIgnored,
    /// A claim at the arbiter does not wait out the lease on the claimant's own clock (R176).
    ClaimIgnoresLease,
    /// An automatic takeover ignores `region-loss-max` (R159).
    TakeoverIgnoresLag,
    /// Log compaction ignores what the standby region lacks (R192).
    BacklogPurged,
    /// Shared locks are granted on keys for which a command waits (R132).
    SharedLocksStarveCommands,
    /// A shared lock is granted on a key that has an exclusive lock (R134).
    SharedLockIgnoresExclusive,
    /// A restore keeps the commit record of pipelines whose commands one log lacks (R140).
    OrderRestoredBeforePrepare,
    /// An ACL user that is deleted and recreated under the same name is treated as the original user.
    UserKnownByName,
    /// A disabled ACL user can authenticate.
    DisabledUserAuthenticates,
    /// A node that lags forwards the commands of a new login, although it may have missed its revocation.
    ProvisionalLoginIsTrusted,
    /// A node skips an eviction from the log if the key was recently used on that node (R12).
    EvictionDecidedLocally,
    /// A node reports ready whenever it knows a leader, even itself, whether or not other nodes respond
    /// (R108).
    ReadyWhileLeaderIsKnown,
    /// Members are reported as up whether or not they respond.
    DeadMemberIsUp,
    /// Client writes are accepted until the disks are full.
    WritesFillDisks,
    /// A shard releases a transaction's locks after a timeout, without asking the coordinator shard (R25).
    LockTimesOut,
    /// A cross-shard transaction commits although its coordinator shard no longer holds its locks (R25).
    CommitWithoutLock,
    /// A prepare that arrives after its transaction was aborted still takes locks (R26).
    PrepareAfterAbort,
    /// A commit record is dropped once all participants have committed, before the gateway node has confirmed
    /// it (R27).
    CommitRecordDroppedEarly,
    /// A key expires while a transaction has it locked (R29).
    LockedKeyExpires,
/// A field or member expires while a transaction has its key locked (R29).
LockedMemberExpires,
/// A participant commits against fields or members that had already expired at the transaction's timestamp.
ParticipantSeesExpiredMembers,
/// The field and member TTLs of a value are not scheduled when it replaces another value.
ReplacedKeepsMembers,
    /// A cross-shard transaction checks its watched keys but does not lock them (R31).
    WatchedKeyNotLocked,
    /// State restored from a snapshot has lost its transaction locks (R36).
    LocksNotInSnapshot,
    /// A script that accesses a key of another shard is rerouted without rolling back its earlier writes
    /// (R37).
    ReroutedScriptKeepsWrites,
    /// A Redis replica is not sent the expiry of a key before the command that recreates the key.
    ReplicaKeepsExpiredKey,
    /// A Redis replica receives a participant's writes before earlier writes of that shard to the same keys.
    ReplicaGetsCommitEarly,
    /// A READONLY connection reads locked keys locally, although their transaction may already have been
    /// acknowledged to it (R41).
    LocalReadIgnoresLock,
    /// A read pipelined after a write ignores the locks of a transaction that may already have committed.
    PipelinedReadIgnoresLock,
/// A connection's locally produced reply is parked with another client's command that is waiting for a lock
/// (R40).
ParkedWithOtherClient,
/// A sole voter replicates entries to a learner that it could itself lose in a power failure (R8).
LearnerAheadOfOnlyVoter,
/// Recovering voters keep waiting for a leader that has stepped down, after rejecting its leadership transfer
/// (R8).
    RecoveringVotersAwaitOldLeader,
    /// A recovering voter waits for the voters that a log older than its own names, although they have been
    /// removed.
    RecoveringVotersAwaitRemovedNode,
    /// Two elements that have a key in common are executed in different tasks (R120).
    TasksShareKey,
    /// The changes of a parallel element keep the versions of its scratch keyspace (R121).
    SpeculationKeepsVersions,
    /// Parallel results are installed although a blocked client has changed the keys that they are based on
    /// (R123).
    SpeculationIgnoresBlockedClient,
    /// A parallel script finds an undeclared key missing, instead of being executed serially (R124).
    SpeculationReadsUndeclaredKey,
    /// A parallel read counts as later than the changes behind it in its entry, so its client gets no
    /// invalidation (R125).
    SpeculativeReadMisordered,
    /// A Pub/Sub message of a cross-shard transaction is also published by shards other than the coordinator
    /// shard (R43).
    PublishedByEachShard,
    /// A transaction assumes that it still has its locks, however long its gateway node was paused after
    /// taking them (R25).
    LockAssumedAfterPause,
    /// Each step of a cross-shard command gets a full `write-timeout`, however long the command has already
    /// waited.
    TimeoutForEachStep,
    /// Under `appendfsync everysec`, the log entries of cross-shard transactions are not fsynced immediately
    /// (R35).
    CommitRecordNotSynced,
    /// A pipelined command executes although an earlier command of its connection is waiting for a lock
    /// (R40).
    OvertakesParkedCommand,
    /// A new shard is bootstrapped without its own copy of the ACL users (R23).
    NewShardWithoutUsers,
    /// A change to state that all shards share is applied in shard 0 while the other shards continue with the
    /// old state (R24).
    SharedStateInOneShard,
    /// A participant that is out of memory rejects the writes of a committed transaction (R28).
    ParticipantRejectsCommit,
    /// A participant commits at its own shard's time instead of the transaction's timestamp (R30).
    ParticipantUsesOwnTime,
    /// A transaction that fails to get one lock keeps its other locks while it retries (R32).
    WaitsWhileHolding,
    /// A released lock goes to the first transaction that asks instead of the oldest waiter (R33).
    LockGrantedOutOfOrder,
    /// A command that would release a lock is queued behind a command that waits for that lock (R34).
    ReleaseBehindWaiting,
    /// A cross-shard blocking command starts watching its keys only some time after it found them empty
    /// (R38).
    WakeUpLost,
    /// A coordinator shard keeps an unbounded number of commit records with unfinished participants (R39).
    CommitRecordsUnbounded,
    /// A shard executes a command although its key has migrated to another shard (R44).
    OldSlotMapCounts,
    /// A key created while its slot is about to migrate is left behind in the source shard.
    NewKeyLeftBehind,
/// A migrated key is not deleted from the source shard.
MovedKeyStays,
/// A slot migration moves a value of any size in one step and keeps both shards locked meanwhile.
LargeValueLocksShards,
/// A replica serves a READONLY read of a key although the key has since migrated to another shard and back.
ReturnedKeyReadLocally,
/// Voters are replaced although their entire zone is unreachable.
SilentZoneReplaced,
/// A witness compacts log entries that a voter with data still lacks.
WitnessCompactsEarly,
/// Followers do not keep replies for non-hosting nodes, so replies that the leader had not sent are lost with
/// it.
OnlyLeaderKeepsReplies,
/// A non-hosting node assumes that the replies recorded for it cover everything it missed.
NonHostingMissesNothing,
/// Non-hosting nodes receive no Pub/Sub messages and no key change events.
NonHostingGetsNoEvents,
/// A new replica of a shard serves reads before it has caught up with what its node's clients have seen.
NewReplicaServesEarly,
/// The proxy sends a read to a follower that has not applied the client's own writes.
ProxyForgetsWrites,
/// The proxy sends a read to a follower that is behind what the client has already read from another node.
ProxyForgetsReads,
/// The proxy resends a write after losing the connection to its node.
ProxyRepeatsWrites,
    /// A timer that falls due while its key or shard is locked never fires.
    TimerLostUnderLock,
    /// Each due job in a log entry gets its own work budget instead of sharing the entry's.
    JobsWithoutBudget,
    /// Queues with due jobs are always served in the order of their names.
    QueuesInNameOrder,
    /// A saga step that fails keeps what it wrote before the error.
    FailedStepStays,
    /// The jobs of a disabled ACL user keep running.
    DisabledUserRunsJobs,
    /// Change data capture continues after its user has lost permission to read the keys.
    CaptureOutlivesPermission,
    /// Change data capture copies values although memory use exceeds `maxmemory`.
    CaptureIgnoresMemory,
    /// DUMP of a queue leaves out some of its jobs.
    DumpLosesJobs,
    /// A command wrapped in ONCE is not checked against the ACL.
    NestedCommandUnchecked,
    /// A ONCE session can be used by any ACL user.
    SessionOfAnyUser,
    /// A command whose first argument is `panic` panics after it has made its changes.
    HandlerPanics,
    /// The node that ships backups never compares the backup location with what it has written there.
    BackupChainUnchecked,
    /// Retention also removes the base backup from which the start of the window is restored.
    BackupsExpireEarly,
    /// A snapshot that fails stops the node.
    FailedSnapshotStopsNode,
    /// A snapshot may take the space that the log needs.
    SnapshotFillsDisk,
    /// The reserve of a disk does not grow with the size of the next snapshot.
    NoRoomKeptForSnapshot,
    /// A node under disk pressure frees space only after a new snapshot.
    OnlySnapshotFreesDisk,
    /// A node needs a whole log segment to start, and removes no file first.
    FullDiskPreventsStart,
    /// A snapshot stays on a full disk for a backup that hangs.
    HungBackupFillsDisk,
    /// A full disk accepts deletions of any size.
    DeletionsFillDisks,
    /// A follower with a full disk accepts any number of entries once the majority needs it.
    BacklogFillsDisk,
    /// A restore does not notice that a log file ends before the last entry that its name states.
    LogFileEndUnchecked,
    /// A slot migration continues while writes are refused for lack of disk space.
    MoveIgnoresDiskSpace,
    /// A self-signed certificate is trusted if only its subject matches one in the CA file.
    SelfSignedTrustedByName,
    /// A node with an empty data directory bootstraps a cluster although a peer has not responded.
    BootstrapWithoutPeers,
    /// A Redis replica is not told which entries a stream command has trimmed.
    ReplicaMissesTrim,
    /// A READONLY client reads stale data from the follower that CLUSTER SLOTS names as the primary of the
    /// slot (R138).
    AdvertisedReplicaReadsLocally,
    /// CLUSTER SLOTS keeps naming a follower that has stopped responding as a primary (R138).
    SilentReplicaStaysAdvertised,
    /// A change of the shard table overwrites a concurrent change from another node.
    ShardTableUpdateLost,
    /// A key that is created during a recount of the shards' keys is counted twice.
    RecountCountsTwice,
    /// After a crash of the process, a log that is shorter than it was counts as complete (R193).
    LostTailIsTrusted,
    /// A repair in place removes the only sign that a log has lost its tail during a reboot (R193).
    PatchHidesLostTail,
    /// The scrubber skips a file that is missing or too short (R193).
    ScrubberSkipsMissingFiles,
    /// A takeover reports success without a new timeline if the local log says that its region is the primary
    /// (R197).
    TakeoverTrustsLocalRole,
    /// A takeover by the primary region starts no timeline if the present members of the other region follow
    /// it (R197).
    TakeoverForgetsFormerMembers,
    /// A former voter requests the votes of nodes whose logs are as long as its own.
    FormerVoterIsElected,
    /// A former voter with the longest log requests no vote from a node that knows of its demotion.
    FormerVoterSkipsInformedVoters,
    /// A recovering former voter does not campaign, although only it has the entry of its demotion.
    RecoveringFormerVoterWaits,
    /// A leader that is no longer a voter appends writes, although recovering voters do not poll it.
    FormerVoterProposes,
    /// Under `everysec`, a new leader commits the entries of earlier terms without an fsync.
    FirstEntryOfTermNotSynced,
    /// A takeover counts a majority of the members in the local log, although other nodes know of later
    /// members (R197).
    TakeoverTrustsLocalMembers,
    /// The arbiter lets a region remove the standby although the standby has taken over (R197).
    RemovalIgnoresTimeline,
    /// Backups continue a chain by its last index and term, although these repeat after a volume restore.
    BackupTrustsIndex,
    /// Backups skip the entries that the replica which they read lacks, although another one has them.
    BackupReadsOneReplica,
    /// The last replica that has the unshipped log of a shard moves without waiting for the backups.
    MoveDropsUnshippedLog,
    /// A leader that has not heard how far the log is shipped moves replicas without asking the members.
    NewLeaderIgnoresBackups,
    /// A restore applies an archived log file that follows another history.
    RestoreJoinsHistories,
    /// Nodes that return after a forced recovery keep serving although they reach the recovered cluster
    /// (R194).
    RecoveryFencesNobody,
    /// A new timeline continues the fencing tokens of the log that it has inherited (R195).
    ForkRepeatsTokens,
    /// A rewind deletes log entries and snapshots without keeping a copy (R196).
    RewindKeepsNoCopy,
    /// The lost-writes file omits an effect that a client was told of (R196).
    LostWritesOmitEffects,
    /// The lost-writes file repeats a conditional write whose condition no longer holds (R196).
    LostWritesOmitConditions,
    /// A new timeline forgets the first ONCE requests after its fork, so the replay of lost writes repeats
    /// them (R196).
    ForkForgetsRetries,
    /// The replay applies a lost write although a key that it has only read has changed since the fork
    /// (R196).
    ReplayIgnoresReads,
    /// The replay takes a key that was written since the fork for unchanged, because it has its old value
    /// (R196).
    ReplayComparesOnlyValues,
    /// The replay takes a key that was created and deleted since the fork for unchanged (R196).
    ReplayMissesDeletions,
    /// The replay of void writes misses the writes of the group before its last exchange (R196).
    ReplayMissesUnseenChangesets,
    /// A lost acknowledgement removes a job that a client has replaced since the fork (R196).
    ReplayRemovesReplacedJob,
    /// The replay overwrites a user or a setting that changes right after its check (R196).
    ReplayDoesNotWatchDefinitions,
    /// The replay applies a lost write that depends on a withheld one (R196).
    ReplayIgnoresWithheldWrites,
    /// The replay overwrites a write that arrives between its check and its transaction (R196).
    ReplayDoesNotWatch,
    /// A damaged entry that is retained for the standby region is never repaired (R198).
    BacklogBlocksRepair,
    /// A node without a quorum keeps its clients, and keeps naming the last leader that it knew (R199).
    IsolatedNodeKeepsClients,
    /// A log whose copies are all lost starts again without its slots (R200).
    LostLogForgetsSlots,
    /// The logs are closed while one of them still owns keys (R230).
    CloseIgnoresSlots,
    /// A log that is opened after a close has the ID of the closed log with its number (R231).
    ReopenedLogKeepsItsId,
    /// Deleted values wait to be freed until the end of the entry, however large they are (R201).
    LazyFreeUnbounded,
    /// The nodes that a write copies from a shared collection are not counted (R202).
    CopiedNodesUncounted,
    /// ONCE sessions, cache leases, blocked commands, scripts and users ignore `maxmemory` (R215).
    BookkeepingUnbounded,
    /// All bookkeeping counts towards `maxmemory`, so that it can evict every key (R215).
    BookkeepingEvictsAllKeys,
    /// Each change of a queue looks up all jobs for which clients wait (R216).
    AllAwaitedJobsChecked,
    /// A client in QWAIT is not checked if its job was added and removed within one entry (R216).
    NewWaiterUnchecked,
    /// Each change of a stream retries all blocked readers of its groups (R216).
    AllGroupReadersRetried,
    /// A change of a stream serves only one of the equal readers of a group, although entries are left
    /// (R216).
    OneGroupReaderServed,
    /// A command of a later cluster version is known to apply, although older binaries lack it (R84).
    LaterCommandVisible,
    /// A write to many matches of a JSONPath weighs as little as a write to one (R202).
    WidePathWeighsLittle,
    /// A cuckoo filter that finds no room for an item drops the fingerprint that it has displaced last.
    DisplacedFingerprintLost,
    /// A Bloom filter looks for an item only in its newest layer.
    OlderBloomLayersIgnored,
    /// A speculative execution continues beyond its memory limit (R201).
    SpeculationUnbounded,
    /// A reply is built before its size is compared with the limit (R203).
    ReplyBuiltBeforeLimit,
    /// A session copies a large request in the event loop, which stops Raft (R20).
    LargeRequestInEventLoop,
    /// A region reads forwarded replies although its client does not read (R203).
    ForwardingWithoutBackPressure,
    /// Change data capture decides by the allocated size of a value (R204).
    CaptureDependsOnLayout,
    /// One replica changes a value without changing the running digest (R205).
    SilentDivergence,
    /// A member that is added to a wide JSON object is missing from the object's index.
    JsonMemberNotIndexed,
    /// A JSON write changes its matches from first to last, so that one change moves the next match.
    JsonMatchesChangedInOrder,
    /// A search uses the local state without a read index.
    SearchSkipsReadIndex,
    /// A search reads separate logs without a consistent cut.
    SearchIgnoresCut,
    /// A search does not wait for an entry when a key has expired since the last one (R2).
    SearchIgnoresDueExpiry,
    /// A search does not wait for the pending writes of its connection (R1).
    SearchOvertakesWrites,
    /// A search does not wait for the backfill of its index.
    SearchDuringBackfill,
    /// A search does not check the user's key patterns against the prefixes of its index.
    SearchIgnoresPrefixAcl,
    /// A node passes on the part of a forwarded search's reply that it has received before the other node
    /// failed.
    ForwardedReplyIsPartial,
    /// A change in place is not reported to the search indexes.
    IndexMissesChange,
    /// An expired key stays in the search indexes until it is reclaimed.
    IndexKeepsExpired,
    /// A key that leaves one log is removed from the search indexes, although another log has it.
    IndexLosesMigratedKey,
    /// The search indexes are not rebuilt after SWAPDB or the installation of a snapshot.
    IndexSurvivesReplacement,
    /// A changed document keeps the postings of its old tags.
    IndexKeepsOldPostings,
    /// A search index panics at a key that ends with `panic`, the reading of a document at a field `panic`,
    /// and a query at that key.
    IndexPanics,
    /// Search indexes keep growing while the node lacks memory.
    IndexOutgrowsMemory,
    /// A flush keeps the definitions of search indexes.
    FlushKeepsIndexes,
    /// `FT.DROPINDEX DD` deletes only its first batch of keys.
    DropKeepsDocuments,
    /// `FT.DROPINDEX DD` deletes keys that have changed since it listed them.
    DropDeletesChangedKeys,
    /// Near `maxmemory`, writes of documents do not wait for an index that is behind.
    WritesOutrunIndex,
    /// Any user can read a search cursor.
    CursorIgnoresOwner,
    /// Search results that tie are ordered by the node's document IDs.
    TiesByDocumentId,
    /// The positions of the words in a text field have no gap between two values.
    PositionsOmitValueGap,
    /// A search index applies updates while an earlier query is running.
    QuerySeesLaterUpdate,
    /// An aggregation passes its `LIMIT` to the index although a `FILTER` comes first.
    LimitOvertakesFilter,
    /// A vector search ignores the vectors that are not in the HNSW graph yet.
    GraphSearchSkipsWaiting,
    /// The HNSW graph returns a deleted vector as the document that now has its ID.
    GraphReturnsDeleted,
    /// A cached HNSW graph is taken to contain all vectors, without comparing their hashes.
    GraphCacheIgnoresVector,
    /// The cache file of an HNSW graph is loaded without verifying its checksum.
    GraphCacheSkipsChecksum,
    /// An HNSW graph is never rebuilt after deletions.
    GraphKeepsDeleted,
    /// The insertion of a vector into an HNSW graph panics.
    GraphPanics,
}

/// Whether processes of this build inject the bug that the environment names; see
/// [`inject_from_environment`].
pub const BY_ENVIRONMENT: bool = cfg!(all(feature = "on", debug_assertions));

#[cfg(all(feature = "on", debug_assertions))]
mod process;
#[cfg(all(feature = "on", debug_assertions))]
pub use process::inject_from_environment;

/// No process-wide bug: that requires debug assertions.
#[cfg(all(feature = "on", not(debug_assertions)))]
mod process {
    pub(crate) const fn injected() -> Option<super::Bug> {
        None
    }
}

/// Does nothing. Only a test build, with the feature `on` and debug assertions, reads the environment
/// variable.
///
/// # Errors
/// Never, in this build.
#[cfg(not(all(feature = "on", debug_assertions)))]
#[inline(always)]
pub const fn inject_from_environment() -> Result<Option<String>, String> {
    Ok(None)
}

#[cfg(feature = "on")]
mod on {
    use std::cell::Cell;

    use super::{Bug, process};

    thread_local! {
        static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Whether this bug is injected on this thread, or in the whole process.
    #[must_use]
    pub fn is_injected(bug: Bug) -> bool {
        INJECTED.get() == Some(bug) || process::injected() == Some(bug)
    }

    /// Injects a bug on this thread until the returned guard is dropped. `None` injects nothing.
    ///
    /// # Panics
    /// If this thread already has an injected bug.
    pub fn inject(bug: Option<Bug>) -> Injected {
        assert_eq!(INJECTED.get(), None, "one bug at a time");
        INJECTED.set(bug);
        Injected(())
    }

    /// A guard that keeps a bug injected until it is dropped.
    #[must_use]
    #[derive(Debug)]
    pub struct Injected(());

    impl Drop for Injected {
        fn drop(&mut self) {
            INJECTED.set(None);
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn a_bug_is_injected_alone_and_goes_with_its_guard() {
            assert!(!is_injected(Bug::SkipFsync));
            let injected = inject(Some(Bug::SkipFsync));
            assert!(is_injected(Bug::SkipFsync) && !is_injected(Bug::ForgetVote));
            std::mem::drop(injected);
            assert!(!is_injected(Bug::SkipFsync));
            let _nothing = inject(None);
            assert!(!is_injected(Bug::SkipFsync));
        }
    }
}

#[cfg(feature = "on")]
pub use on::{Injected, inject, is_injected};

/// Whether this bug is injected: never in a build without the feature `on`.
#[cfg(not(feature = "on"))]
#[inline(always)]
#[must_use]
pub const fn is_injected(_bug: Bug) -> bool {
    false
}

//! Mutants: deliberate bugs that the simulator must detect.
//!
//! Each is injected at the boundary between a core (production logic without I/O) and the
//! simulator, by altering an effect or a response. The cores contain no mutant code.
//!
//! Some bugs of other systems cannot be reproduced, because the design excludes their cause
//! (`docs/adr/0045`):
//! - Rollback records are stored apart from commit records (tikv #8349).
//! - Start timestamps below the safe point are rejected, and a commit timestamp is always later
//!   (tikv #9526).
//! - Reads do not push commit timestamps (tidb #25680, #57769; a mutant imitates their effect).
//! - A client's clock cannot set a safe point ahead of placement's clock (juicefs #6217). It can
//!   set one up to that time; see `docs/operations.md`.

use serde::{Deserialize, Serialize};

/// Declares the enum together with the list of its variants, so that tests cover all of them.
macro_rules! mutants {
    ($($(#[$comment:meta])* $name:ident,)*) => {
        /// A deliberate bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Mutant {
            $($(#[$comment])* $name,)*
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: [Mutant; [$(stringify!($name)),*].len()] = [$(Mutant::$name),*];
        }
    };
}

mutants! {
    /// A write is reported to Raft as durable before its fsync.
    PersistedBeforeSync,
    /// Every fifth fsync is skipped, so a crash loses those writes.
    SkippedSync,
    /// A Raft worker handles no messages or ticks while a log write is running.
    TurnsWaitForDisk,
    /// A Raft worker keeps sending heartbeats although its disk hangs.
    HungLeaderKeepsLeading,
    /// A write is acknowledged when it is proposed.
    AcknowledgedBeforeApplied,
    /// A lease read does not recheck the lease and the region after reading.
    LeaseNotRechecked,
    /// A follower serves reads without ReadIndex.
    FollowerSkipsReadIndex,
    /// A restarted process votes at once, although its previous leader's lease may still be valid.
    VotesRightAfterRestart,
    /// A crash loses applied data but keeps the applied index.
    AppliedWithoutData,
    /// Placement's leader issues timestamps beyond the persisted upper bound.
    TimestampsBeyondCeiling,
    /// A placement member responds without confirming its leadership.
    PlacementSkipsReadIndex,
    /// A leader serves lease reads while its applied index is behind its commit index.
    LeaseBeforeApplied,
    /// The leader lease is longer than the time for which followers withhold their votes.
    LeaseOutlivesPromise,
    /// A leader ignores the epochs of node-level leases (`StoreSupport`), so a withdrawn node-level
    /// lease makes its leader lease valid again.
    SupportEpochIgnored,
    /// A leader serves lease reads after starting a leader transfer.
    LeaseThroughTransfer,
    /// A store ignores Raft messages for unknown peers instead of asking placement about them.
    UnknownPeerMessagesIgnored,
    /// A snapshot omits its last key.
    SnapshotOmitsLastKey,
    /// A snapshot taken in a joint configuration lists only the incoming voters.
    SnapshotOmitsOutgoingVoters,
    /// Applied configuration changes are not passed to Raft.
    ConfChangeNotPassedToRaft,
    /// A joint configuration is left only by the store that led when it was entered.
    JointLeftOnlyByFirstLeader,
    /// A removed replica is forgotten by its group, but its data stays.
    RemovedReplicaKeepsData,
    /// A removed replica leaves no tombstone.
    DestroyedWithoutTombstone,
    /// A replica that has lost its leader never checks whether it is still a member.
    LeaderlessReplicaNeverChecked,
    /// A merge is committed before all replicas of the source have its log.
    MergeCommitBeforeReplicated,
    /// A merge is committed although it was prepared for another epoch of the target.
    MergeCommitIgnoresEpoch,
    /// A merge is rolled back after a timeout, without proof that it cannot commit.
    MergeRollbackWithoutProof,
    /// A store serves reads from a region that is frozen for a merge.
    ServedWhileFrozen,
    /// The Raft group of a merged source region keeps running.
    MergeSourceKeepsRunning,
    /// Stale replicas are not notified that their region was merged.
    MergeNotNotified,
    /// Replicas that ask about their membership are not notified that their region was merged.
    MergeNotNotifiedOnProbe,
    /// A store reports only the replicas that it leads, and does not compare quiescent groups with
    /// their leaders' liveness heartbeats.
    FollowerReplicasNotReported,
    /// Regions that placement does not know are not reported to it.
    UnknownRegionNotReported,
    /// Snapshot chunks are checkpointed before they are durable.
    CheckpointBeforeChunkSync,
    /// An interrupted snapshot transfer resumes from a newer engine snapshot.
    ResumeFromNewerSnapshot,
    /// Raft is given a later snapshot index than the one at which the data was read.
    SnapshotIndexAheadOfData,
    /// A store's removal completes at once, while regions still list it.
    StoreRemovedWithReplicas,
    /// A store always reports that it has no replicas.
    StoreAlwaysReportsEmpty,
    /// Routes are not persisted, and a store's removal ignores its replicas in unknown regions.
    RemovalIgnoresUnknownRegions,
    /// Routes are not persisted, and a store is removed before its replicas are reported removed.
    ReplicaRemovalNotAwaited,
    /// A store's removal completes although a rolled-back `AddLearner` may still be in a Raft log.
    RemovalIgnoresPendingLearner,
    /// A store's removal completes on an outdated report that it is empty.
    StaleEmptyReportTrusted,
    /// A store that is being removed never receives a leader transfer.
    LeavingStoreNeverLeads,
    /// A leader that was demoted to learner does not transfer leadership.
    DemotedLeaderKeepsLeading,
    /// A starting placement member counts learners as voters.
    LearnersCountedAsVoters,
    /// Rollback records are not written (tikv #1649, #7364).
    RollbackRecordNotWritten,
    /// A commit record lacks its start timestamp (tikv #10600, #12369, #12615, tidb #26359).
    CommitWithoutStartTs,
    /// A transaction that needs a fresh timestamp gets one that was requested earlier (tikv #8508,
    /// #8589, tidb #21900).
    EarlierTimestampReused,
    /// Reads do not wait for commits in flight (tikv #8589, #18117).
    ReadIgnoresMemoryLocks,
    /// A follower serves a transactional read after ReadIndex, without first making the leader
    /// record the read timestamp and wait for commits in flight (tikv #14715).
    FollowerWithoutBarrier,
    /// An async commit is rolled back once its TTL expires (tidb #33641, client-rust #209).
    AsyncCommitRolledBack,
    /// An async commit's primary lock omits one secondary (tidb #69832).
    PrimaryOmitsSecondary,
    /// A pessimistic lock is lost, and prewrite does not check for it (tikv #14311).
    PessimisticLockLost,
    /// A command evaluated by an earlier leader is applied in any term.
    AppliedInAnyTerm,
    /// GC removes old versions, but the region still serves reads below the safe point.
    SafePointNotEnforced,
    /// GC runs before all regions have resolved older locks.
    GcBeforeLocksResolved,
    /// A prewrite that fell back to 2PC responds as an async commit (tikv #9884, tidb #24384).
    FallbackReportedAsAsync,
    /// A prewrite that meets its own rollback succeeds (tikv #10468, #10551, #10552).
    PrewriteIgnoresRollback,
    /// A read at the maximum timestamp ignores async commit locks (tikv #8589, #14715).
    MaxTsReadSkipsAsyncLocks,
    /// Keys that were never locked are not checked for conflicts (tikv #11187, #11264). The effect
    /// is that of blindly retrying writes at a later timestamp (Jepsen on TiDB 2.1.7).
    ConflictUnchecked,
    /// A batch get omits locked keys (tikv #9069).
    LockedRowsDropped,
    /// A pessimistic lock acquired after a conflict does not return the newest value (tikv #10570).
    StaleValueAfterConflict,
    /// Lock resolution checks the status on a key that is not the primary (tidb #42937, #43243).
    StatusCheckedOnSecondary,
    /// GC removes a delete marker but keeps the older value (tikv #8439).
    GcResurrectsDeletedValue,
    /// A commit gets a timestamp that placement has not issued yet (tidb #25680, #57769).
    CommittedInTheFuture,
    /// The async commit of a crashed client is never resolved (client-rust #528).
    AsyncLocksOrphaned,
    /// A status check fails if the primary was never written (client-rust #543).
    UnknownTransactionFails,
    /// An orphaned or late pessimistic lock never expires (client-rust #547, tidb #40114, #43540).
    OrphanedLocksNeverExpire,
    /// Resolving a pessimistic lock rolls back its transaction in the whole region
    /// (client-rust #561).
    LockResolutionRollsBackRegion,
    /// A consistency check takes its snapshot at the end of the apply batch, not at the check's log
    /// index.
    ChecksumAfterBatch,
    /// A consistency check compares raw data only.
    ChecksumOfRawOnly,
    /// Operation ids (the idempotency keys of writes) are ignored, so duplicates are applied.
    OperationIdIgnored,
    /// Operation ids are forgotten in a split or merge.
    OperationIdsLostInSplit,
    /// Only the leader that accepted an operation remembers its id.
    OperationIdsNotReplicated,
    /// A watch misses the first change after a split or merge.
    WatchMissesChangeAtSplit,
    /// A resumed watch repeats its last change.
    WatchRepeatsLastChange,
    /// A commit uses the commit timestamp that its client proposes, despite later reads (tikv
    /// #8468).
    ClientCommitTsAlwaysUsed,
    /// A scan leaves out the keys that are locked.
    ScanSkipsLocks,
    /// A membership check trusts a lagging placement member that has not applied a promotion yet.
    LaggingMemberTrusted,
    /// Quiescent groups treat a restarted process as their leader, regardless of its liveness
    /// heartbeats and pre-vote requests.
    RestartUnnoticed,
    /// Reads keep waiting for a commit that failed to get a timestamp.
    ReadersNotWoken,
    /// A replica adopts its leader's closed timestamp before applying up to the matching index.
    ClosedTimestampBeforeApplied,
    /// Leaders ignore that a follower's disk is full.
    FullFollowerDiskIgnored,
    /// A corrupt key range is dropped from the engine while its replicas keep serving.
    ExcisedWithoutQuarantine,
    /// A replica that was quarantined for corrupt data serves again after a restart.
    QuarantineNotDurable,
    /// A change feed advances past a lock without pushing its transaction's `min_commit_ts`.
    FeedPassesLocks,
    /// A change feed ignores 1PC and async-commit prewrites that are not applied yet.
    FeedPassesCommitsInFlight,
    /// A change feed keeps reading only the parent of a split.
    FeedIgnoresSplits,
    /// A change feed resumes after the events that it has fetched, even if they were not consumed.
    FeedResumesAfterUnreadEvents,
}

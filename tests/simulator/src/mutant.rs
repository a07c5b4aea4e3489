//! Mutants: deliberate bugs that the simulator must detect.
//!
//! Each is injected at the boundary between a core (production logic without I/O) and the
//! simulator, by altering an effect or a response. The cores contain no mutant code.
//!
//! Some bugs of other systems cannot be reproduced, because the design excludes their cause
//! (`docs/design/transactions.md`):
//! - Rollback records are stored apart from commit records (tikv #8349).
//! - Start timestamps below the safe point are rejected, and a commit timestamp is always later
//!   (tikv #9526).
//! - Reads do not push commit timestamps (tidb #25680, #57769; a mutant imitates their effect).
//! - A client's clock cannot set a safe point ahead of placement's clock (juicefs #6217). It can
//!   set one up to that time; see `docs/operations.md`.

use serde::{Deserialize, Serialize};

use super::settings::SimSettings;

/// A feature that only some runs have.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    Transactions,
    /// Serializable transactions, which enabling the mutant adds to any run.
    Serializable,
    /// Batches of blind commits, which enabling the mutant adds to a run with transactions.
    HotKeys,
    /// Gateways for etcd's API, which enabling the mutant adds to any run.
    Etcd,
    /// Overloaded disks, which enabling the mutant adds to any run.
    Overload,
    Gc,
    SingleWriters,
    DiskFaults,
    Moves,
    /// Moves that the simulator orders while placement's schedulers are paused.
    ManualMoves,
    Merges,
    StoreRemovals,
    PlacementGrowth,
}

impl Need {
    pub(crate) fn is_met_by(self, settings: &SimSettings) -> bool {
        match self {
            Need::Serializable | Need::Etcd | Need::Overload => true,
            Need::Transactions | Need::HotKeys => settings.txn_clients > 0,
            Need::Gc => settings.txn_clients > 0 && settings.retention_ms > 0,
            Need::SingleWriters => settings.single_writers > 0,
            Need::DiskFaults => settings.fault_weights.disk > 0,
            Need::Moves => settings.moves_replicas(),
            Need::ManualMoves => settings.moves_replicas() && !settings.schedulers_run,
            Need::Merges => settings.fault_weights.merge > 0,
            Need::StoreRemovals => settings.fault_weights.leave > 0,
            Need::PlacementGrowth => settings.placement_grows,
        }
    }
}

/// Declares the mutants, each as `Name(what it needs) => "the violation that must catch it"`.
macro_rules! mutants {
    ($($(#[$comment:meta])* $name:ident $(($need:ident))? => $($violation:literal)|+,)*) => {
        /// A deliberate bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Mutant {
            $($(#[$comment])* $name,)*
        }

        impl Mutant {
            /// All mutants.
            pub const ALL: [Mutant; [$(stringify!($name)),*].len()] = [$(Mutant::$name),*];

            /// Returns what a run must have for this mutant to show.
            pub(crate) fn needs(self) -> Option<Need> {
                match self {
                    $(Mutant::$name => [$(Need::$need)?].first().copied(),)*
                }
            }

            /// Returns the violations that must catch this mutant, each as a part of its message.
            /// Any other failure of a run does not count as a detection.
            pub fn violations(self) -> &'static [&'static str] {
                match self {
                    $(Mutant::$name => &[$($violation),+],)*
                }
            }
        }
    };
}

mutants! {
    /// A write is reported to Raft as durable before its fsync.
    PersistedBeforeSync => "lost acknowledged state",
    /// Every fifth fsync is skipped, so a crash loses those writes.
    SkippedSync => "lost acknowledged state",
    /// The hard state is written without the vote.
    VoteNotPersisted => "lost its vote",
    /// A follower replaces conflicting entries in memory, but not on disk.
    OverwriteNotPersisted => "lost the term of entry",
    /// A re-elected leader refuses its overwritten proposals (Figure 8 of the Raft paper).
    OverwrittenProposalRefused => "before a conflicting entry committed",
    /// A former leader refuses a proposal whose outcome it has missed.
    UnknownOutcomeRefused => "a refused proposal was applied",
    /// Elections start three times later than configured.
    ElectionTimeoutTooLong => "the failover of",
    /// A leader stays as long as it has a quorum, whichever of its links are broken.
    BrokenLinksIgnored => "no progress",
    /// A Raft worker handles no messages or ticks while a log write is running.
    TurnsWaitForDisk(DiskFaults) => "slow disks caused an election",
    /// A Raft worker keeps sending heartbeats although its disk hangs.
    HungLeaderKeepsLeading(DiskFaults) => "although its disk hangs",
    /// Every write enters Raft at once, however long the disk's queue is.
    WritesNotQueued(Overload) => "the light client",
    /// The write queue serves all writes in the order of their arrival.
    WriteQueueUnfair(Overload) => "the light client",
    /// The write queue serves all writes of a gateway in the order of their arrival.
    GatewayCountsAsOneClient(Overload) => "the light client",
    /// The write queue gives each connection of a caller a share of its own.
    ConnectionsCountAsCallers(Overload) => "the rival",
    /// The log for an absent member is kept without regard to the free space.
    LogsIgnoreFreeSpace(Overload) => "has filled its disk",
    /// A write is acknowledged when it is proposed.
    AcknowledgedBeforeApplied => "is not linearizable",
    /// A lease read does not recheck the lease and the region after reading.
    LeaseNotRechecked => "outside the range of" | "is not linearizable",
    /// A follower serves reads without ReadIndex.
    FollowerSkipsReadIndex => "is not linearizable",
    /// A restarted process votes at once, although its previous leader's lease may still be valid.
    VotesRightAfterRestart => "granted a pre-vote",
    /// A crash loses applied data but keeps the applied index.
    AppliedWithoutData => "differs on",
    /// Placement's leader issues timestamps beyond the persisted upper bound.
    TimestampsBeyondCeiling => "issued the timestamp",
    /// Placement's leader follows its own wall clock instead of the majority's.
    OwnWallClockTrusted => "ahead of a majority of the clocks",
    /// A placement member responds without confirming its leadership.
    PlacementSkipsReadIndex => "issued the timestamp",
    /// A leader serves lease reads while its applied index is behind its commit index.
    LeaseBeforeApplied => "served a lease read",
    /// The leader lease is longer than the time for which followers withhold their votes.
    LeaseOutlivesPromise => "has a lease on",
    /// A leader ignores the epochs of node-level leases (`StoreSupport`), so a withdrawn node-level
    /// lease makes its leader lease valid again.
    SupportEpochIgnored => "has a lease on",
    /// A leader serves lease reads after starting a leader transfer.
    LeaseThroughTransfer => "has a lease on",
    /// A store ignores Raft messages for unknown peers instead of asking placement about them.
    UnknownPeerMessagesIgnored => "but is hosted on",
    /// A snapshot omits its last key.
    SnapshotOmitsLastKey => "which was generated as" | "differs on",
    /// A snapshot taken in a joint configuration lists only the incoming voters.
    SnapshotOmitsOutgoingVoters(Moves) => "expected Ok(ConfState",
    /// Applied configuration changes are not passed to Raft.
    ConfChangeNotPassedToRaft(Moves) => "but is hosted on",
    /// A joint configuration is left only by the store that led when it was entered.
    JointLeftOnlyByFirstLeader(Moves) => "is in a joint configuration",
    /// A removed replica is forgotten by its group, but its data stays.
    RemovedReplicaKeepsData(Moves) => "keys outside of its regions",
    /// A removed replica leaves no tombstone.
    DestroyedWithoutTombstone(Moves) => "lost the tombstone",
    /// A replica that has lost its leader never checks whether it is still a member.
    LeaderlessReplicaNeverChecked(ManualMoves) => "but is hosted on",
    /// A merge is committed before all replicas of the source have its log.
    MergeCommitBeforeReplicated => "lacks its log up to",
    /// A merge is committed although it was prepared for another epoch of the target.
    MergeCommitIgnoresEpoch(Merges) => "it is merged into its neighbour",
    /// A merge is rolled back after a timeout, without proof that it cannot commit.
    MergeRollbackWithoutProof(Merges) => "was merged away but still serves",
    /// A store serves reads from a region that is frozen for a merge.
    ServedWhileFrozen(Merges) => "which was merged" | "outside the range of",
    /// The Raft group of a merged source region keeps running.
    MergeSourceKeepsRunning(Merges) => "were sent while all regions were quiescent",
    /// Stale replicas are not notified that their region was merged.
    MergeNotNotified(Moves) => "but is hosted on",
    /// Replicas that ask about their membership are not notified that their region was merged.
    MergeNotNotifiedOnProbe(Moves) => "but is hosted on",
    /// A store reports only the replicas that it leads, and does not compare quiescent groups with
    /// their leaders' liveness heartbeats.
    FollowerReplicasNotReported(ManualMoves) => "but is hosted on",
    /// Regions that placement does not know are not reported to it.
    UnknownRegionNotReported(Moves) => "but is hosted on" | "waiting for progress of each client",
    /// Placement does not know the last configuration of a merged region.
    MergedRegionForgotten => "but is hosted on",
    /// Snapshot chunks are checkpointed before they are durable.
    CheckpointBeforeChunkSync => "which was generated as" | "differs on",
    /// An interrupted snapshot transfer resumes from a newer engine snapshot.
    ResumeFromNewerSnapshot => "which was generated as" | "differs on",
    /// Raft is given a later snapshot index than the one at which the data was read.
    SnapshotIndexAheadOfData => "has truncated the log",
    /// A store's removal completes at once, while regions still list it.
    StoreRemovedWithReplicas(StoreRemovals) => "was removed, but" | "on a removed store",
    /// A store always reports that it has no replicas.
    StoreAlwaysReportsEmpty(StoreRemovals) => "was removed as empty",
    /// Stores do not learn which keys are disputed.
    DisputesNotListed => "destroyed without a copy",
    /// A store always reports that it has no saved copies.
    SavedCopiesNotCounted => "removed with a saved copy",
    /// Stores keep the quotas only in memory.
    QuotasNotPersisted => "above its quota",
    /// Stores report the size of all versions as the live size.
    OldVersionsCountAsLive => "below its quota",
    /// Routes are not persisted, and a store's removal ignores its replicas in unknown regions.
    RemovalIgnoresUnknownRegions => "was removed, but" | "on a removed store",
    /// Routes are not persisted, and a store is removed before its replicas are reported removed.
    ReplicaRemovalNotAwaited => "was removed, but" | "on a removed store",
    /// A store's removal completes although a rolled-back `AddLearner` may still be in a Raft log.
    RemovalIgnoresPendingLearner => "was removed, but" | "on a removed store",
    /// A store's removal completes on an outdated report that it is empty.
    StaleEmptyReportTrusted => "was removed as empty",
    /// A store that is being removed never receives a leader transfer.
    LeavingStoreNeverLeads => "is incomplete",
    /// A learner that goes stale is persisted as still replacing its voter, so it is neither
    /// promoted nor removed.
    StaleLearnerKeepsIntent => "is incomplete",
    /// A voter whose replacement went on standby counts as replaced: no later order demotes it.
    VoterReplacedOnlyOnce => "is incomplete",
    /// A leader that was demoted to learner does not transfer leadership.
    DemotedLeaderKeepsLeading => "keeps leading as a learner" | "waiting for progress of each client",
    /// A starting placement member counts learners as voters.
    LearnersCountedAsVoters(PlacementGrowth) => "even placement voter count",
    /// Rollback records are not written (tikv #1649, #7364).
    RollbackRecordNotWritten(Transactions) => "prewritten after its rollback" | "read a wrong total",
    /// A commit record lacks its start timestamp (tikv #10600, #12369, #12615, tidb #26359).
    CommitWithoutStartTs(Transactions) => "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// A transaction that needs a fresh timestamp gets one that was requested earlier (tikv #8508,
    /// #8589, tidb #21900).
    EarlierTimestampReused(Transactions) => "WrongRead" | "read a wrong total",
    /// Reads do not wait for commits in flight (tikv #8589, #18117).
    ReadIgnoresMemoryLocks(Transactions) => "WrongRead" | "read a wrong total",
    /// A follower serves a transactional read after ReadIndex, without first making the leader
    /// record the read timestamp and wait for commits in flight (tikv #14715).
    FollowerWithoutBarrier(Transactions) => "WrongRead" | "read a wrong total",
    /// An async commit is rolled back once its TTL expires (tidb #33641, client-rust #209).
    AsyncCommitRolledBack(Transactions) => "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// An async commit's primary lock omits one secondary (tidb #69832).
    PrimaryOmitsSecondary(Transactions) => "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// A pessimistic lock is lost, and prewrite does not check for it (tikv #14311).
    PessimisticLockLost(Transactions) => "LostUpdate" | "read a wrong total",
    /// A command evaluated by an earlier leader is applied in any term.
    AppliedInAnyTerm(Transactions) => "evaluated in an old term",
    /// GC removes old versions, but the region still serves reads below the safe point.
    SafePointNotEnforced(Gc) => "GC would remove versions above the safe point",
    /// GC runs before all regions have resolved older locks.
    GcBeforeLocksResolved(Gc) => "still has a lock",
    /// A prewrite that fell back to 2PC responds as an async commit (tikv #9884, tidb #24384).
    FallbackReportedAsAsync(Transactions) => "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// A prewrite that meets its own rollback succeeds (tikv #10468, #10551, #10552).
    PrewriteIgnoresRollback(Transactions) => "was reported committed",
    /// A read at the maximum timestamp ignores async commit locks (tikv #8589, #14715).
    MaxTsReadSkipsAsyncLocks(Transactions) => "WrongRead" | "read a wrong total",
    /// Keys that were never locked are not checked for conflicts (tikv #11187, #11264). The effect
    /// is that of blindly retrying writes at a later timestamp (Jepsen on TiDB 2.1.7).
    ConflictUnchecked(Transactions) => "LostUpdate" | "read a wrong total",
    /// A batch get omits locked keys (tikv #9069).
    LockedRowsDropped(Transactions) => "WrongRead" | "read a wrong total",
    /// A pessimistic lock acquired after a conflict does not return the newest value (tikv #10570).
    StaleValueAfterConflict(Transactions) => "WrongRead" | "read a wrong total",
    /// Lock resolution checks the status on a key that is not the primary (tidb #42937, #43243).
    StatusCheckedOnSecondary(Transactions) => "its status was a final rollback" | "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// GC removes a delete marker but keeps the older value (tikv #8439).
    GcResurrectsDeletedValue(Gc) => "WrongRead" | "read a wrong total",
    /// A commit gets a timestamp that placement has not issued yet (tidb #25680, #57769).
    CommittedInTheFuture(Transactions) => "OutOfRealTime",
    /// The async commit of a crashed client is never resolved (client-rust #528).
    AsyncLocksOrphaned(Transactions) => "waiting for the end of all transactions" | "waiting for the final read",
    /// A status check fails if the primary was never written (client-rust #543).
    UnknownTransactionFails(Transactions) => "CheckTxnStatus of",
    /// An orphaned or late pessimistic lock never expires (client-rust #547, tidb #40114, #43540).
    OrphanedLocksNeverExpire(Transactions) => "waiting for the end of all transactions" | "waiting for the final read",
    /// Resolving a pessimistic lock rolls back its transaction in the whole region
    /// (client-rust #561).
    LockResolutionRollsBackRegion(Transactions) => "Torn" | "AbortedWriteVisible" | "read a wrong total",
    /// The status check for a pessimistic lock reports a final rollback, although the transaction
    /// may go on with a new primary.
    FormerPrimaryRolledBack(Transactions) => "its status was a final rollback" | "Torn" | "read a wrong total",
    /// A status check rolls back a live transaction whose primary is not prewritten yet.
    LatePrimaryRolledBack(Transactions) => "rolled back before its lock expired",
    /// A consistency check takes its snapshot at the end of the apply batch, not at the check's log
    /// index.
    ChecksumAfterBatch => "raised a false alarm",
    /// A consistency check compares raw data only.
    ChecksumOfRawOnly => "as divergent",
    /// Operation ids (the idempotency keys of writes) are ignored, so duplicates are applied.
    OperationIdIgnored(SingleWriters) => "an increment of" | "a repeated write of",
    /// Operation ids are forgotten in a split or merge.
    OperationIdsLostInSplit(SingleWriters) => "an increment of" | "a repeated write of",
    /// Only the leader that accepted an operation remembers its id.
    OperationIdsNotReplicated(SingleWriters) => "an increment of" | "a repeated write of",
    /// A watch misses the first change after a split or merge.
    WatchMissesChangeAtSplit(SingleWriters) => "watch",
    /// A resumed watch repeats its last change.
    WatchRepeatsLastChange(SingleWriters) => "watch",
    /// A commit uses the commit timestamp that its client proposes, despite later reads (tikv
    /// #8468).
    ClientCommitTsAlwaysUsed(Transactions) => "WrongRead" | "read a wrong total",
    /// Serializable transactions run under snapshot isolation, which allows write skew.
    ReadsNotValidated(Serializable) => "DependencyCycle",
    /// A commit that a reader has pushed takes a new timestamp without validating its reads again.
    PushedCommitNotValidated(Serializable) => "DependencyCycle" | "StaleAtCommit",
    /// Reads are validated with `RCCheckTS`, which does not keep later writers above the commit.
    ValidatedWithRcCheckTs(Serializable) => "DependencyCycle" | "StaleAtCommit",
    /// A validation bypasses the locks of transactions that were pushed only past its start.
    ValidationReusesResolvedLocks(Serializable) => "DependencyCycle" | "StaleAtCommit",
    /// A 1PC commits at a later timestamp than the one for which its reads were validated.
    ValidatedTimestampIgnored(Serializable) => "DependencyCycle" | "StaleAtCommit",
    /// A leader commits in one phase without repeating the reads that the prewrite carries.
    LeaderSkipsValidation(Serializable) => "DependencyCycle" | "StaleAtCommit",
    /// A batch of blind commits stores only the last version of each key.
    BatchCoalescesVersions(HotKeys) => "Torn" | "WrongRead" | "a feed delivered",
    /// Each addition of a batch stores the sum of the first, as if it had not seen its predecessors.
    BatchIgnoresPredecessors(HotKeys) => "additions were applied",
    /// A repeated addition does not find the commit record of its first attempt.
    AdditionAppliedTwice(HotKeys) => "additions were applied",
    /// A scan leaves out the keys that are locked.
    ScanSkipsLocks(Transactions) => "WrongRead" | "read a wrong total",
    /// A membership check trusts a lagging placement member that has not applied a promotion yet.
    LaggingMemberTrusted => "placement has no leader",
    /// Quiescent groups treat a restarted process as their leader, regardless of its liveness
    /// heartbeats and pre-vote requests.
    RestartUnnoticed(Moves) => "stays without a leader" | "waiting for all regions to become quiescent" | "waiting for progress of each client",
    /// Reads keep waiting for a commit that failed to get a timestamp.
    ReadersNotWoken(Transactions) => "still waits for a transaction",
    /// A replica adopts its leader's closed timestamp before applying up to the matching index.
    ClosedTimestampBeforeApplied => "is not linearizable",
    /// Leaders ignore that a follower's disk is full.
    FullFollowerDiskIgnored(DiskFaults) => "accepted a put with",
    /// A corrupt key range is dropped from the engine while its replicas keep serving.
    ExcisedWithoutQuarantine => "differs on",
    /// A replica that was quarantined for corrupt data serves again after a restart.
    QuarantineNotDurable => "differs on",
    /// A change feed advances past a lock without pushing its transaction's `min_commit_ts`.
    FeedPassesLocks(Transactions) => "a feed delivered" | "sent stale",
    /// A change feed ignores 1PC and async-commit prewrites that are not applied yet.
    FeedPassesCommitsInFlight(Transactions) => "a feed delivered" | "sent stale",
    /// The buffer of recent changes ignores their timestamps, and serves a key's first change again.
    RecentChangesKeyedByKey(Transactions) => "a feed delivered",
    /// A change feed keeps reading only the parent of a split.
    FeedIgnoresSplits(Transactions) => "a feed delivered" | "sent stale",
    /// A change feed resumes after the events that it has fetched, even if they were not consumed.
    FeedResumesAfterUnreadEvents(Transactions) => "a feed delivered" | "sent stale",
    /// An etcd gateway reads at the revision that its feed has reached, not at a fresh one.
    RangeReadsAtFeedPosition(Etcd) => "its revision was outdated",
    /// Placement recognises blocks only by their size, and so misses those of fine revisions.
    /// Gateways then read below their own writes.
    BlocksKnownOnlyBySize(Etcd) => "its revision was outdated" | "API did not recover",
    /// An etcd transaction commits although a key has changed since its comparison.
    ComparisonsNotValidated(Etcd) => "an etcd call is not linearizable",
    /// An etcd read that names no revision fails as compacted if GC passes its timestamp.
    OvertakenReadCompacted => "reported as compacted",
    /// A resumed etcd watch starts at the current revision.
    WatchSkipsCatchUp(Etcd) => "a watch missed",
    /// A progress notification carries the current revision, although events are still on their way.
    ProgressAtCurrentRevision(Etcd) => "progress ran ahead",
    /// A put returns the previous value as the gateway has cached it: cut after its first bytes.
    CachedHeaderTakenForValue(Etcd) => "an etcd call is not linearizable",
    /// A keep-alive is acknowledged, but not stored.
    KeepAliveNotStored(Etcd) => "expired early",
    /// A lock is granted as soon as its key is written.
    LockIgnoresQueue(Etcd) => "a lock has two holders",
}

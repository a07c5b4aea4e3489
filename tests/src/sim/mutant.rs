//! Bugs that are put back on purpose, to see whether the simulator notices.
//!
//! All of them sit where the cores meet the simulated world: another effect, or another answer, as
//! careless surroundings would give it. The cores know nothing of them.
//!
//! Some bugs that others had cannot be put back, since what they rest on is absent (`docs/adr/0045`):
//! rollbacks do not lie among commits (tikv #8349), a commit lies behind its start, which is refused
//! below a safe point (tikv #9526), no read moves commits on (tidb #25680, #57769: their effect is a
//! mutant), and no client's clock sets a safe point ahead of placement's (juicefs #6217; up to there it
//! may, `docs/operations.md`).

use serde::{Deserialize, Serialize};

/// The enum and the list of its variants, so that none is left out of the tests.
macro_rules! mutants {
    ($($(#[$comment:meta])* $name:ident,)*) => {
        /// One bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Mutant {
            $($(#[$comment])* $name,)*
        }

        impl Mutant {
            /// All of them.
            pub const ALL: [Mutant; [$(stringify!($name)),*].len()] = [$(Mutant::$name),*];
        }
    };
}

mutants! {
    /// A group is told that its write is durable before it is.
    PersistedBeforeSync,
    /// Every fifth sync is skipped, and a crash loses what it stood for.
    SkippedSync,
    /// A write is answered when it is proposed.
    AnsweredBeforeApplied,
    /// A lease read is answered without looking at lease and region again.
    UnconfirmedRead,
    /// A follower answers from what it has, without asking its leader for the index.
    FollowerWithoutIndex,
    /// Restarted processes vote at once, whatever they promised before.
    ForgottenPromise,
    /// What was applied is forgotten by a restart, but not that it was applied.
    AppliedWithoutData,
    /// A leader of placement hands out timestamps from its clock, ceiling or not.
    TimestampsByClock,
    /// A member of placement answers without proof that it still leads.
    UnprovenPlacement,
    /// A leader reads under its lease what it has applied, though more is committed.
    LeaseBeforeApplied,
    /// A lease lasts longer than the promise that it rests on.
    LeaseOutlivesPromise,
    /// A leader reads under its lease after it has offered leadership to another peer.
    LeaseThroughTransfer,
    /// Nobody asks about a replica that is spoken to and is not there.
    StrangersIgnored,
    /// A snapshot lacks the last pair of its data.
    SnapshotWithoutAll,
    /// A snapshot made in a joint configuration names the incoming one only.
    SnapshotWithoutJoint,
    /// Raft is not told of configurations that were applied.
    ConfigurationUntold,
    /// A joint configuration is left only by the store that led when it was entered.
    LeaveByWhoEntered,
    /// A removed replica is forgotten by its group, but its data stays.
    RemovedStays,
    /// A removed replica leaves no tombstone.
    DestroyedWithoutTombstone,
    /// Nobody asks whether a replica whose leader is silent is still one.
    LostIgnored,
    /// A merge is committed before all replicas of the source have its log.
    CommitBeforeReplicated,
    /// A merge is committed though the source was stopped for another epoch of the target.
    CommitAtAnyEpoch,
    /// A source goes on because its merge was not committed for a while.
    RollbackWithoutProof,
    /// A store reads from a region that is stopped.
    ServedWhileStopped,
    /// The group of a region that was merged is not told.
    SourceStaysHosted,
    /// Nobody is told that a region is gone.
    MergedUntold,
    /// Replicas that only ask are told by nobody that their region was merged.
    AskersIgnored,
    /// Placement is told of the replicas that a store leads, and of no others; nor are those that sleep
    /// compared with what their leaders' beats say.
    HostedUntold,
    /// Placement is not told of regions that it does not know.
    UnknownUntold,
    /// It is noted that chunks of a snapshot are durable before they are.
    NotedBeforeStaged,
    /// A snapshot that broke off is gone on with from another snapshot of the data.
    SnapshotTakenAnew,
    /// A group is told a later index than that at which the data of a snapshot was read.
    SnapshotUntold,
    /// A store that leaves is said to have left at once.
    LeftWhileListed,
    /// A store tells placement that it has no replicas, whatever it has.
    EmptyReported,
    /// Routes are not saved, and a store leaves whatever is planned for regions that are not known.
    UnknownRegionForgotten,
    /// Routes are not saved, and a store leaves before the removal of its replicas is reported.
    RemovalUnawaited,
    /// A store leaves though a join that was rolled back may still lie in a log.
    RolledBackJoinForgotten,
    /// A store leaves because it said that it is empty, however long ago.
    OldEmptinessBelieved,
    /// No store that leaves is given a region to lead.
    LeaversNeverLead,
    /// A leader without a vote does not hand over.
    DemotedLeaderStays,
    /// A member of placement that starts counts learners of its group as voters.
    MemberVotesEarly,
    /// Rollbacks of transactions are not remembered (tikv #1649, #7364).
    RollbackForgotten,
    /// A commit does not say whose it is (tikv #10600, #12369, #12615, tidb #26359).
    CommitUnsigned,
    /// A transaction that needs a fresh timestamp gets one that was asked for before (tikv #8508, #8589,
    /// tidb #21900).
    TimestampAskedBefore,
    /// Readers do not wait for what is about to be committed (tikv #8589, #18117).
    ReadUnsettled,
    /// A follower serves a transactional read after a read index alone (tikv #14715).
    FollowerWithoutBarrier,
    /// A transaction that commits with its locks is rolled back once it is silent (tidb #33641, client-rust #209).
    AsyncCommitRolledBack,
    /// One of its locks is not in the list of those that commit it (tidb #69832).
    SecondaryUnlisted,
    /// A pessimistic lock is lost, and its transaction does not look (tikv #14311).
    PessimisticLockLost,
    /// What a leader of before has decided counts whenever it comes.
    DecidedInAnyTerm,
    /// Old versions go, and the region goes on answering who wants them.
    SafePointUntold,
    /// Old versions go before all regions have settled what is older.
    CollectedUnsettled,
    /// Locks for two phases are answered as if they committed the transaction (tikv #9884, tidb #24384).
    FallbackAnsweredAsAsync,
    /// A prewrite that meets its own rollback succeeds (tikv #10468, #10551, #10552).
    RollbackTakenForCommit,
    /// A read of the newest ignores the locks of an async commit (tikv #8589, #14715).
    NewestPassesLocks,
    /// Keys that were never locked are not checked for conflicts (tikv #11187, #11264): as if writes were
    /// repeated blindly at a later timestamp (Jepsen on TiDB 2.1.7).
    ConflictUnchecked,
    /// A read of many keys leaves out those that are locked (tikv #9069).
    LockedRowsDropped,
    /// A lock that is taken after a conflict comes without the newest value (tikv #10570).
    StaleValueAfterConflict,
    /// Whoever meets a lock asks a key that is not its primary (tidb #42937, #43243).
    WrongPrimaryAsked,
    /// Collection leaves the value behind a deletion that it removes (tikv #8439).
    DeletionCollectedFirst,
    /// A commit gets a timestamp that placement has not come to (tidb #25680, #57769).
    CommittedInTheFuture,
    /// Nobody ends an async commit whose client is gone (client-rust #528).
    AsyncLocksOrphaned,
    /// A transaction whose primary never came is an error for whoever asks (client-rust #543).
    UnknownTransactionFails,
    /// A pessimistic lock that is left behind, or comes late, stays (client-rust #547, tidb #40114, #43540).
    LeftLocksStay,
    /// Whoever meets a pessimistic lock rolls back all that a region has of its transaction (client-rust #561).
    RegionRolledBack,
    /// A consistency check takes its snapshot after the batch of entries that holds its marker.
    ChecksumAfterBatch,
    /// A consistency check compares raw data only.
    ChecksumOfRawOnly,
    /// A write is applied whenever it arrives.
    OperationIdIgnored,
    /// Operations are forgotten where a region is split or merged.
    OperationsLostInSplit,
    /// Only the leader that took an operation remembers it.
    OperationsKeptByLeader,
    /// A watch misses the first change behind a split or a merge.
    FeedSkipsAtSplit,
    /// A watch that is resumed tells its last change again.
    FeedResumesEarly,
    /// A commit gets the timestamp that its client offers, whoever has read later (tikv #8468).
    OfferAlwaysTaken,
    /// A scan leaves out the keys that are locked.
    ScanSkipsLocks,
    /// A member of placement that lags behind its promotion is believed when it says that it has no vote.
    LaggardBelieved,
    /// Groups that sleep take the beats of a restarted process for those of their leader, whatever these say,
    /// and though it asks for their votes.
    RestartUnnoticed,
    /// Reads go on waiting for a commit that has got no timestamp.
    ReadersUncalled,
    /// A replica counts as fresh as its leader says, before it has applied what the leader had then.
    FreshBeforeApplied,
    /// Leaders do not hear that the disk of a follower is full.
    FullDiskUnheard,
    /// A damaged range is excised while its replicas keep serving.
    ExcisedWithoutQuarantine,
    /// A restart ends a quarantine.
    QuarantineNotDurable,
}

//! The features that depend on the cluster version.
//!
//! During an upgrade, processes of two releases run together. A feature that the older one would
//! reject or misread stays off until an administrator raises `cluster_version`, which placement
//! accepts only after every process supports it. [`crate::reason::version_too_low`] refuses a
//! request for such a feature.
//!
//! The first release founded clusters at version 5, but lower versions still occur: placement
//! starts at version 1 if it is rebuilt from stores that have not recorded a version.
//!
//! The table of versions in `docs/upgrades.md` is generated from the summaries here.

use crate::{forwarding, history, limits};

/// The lowest cluster version at which this release serves. It still reads all older data.
pub const FLOOR_VERSION: u32 = 19;
/// The release that introduced [`FLOOR_VERSION`], which is the oldest that can run beside this one.
pub const FLOOR_RELEASE: &str = "0.1.8";

/// Returns true if a cluster at `version` may use `feature`. Version 0 means unknown, and allows
/// nothing.
pub const fn allows(version: u32, feature: Feature) -> bool {
    version >= feature.since()
}

/// Declares each feature with its first cluster version and its summary for the manual.
macro_rules! features {
    ($($(#[$doc:meta])* $name:ident: $since:literal, $summary:literal;)*) => {
        /// A behaviour or format that needs a minimum cluster version.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// Every feature with its summary, newest first.
            #[cfg(test)]
            const SUMMARIES: &[(Self, &str)] = &[$((Self::$name, $summary)),*];

            /// Returns the first cluster version that allows the feature.
            pub const fn since(self) -> u32 {
                match self {
                    $(Self::$name => $since,)*
                }
            }
        }
    };
}

features! {
    /// Manifests and log segments have formats that older releases refuse, because they would
    /// restore the data without its roles.
    ConfigurationInBackups: 20, "[backups](backup.md#limits) that no older release restores without \
        their roles";
    /// Stores return the sum of a range's hashes. Older stores return only TiKV's checksum.
    HashedChecksums: 20, "[checksums](usage.md#checksums) that stores compute; before, the client \
        downloads the range";
    /// A store without a `host` label is on the host of its address. An older placement leader
    /// would move the replicas back.
    DerivedHosts: 20, "replicas that are spread over [hosts](zones.md) without labels";

    /// A quota limits the newest versions of the keys that exist. Older members would drop that
    /// choice, and older stores do not measure that size.
    LiveQuotas: 19, "[quotas](operations.md#limit-an-applications-size) on live data";
    /// etcd's data can have finer revisions. Older gateways would misread them, and an older
    /// placement leader would not align their timestamps.
    FineRevisions: 19, "finer revisions of [etcd's API](etcd.md)";
    /// An increment sets the TTL of a key that it creates. Older replicas would create a permanent
    /// key.
    ExpiringCounters: 19, "increments that set the TTL of a new key";

    /// Placement records which kinds of keys each rule covers. Older members would reject that
    /// record, and the keywords that name a kind.
    RuleScopes: 18, "placement rules for [every kind of key](zones.md#kinds-of-keys)";
    /// Placement records passwords. Older members cannot apply their command.
    Passwords: 18, "[passwords](security.md#passwords)";
    /// Placement records quotas. Older stores would not enforce them.
    Quotas: 18, "[quotas](operations.md#limit-an-applications-size)";

    /// Placement records failing stores, drained stores and manual leader transfers. Older members
    /// would drop or misread those records.
    LeaderEviction: 17, "[failing stores](troubleshooting.md#a-store-keeps-failing), \
        [drains and held leaders](operations.md#drain-a-node)";
    /// A lifecycle record has its learner's purpose and its region's keys. Older members would drop
    /// both.
    LearnerPurposes: 17, "the recorded [purpose of each learner](membership.md#learners)";
    /// Placement records the keys whose replicas differ without a majority. An older store would
    /// follow a later majority.
    DisputedKeys: 17, "[holding and repairing](damage.md#replicas-differ-without-a-majority) \
        replicas that differ";
    /// Placement records that a member has accepted an older copy. Older members would drop that.
    RecordedCopies: 17, "an accepted copy of placement is remembered after a failover";
    /// Stores compress log entries and snapshots. An older store would append empty entries.
    Compression: 17, "compressed replication and snapshots";
    /// Events record their subjects. Older members would drop them.
    EventSubjects: 17, "the subjects of events";
    /// A node's record names a member whose seat is to be handed over. Older members would drop
    /// that mark.
    SeatHandover: 16, "[handing a placement seat to a node](membership.md#move-to-nodes)";
    /// An atomic write can have a fence. An older leader would refuse its retry.
    FencedWrites: 16, "[layout 2](etcd.md#upgrades) of etcd's keys";
    /// A region can raise its epoch above that of a discarded history. Older stores would skip the
    /// command.
    RaisedEpochs: 16, "regions that serve again after an \
        [accepted older copy](damage.md#accept-an-older-copy) has undone a split, merge or move";
    /// A watch log keeps the changes of quiet keys beyond its size limit. Older stores would drop
    /// them, so replicas would diverge.
    ThinnedHistory: 16, "[watches](client.md#watch) that keep the changes of quiet keys when other \
        keys exceed a region's limit";

    /// Aligned commit timestamps, and commit timestamps in reads. Older stores would ignore both
    /// options.
    AlignedCommits: 15, "[etcd's API](etcd.md), aligned commit timestamps, and reads that return \
        commit timestamps or counts";
    /// A store's commit log is complete, because releases without one cannot open its directory.
    CommitLog: 15, "change feeds that [skip old data](change-feed.md#full-scans)";

    /// Placement records nodes, and assigns its seats to them.
    Nodes: 14, "placement seats for [nodes](membership.md#nodes)";
    /// Any process may move: also an initial member, members without a leader, and a store whose
    /// address a known store has taken.
    AnyMove: 14, "[address changes](membership.md#change-addresses) of initial members and of \
        whole clusters";
    /// A lifecycle record says whether its learner was added for a placement rule.
    RuleLearners: 14, "promotion of learners whose placement rule is gone";

    /// Every service authorizes the original caller of a relayed call. An older server would use
    /// the relay's permissions.
    Relays: 13, "[relays](protocol.md#forwarding) for the SDK and stores";
    /// Placement records eras and tags timestamps.
    Eras: 13, "detection of forked histories";
    /// Administrative changes have receipts, and pausing a scheduler is a command of its own.
    Receipts: 13, "deduplicated administrative changes";
    /// GC holds record their owners. Older members would not enforce their shares.
    HoldOwners: 13, "a share of the GC holds for each caller";
    /// Splits, merges and range deletions do not shorten the history of other keys. Older stores
    /// would trim it differently, so replicas would diverge.
    KeptHistory: 13, "feed and watch history that survives merges and range deletions of other \
        keys";
    /// Grants within a keyspace whose removal has begun are refused. Older members would apply
    /// them.
    RemovedKeyspaceCheck: 13, "refusal of grants in a removed keyspace";
    /// Processes read the named fields that replace the [legacy](crate::legacy) encodings.
    NamedFields: 13, "newer encodings of messages between servers";

    /// The change feed of transactional keys, and the history gaps that it relies on.
    ChangeFeed: 12, "the [change feed](change-feed.md)";
    /// Watches that report the time of each change. Older stores would not record the times.
    TimedWatches: 12, "[continuous backup](continuous-backup.md)";

    /// Consistency checks. Older processes compute no checksums.
    ConsistencyChecks: 11, "consistency checks";
    /// Named keyspaces. Older placement members cannot apply their commands.
    Keyspaces: 11, "named keyspaces";
    /// Splits by load, which older stores reject.
    LoadSplits: 11, "[splits by load](operations.md#hot-ranges)";
    /// Detection of slow stores. Older placement members accept no disk latency reports, and would
    /// drop the list of slow stores.
    SlowStores: 11, "[slow-store detection](troubleshooting.md#a-disk-is-slow)";
    /// [Route tags](crate::route). Older stores would not find a tagged region.
    RouteTags: 11, "[route tags](protocol.md#region-boundaries)";
    /// `tikvpb.Tikv` authorizes the original caller of a forwarded call on all stores.
    TikvForwarding: 11, "[forwarding by stores](protocol.md#forwarding)";
    /// `RawCASRequest.delete`. Older stores would write an empty value.
    CompareAndDelete: 11, "`delete` in a compare-and-swap";
    /// Quarantine markers, which an older store would ignore and serve the replica. A store does
    /// not wait for this version: it raises its own `StoreIdent::format` to it with the first
    /// marker.
    QuarantineMarkers: 11, "the format of a directory with a quarantined replica, which a store \
        also uses at lower versions";

    /// A region records changes only for watched keys. Older stores would also record the keys
    /// between watched ranges, so replicas would assign different revisions.
    SparseWatches: 10, "watches record changes of the watched keys only; before, a region also \
        recorded the keys between two watched ranges";

    /// Access control roles, restore and unsafe recovery. Older stores would not check permissions,
    /// and older placement members would drop the role bindings. From this version on, processes
    /// report the newest version that they support, and older ones cannot join.
    RolesAndRestore: 9, "roles, restoring backups";

    /// Compare-and-swap, TTLs, operation ids and watches. Older stores would apply such commands as
    /// plain writes.
    RawExtensions: 8, "compare-and-swap, increments, TTLs, watches, named operations and operation \
        ids. Without operation ids the SDK does not retry a write whose response was lost";

    /// Transactions. Older stores would mistake their records for raw data.
    Transactions: 7, "transactions";
    /// The transaction safe point and service safe points.
    SafePoints: 7, "GC safe points";

    /// The sizes of [`limits::SizeLimits::PRESENT`]. Older stores reject reads of the longer keys,
    /// and cannot scan over the larger values.
    LargeValues: 6, "keys over 4 KiB and values over 1 MiB, provided that no store runs an older \
        release";

    /// Operator outcomes are replicated, and so are the replacement of a leaving store and the
    /// period in which a learner was last ready for promotion.
    OperatorOutcomes: 5, "operator outcomes, and the backoff for a store that failed to add a \
        replica, survive a placement failover; `store replace` rebuilds voters on the store given \
        with `--with`";
    /// A placement member that has joined may change its address.
    AddressChanges: 5, "placement members that joined with `--join` can change address";

    /// Region merges. Older stores would apply their commands as no-ops.
    Merges: 4, "merges";

    /// Online membership changes of the placement group.
    MemberChanges: 3, "membership changes of placement";

    /// Operators, member lifecycle records, events, settings and store removal are replicated.
    Plans: 2, "operators, member lifecycles and events survive a placement failover";
}

// `quorate-proto` lies below this crate, and its released constants repeat some of the versions.
const _: () = {
    assert!(limits::RAISED_EPOCHS_SINCE == Feature::RaisedEpochs.since());
    assert!(limits::THINNED_HISTORY_SINCE == Feature::ThinnedHistory.since());
    assert!(limits::ALIGNED_COMMITS_SINCE == Feature::AlignedCommits.since());
    assert!(forwarding::FORWARD_TO_SINCE == Feature::Relays.since());
    assert!(history::HISTORY_SINCE == Feature::Eras.since());
    assert!(limits::KEPT_HISTORY_SINCE == Feature::KeptHistory.since());
    assert!(limits::CHANGE_FEED_SINCE == Feature::ChangeFeed.since());
    assert!(limits::TIMED_WATCH_SINCE == Feature::TimedWatches.since());
    assert!(limits::CONSISTENCY_SINCE == Feature::ConsistencyChecks.since());
    assert!(limits::KEYSPACES_SINCE == Feature::Keyspaces.since());
    assert!(limits::LOAD_SPLITS_SINCE == Feature::LoadSplits.since());
    assert!(limits::SLOW_STORES_SINCE == Feature::SlowStores.since());
    assert!(limits::COMPARE_AND_DELETE_SINCE == Feature::CompareAndDelete.since());
    assert!(limits::SPARSE_FEEDS_SINCE == Feature::SparseWatches.since());
    assert!(limits::ROLES_AND_RESTORE_SINCE == Feature::RolesAndRestore.since());
    assert!(limits::RAW_EXTENSIONS_SINCE == Feature::RawExtensions.since());
    assert!(limits::TRANSACTIONS_SINCE == Feature::Transactions.since());
    assert!(limits::LARGE_SINCE == Feature::LargeValues.since());
};

#[cfg(test)]
mod tests {
    use crate::limits::KNOWN_VERSION;
    use quorate_tidy::{Workspace, tables};

    use super::*;

    #[test]
    fn a_feature_is_allowed_from_its_version_on() {
        let allowed = [0, 11, 12, 13].map(|version| allows(version, Feature::ChangeFeed));
        assert_eq!(allowed, [false, false, true, true]);
    }

    #[test]
    fn every_version_up_to_the_known_one_adds_a_feature() {
        let mut versions: Vec<u32> = Feature::SUMMARIES.iter().map(|(it, _)| it.since()).collect();
        versions.dedup();
        assert_eq!(versions, (2..=KNOWN_VERSION).rev().collect::<Vec<_>>());
    }

    #[test]
    fn the_manual_lists_every_feature() {
        let mut table = tables::row(["`cluster_version`", "Adds"]) + "|---|---|\n";
        for features in Feature::SUMMARIES.chunk_by(|a, b| a.0.since() == b.0.since()) {
            let summaries: Vec<&str> = features.iter().map(|(_, summary)| *summary).collect();
            table += &tables::row([&*features[0].0.since().to_string(), &summaries.join("; ")]);
        }
        table += &tables::row(["1", "the initial format"]);
        let command = "scripts/cargo.sh test -p quorate-proto the_manual_lists_every_feature";
        let (workspace, page) = (Workspace::open().unwrap(), "docs/upgrades.md");
        tables::check_tables(&workspace, page, &[("versions", table)], command).unwrap();
    }
}

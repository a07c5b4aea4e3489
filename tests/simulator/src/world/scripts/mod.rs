//! Scripts: regression tests that lead a cluster into one race each.
//!
//! A script acts, waits for a condition, and acts again. To order events it holds them back with
//! [gates](super::gates). Its seed only varies latencies and clocks, so a script reaches its race
//! under every seed, and after changes to the product that shift the schedule. Its mutant proves
//! that: with the bug put back, the script must end in the mutant's violation.
//!
//! The cluster has the shipped options and settings, unless a script says otherwise. Only the
//! balancers are paused, so that replicas and leaders stay where a script puts them. The first
//! stores have the first replicas. After the script, stopped processes restart, and the cluster
//! must converge and serve clients.

mod disputes;
mod leaders;
mod merges;
mod quotas;
mod reads;
mod stale_replicas;
mod steps;
mod store_removal;

use quorate_consensus::liveness::pacing::FULL_RATE_NEIGHBOURS;
use quorate_proto::NodeId;

use super::World;
use crate::case::Case;
use crate::event_queue::MS;
use crate::mutant::Mutant;
use crate::settings::SimSettings;
use crate::trace::TraceMode;

const S1: NodeId = NodeId(1);
const S2: NodeId = NodeId(2);
const S3: NodeId = NodeId(3);
const S4: NodeId = NodeId(4);
const SECOND: u64 = 1_000 * MS;

/// The result of a script or of one of its steps.
type Outcome<T = ()> = Result<T, Violated>;

/// The run has recorded a violation, and ends.
struct Violated;

/// A scripted regression test.
#[derive(Debug)]
pub struct Script {
    /// The name of its function.
    pub name: &'static str,
    /// The mutant that puts its bug back.
    pub mutant: Mutant,
    configure: fn(&mut SimSettings),
    run: fn(&mut World) -> Outcome,
}

/// Lists the scripts, each as `module::function, its mutant, setting = value...;`.
macro_rules! scripts {
    ($($module:ident::$name:ident, $mutant:ident $(, $($setting:ident).+ = $value:expr)*;)*) => {
        &[$(Script {
            name: stringify!($name),
            mutant: Mutant::$mutant,
            configure: |_settings| { $(_settings.$($setting).+ = $value;)* },
            run: $module::$name,
        }),*]
    };
}

impl Script {
    /// All scripts.
    pub const ALL: &[Script] = scripts! {
        reads::lease_read_behind_a_follower, LeaseBeforeApplied;
        reads::read_during_replica_removal, LeaseNotRechecked, stores = 4;
        reads::read_waits_for_failed_commit, ReadersNotWoken;
        reads::etcd_requests_overtaken_by_gc, OvertakenReadCompacted, retention_ms = 1_000;

        leaders::vote_right_after_restart, VotesRightAfterRestart;
        leaders::demoted_leader_hands_over, DemotedLeaderKeepsLeading, stores = 4;
        // With the default, it takes over a thousand regions until waking them spans two ticks.
        leaders::two_stores_restart_at_once, RestartUnnoticed,
            stores = 5, replicas = 5, raft.wakes_per_tick = 1;
        leaders::voter_has_not_applied_its_promotion, LaggingMemberTrusted, placement_grows = true;

        // With the default, it takes 16,384 writes until a store that is down needs a snapshot.
        stale_replicas::store_missed_split, UnknownPeerMessagesIgnored, raft.max_log_entries = 8;
        stale_replicas::region_unknown_to_placement, UnknownRegionNotReported,
            raft.max_log_entries = 8;
        stale_replicas::voter_missed_its_removal, LeaderlessReplicaNeverChecked, stores = 4;
        stale_replicas::quiescent_learner_missed_its_removal, FollowerReplicasNotReported,
            stores = 4;

        disputes::disputed_replica_gets_a_snapshot, DisputesNotListed, raft.max_log_entries = 8;
        disputes::disputed_replica_is_removed, DisputesNotListed, stores = 4;
        disputes::leaving_store_has_a_saved_copy, SavedCopiesNotCounted, stores = 4;

        quotas::refusal_outlasts_restarts, QuotasNotPersisted;
        quotas::only_live_data_fills_a_quota, OldVersionsCountAsLive;

        merges::merge_with_lagging_source_replica, MergeCommitBeforeReplicated;
        merges::voter_missed_merge, MergeNotNotified, stores = 4;
        merges::learner_missed_merge, MergeNotNotifiedOnProbe, stores = 4;
        merges::removed_learner_of_merged_region, MergeNotNotifiedOnProbe, stores = 4;
        merges::empty_learner_of_merged_region, MergedRegionForgotten, stores = 4;

        store_removal::all_voters_on_leaving_stores, LeavingStoreNeverLeads, stores = 6;
        store_removal::leaving_store_hosts_unlisted_replica, StoreAlwaysReportsEmpty, stores = 4;
        store_removal::stale_empty_store_report, StaleEmptyReportTrusted, stores = 4;
        store_removal::uncommitted_learner_on_leaving_store, RemovalIgnoresPendingLearner,
            stores = 4;
        store_removal::failover_before_a_learner_is_removed, ReplicaRemovalNotAwaited, stores = 4;
        store_removal::failover_before_a_new_region_reports, RemovalIgnoresUnknownRegions,
            stores = 4;
        store_removal::split_during_stalled_move, StaleLearnerKeepsIntent, stores = 4;
        store_removal::voter_lost_after_its_replacement_stalled, VoterReplacedOnlyOnce, stores = 5;
    };

    /// Returns the case that runs this script.
    pub fn case(&'static self, seed: u64) -> Case {
        let mut settings = SimSettings {
            script: Some(self),
            stores: 3,
            members: 1,
            replicas: 3,
            workers: 1,
            full_rate_neighbours: Some(FULL_RATE_NEIGHBOURS),
            schedulers_run: true,
            queue_weight: 1,
            clients: 2,
            keys: 4,
            writes: 0.5,
            think_time: (MS, 5 * MS),
            deadline: 3 * SECOND,
            delay: (MS / 10, MS),
            sync: (MS / 2, 3 * MS),
            apply: (0, MS),
            rates: (1_000_000, 1_000_000),
            ..SimSettings::default()
        };
        (self.configure)(&mut settings);
        Case { seed, settings, mutant: None, trace: TraceMode::Hashed }
    }
}

impl World {
    /// Runs a script in place of a run's phases. A violation is left in the checks.
    pub(super) fn run_script(&mut self, script: &Script) {
        let _ = self.set_up().and_then(|()| (script.run)(self)).and_then(|()| self.wind_up());
    }
}

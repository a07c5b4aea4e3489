//! Hands each question to the part of the leader that answers it. That part documents the answer in
//! full.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{
    self as wire, Condition, NodeStatus, Quota, QuotaUsage, ReadinessRequest, SaturatedStore,
    StoreOutlook, ZoneTolerance,
};
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::{KeyRange, NodeId, RangeSet, RegionId, StoreId, Term, Tso};

use super::Leader;
use super::journal::history::DecisionHistory;
use super::membership::drains::{evict_placement_leader, member_eviction};
use super::membership::nodes::{former_nodes, node_statuses, store_state_names};
use super::membership::placement_membership::{
    PlacementGroupStep, may_use_member_address, placement_group, placement_partners,
};
use super::membership::seats::Handover;
use super::membership::store::{RemovalInputs, has_failed, may_use_address};
use super::monitor::availability::rule_conditions;
use super::monitor::health_scan::{ClusterHealth, HealthScan};
use super::monitor::readiness::{NotReady, PlacementGroup, check_member_links};
use super::monitor::zones::{ZoneRisks, zone_tolerance};
use super::quotas::{changed_verdicts, quota_usage};
use super::raft_progress::RaftProgress;
use super::running::lifecycle_records::Lifecycles;
use super::running::{MemberAction, TransferRefusal};
use crate::core::changes::lifecycle::{Group, MemberChange};
use crate::core::changes::operators::{
    OperatorCandidate, OperatorController, OperatorError, RunningOperator,
};
use crate::core::cluster::load::Loads;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::{StoreContacts, StoreInfo};
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::health::holes::Holes;
use crate::core::replicated::command::{
    JoinRefusal, MemberJoinRequest, MemberRefusal, StoreJoinRequest,
};
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::checker::Checkers;
use crate::core::scheduling::schedulers::Schedulers;
use crate::core::scheduling::view::ClusterView;

/// The term and its clock.
impl Leader {
    /// Returns this leader's term.
    pub fn term(&self) -> Term {
        self.clock.term()
    }

    /// Returns *placement time*, the clock for deadlines, in milliseconds: the timestamp oracle's
    /// time at the start of this term, plus the monotonic time since then.
    ///
    /// This is not the oracle's clock (the docs' "placement's clock"), which runs slower than real
    /// time while it is ahead of the wall clock. Placement time never goes backwards within a term.
    /// A failover restarts it from the oracle's time, which is usually a step forward, but is a
    /// step back if the oracle has run slow for long enough.
    pub fn time_ms(&self, now: Instant) -> u64 {
        self.clock.time_ms(now)
    }
}

/// What the stores have reported.
impl Leader {
    /// Returns the region tree.
    pub fn tree(&self) -> &RegionTree {
        self.reports.tree()
    }

    /// Returns the store liveness tracker.
    pub fn stores(&self) -> &StoreContacts {
        self.reports.stores()
    }

    /// Returns the load of the regions and stores.
    pub fn loads(&self) -> &Loads {
        self.reports.loads()
    }

    /// Returns the name of a store's state, with [`SILENT`](super::SILENT) between `Up` and
    /// `Suspect`.
    pub fn state_name(&self, store: &StoreInfo, now: Instant) -> &'static str {
        self.reports.state_name(store, now)
    }

    /// Returns the number of regions that a store is known to lead.
    pub fn leader_count(&self, store: StoreId, now: Instant) -> u32 {
        self.reports.leader_count(store, now)
    }

    /// Returns the total size of the regions, and the largest of those that cannot split.
    pub fn data_size(&self) -> wire::DataSize {
        self.reports.data_size()
    }

    /// Returns the ids of the stores that lack `require_encryption`, if another has it.
    pub fn unguarded_stores(&self, state: &ClusterState) -> Vec<u64> {
        self.reports.unguarded_stores(state)
    }

    /// Returns the newest active cluster version that every store supports.
    pub fn common_version(&self, state: &ClusterState, now: Instant) -> u32 {
        self.reports.common_version(state, now)
    }

    /// Returns the addresses of the placement members that a store cannot call directly.
    pub fn unreachable_members(&self, store: StoreId, now: Instant) -> Vec<String> {
        self.reports.stores().unreachable_members(store, now)
    }

    /// Returns the traffic sample of the last complete window.
    pub fn traffic_sample(&mut self, now: Instant) -> Option<&wire::TrafficSample> {
        self.reports.traffic_sample(self.clock.time_ms(now))
    }

    /// Returns the timestamp up to which all regions had resolved their locks at the last check.
    pub(crate) fn resolved_ts(&self) -> Tso {
        self.reports.resolved_ts()
    }

    /// Returns the highest region or peer id that a store has reported.
    pub(crate) fn highest_reported_id(&self) -> u64 {
        self.reports.highest_id()
    }
}

/// Rules and quotas.
impl Leader {
    /// Returns the number of voters that the placement rules require for a region.
    pub fn target_voters(&self, info: &RegionStatus) -> usize {
        self.settings.policy().rules.of_region(&info.region).voters()
    }

    /// Returns the lowest number of voters that a placement rule gives any keys.
    pub fn fewest_ruled_voters(&self) -> Option<u32> {
        self.settings.policy().rules.fewest_ruled_voters()
    }

    /// Describes the placement rules that do not cover the keys that they name.
    pub fn rule_warnings(&self) -> Vec<quorate_proto::wire::placement::RuleWarning> {
        self.settings.policy().rule_warnings()
    }

    /// Describes the placement rules for which there are too few matching stores.
    pub fn rule_conditions(&self, state: &ClusterState, now: Instant) -> Vec<Condition> {
        rule_conditions(&self.reports, self.settings.policy(), state, now)
    }

    /// Returns all quotas with their usage.
    pub fn quota_usage(&self, state: &ClusterState) -> Vec<QuotaUsage> {
        quota_usage(self.reports.tree(), state)
    }

    /// Returns the quotas whose verdicts have changed, with the new ones.
    pub fn changed_verdicts(&self, state: &ClusterState) -> Vec<Quota> {
        changed_verdicts(self.reports.tree(), state)
    }
}

/// Damaged data.
impl Leader {
    /// Returns whether any key of `range` is recorded as disputed, or has an open alert.
    pub fn is_disputed(&self, state: &ClusterState, range: &KeyRange) -> bool {
        self.disputes.is_disputed(state, range)
    }

    /// Returns the keys that are recorded as disputed, or have an open alert.
    pub fn disputed_keys(&self, state: &ClusterState) -> RangeSet {
        self.disputes.disputed_keys(state)
    }

    /// Returns the regions that have disputed keys, including the parent of a partly reported
    /// split.
    pub fn disputed_regions(&self, state: &ClusterState) -> BTreeSet<RegionId> {
        self.disputes.disputed_regions(state, self.reports.tree())
    }

    /// Replaces the stores' own reports of differing replicas with one condition for all regions.
    pub fn describe_disputed(&self, state: &ClusterState, conditions: &mut Vec<Condition>) {
        self.disputes.describe_disputed(state, self.reports.tree(), conditions);
    }

    /// Returns the id up to which ids may be in use, even if the replicated state does not say so.
    pub(crate) fn id_floor(&self) -> u64 {
        self.forks.id_floor()
    }
}

/// Running changes.
impl Leader {
    /// Returns the operator controller.
    pub fn operators(&self) -> &OperatorController {
        self.changes.operators()
    }

    /// Returns the member lifecycle records.
    pub fn lifecycles(&self) -> &Lifecycles {
        self.changes.lifecycles()
    }

    /// Returns the receipts that may not be replicated yet.
    pub fn queued_receipts(&self) -> &[ChangeReceipt] {
        self.journal.queued_receipts()
    }

    /// Returns the running operator with this id.
    pub fn operator(&self, id: u64) -> Option<&RunningOperator> {
        self.changes.operator(id)
    }

    /// Builds a region's `Group`, the input of the membership state machine, from its last report
    /// and the state of its stores.
    pub fn group(&self, state: &ClusterState, info: &RegionStatus, now: Instant) -> Group {
        self.changes.group(&self.facts(state, now), info)
    }

    /// Returns whether the next leader would know a group's current operator and member records.
    pub fn is_replicated(&self, group: RegionId, state: &ClusterState) -> bool {
        self.changes.is_replicated(group, state)
    }

    /// Checks that a requested split or transfer could start, or replace or share the region's
    /// operator.
    pub fn check_request(&self, candidate: &OperatorCandidate) -> Result<(), OperatorError> {
        self.changes.check_request(self.reports.tree(), candidate)
    }

    /// Validates a requested leader transfer.
    pub fn plan_transfer(
        &self,
        region: RegionId,
        to: StoreId,
    ) -> Result<Option<OperatorCandidate>, TransferRefusal> {
        self.changes.plan_transfer(self.reports.tree(), self.health.slow_stores(), region, to)
    }

    /// Returns the voters that would leave along with those that `change` names, to keep the number
    /// of voters odd.
    pub fn voters_leaving_with(
        &self,
        state: &ClusterState,
        region: RegionId,
        change: &MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<Vec<NodeId>, OperatorError> {
        self.changes.voters_leaving_with(&self.facts(state, now), region, change, force)
    }

    /// Returns the learners whose purpose is unknown, and which no rule or missing voter needs.
    pub fn unexplained_learners(
        &self,
        state: &ClusterState,
        store: Option<StoreId>,
    ) -> Vec<(RegionId, StoreId)> {
        self.changes.unexplained_learners(self.reports.tree(), self.settings.policy(), state, store)
    }

    /// Returns whether the next leader would know of all learners that this one has pruned.
    pub fn is_pruning_replicated(&self, state: &ClusterState) -> bool {
        self.changes.is_pruning_replicated(state)
    }
}

/// Health.
impl Leader {
    /// Returns the key ranges that no known region covers.
    pub fn holes(&self) -> &Holes {
        self.health.holes()
    }

    /// Returns the stores that must not lead regions because they have slow disks or keep failing.
    pub fn slow_stores(&self) -> &SlowStores {
        self.health.slow_stores()
    }

    /// Returns the cluster's current problems: uncovered key ranges first, then those that
    /// processes report, then forked histories and slow stores.
    pub fn conditions(&self, now: Instant) -> Vec<Condition> {
        let mut conditions = Vec::from_iter(self.health.holes().condition());
        conditions.extend(self.health.host_conditions().active(now));
        conditions.extend(self.forks.conditions(now));
        if let Some(settings) = self.settings.current() {
            conditions.extend(self.health.slow_store_conditions(settings));
        }
        conditions
    }

    /// Returns the write queues of the stores that are running and saturated.
    pub fn saturated_stores(&self, now: Instant) -> Vec<SaturatedStore> {
        self.health.saturated_stores(&self.reports, now)
    }

    /// Runs one step of a scan, and returns the result after the last step.
    pub fn scan_health(
        &self,
        scan: &mut HealthScan,
        state: &ClusterState,
        now: Instant,
    ) -> Option<ClusterHealth> {
        self.health.scan_health(&self.facts(state, now), scan)
    }

    /// Describes a region's health.
    pub fn health(&self, state: &ClusterState, info: &RegionStatus, now: Instant) -> String {
        self.health.describe_region(&self.facts(state, now), &self.changes, info)
    }

    /// Completes the risks of the regions with that of placement's own group, and with the
    /// obstacle.
    pub fn zone_tolerance(
        &self,
        regions: &ZoneRisks,
        state: &ClusterState,
        progress: &RaftProgress,
        now: Instant,
    ) -> Option<ZoneTolerance> {
        zone_tolerance(&self.facts(state, now), regions, progress)
    }

    /// Checks the store that sent `request`, its seat if it is a node, and a bounded number of the
    /// regions after `after`.
    pub fn store_readiness(
        &self,
        request: &ReadinessRequest,
        after: RegionId,
        group: &PlacementGroup<'_>,
        state: &ClusterState,
        now: Instant,
    ) -> Result<Option<RegionId>, NotReady> {
        self.health.store_readiness(&self.facts(state, now), request, after, group)
    }

    /// Checks the links from stores to placement's running voters, for the process that consists of
    /// `store`, `member` or both.
    pub fn check_member_links(
        &self,
        store: Option<StoreId>,
        member: Option<NodeId>,
        group: &PlacementGroup<'_>,
        state: &ClusterState,
        now: Instant,
    ) -> Result<(), NotReady> {
        check_member_links(&self.facts(state, now), store, member, group)
    }

    /// Returns one page of the matching regions.
    pub fn list_regions(
        &mut self,
        state: &ClusterState,
        request: &wire::ListRegionsRequest,
        now: Instant,
    ) -> wire::ListRegionsResponse {
        self.reports.advance_traffic(self.clock.time_ms(now));
        self.health.list_regions(&self.facts(state, now), &self.changes, request)
    }
}

/// Scheduling.
impl Leader {
    /// Returns the schedulers and their status.
    pub fn schedulers(&self) -> &Schedulers {
        self.rounds.schedulers()
    }

    /// Returns the checkers and their status.
    pub fn checkers(&self) -> &Checkers {
        self.rounds.checkers()
    }

    /// Returns the recent scheduling decisions.
    pub fn history(&self) -> &DecisionHistory {
        self.journal.history()
    }

    /// Builds the cluster view that checkers and schedulers plan from.
    pub fn view(&self, state: &ClusterState, now: Instant) -> ClusterView {
        self.rounds.view(&self.facts(state, now), &self.health, &self.changes)
    }

    /// Describes the merge checker's finding for a region; `None` if it is too large to merge,
    /// merges are unsupported, or no operator can start on it.
    pub fn describe_merge_check(
        &self,
        state: &ClusterState,
        region: RegionId,
        now: Instant,
    ) -> Option<String> {
        self.rounds.describe_merge_check(
            &self.facts(state, now),
            &self.health,
            &self.changes,
            region,
        )
    }

    /// Returns whether the cluster has settled, and why not.
    pub fn settling(&self, now: Instant) -> wire::Settling {
        self.rounds.settling(&self.changes, now)
    }
}

/// Stores and nodes.
impl Leader {
    /// Checks that a joining store may use its address.
    pub fn may_use_address(
        &self,
        state: &ClusterState,
        joining: &StoreJoinRequest,
        now: Instant,
    ) -> Result<(), JoinRefusal> {
        may_use_address(&self.facts(state, now), joining)
    }

    /// Returns why a leaving store's removal is not complete.
    pub fn removal_blocker(
        &self,
        state: &ClusterState,
        store: &StoreInfo,
        now: Instant,
    ) -> Option<String> {
        self.membership.removal_blocker(&self.facts(state, now), &self.health, &self.changes, store)
    }

    /// Lists the nodes that are part of the cluster.
    pub fn node_statuses(&self, state: &ClusterState) -> Vec<NodeStatus> {
        node_statuses(&self.reports, state)
    }

    /// Lists the nodes that were removed or replaced.
    pub fn former_nodes(&self, state: &ClusterState) -> Vec<NodeStatus> {
        former_nodes(&self.reports, state)
    }

    /// Returns the state of each store for the metrics.
    pub fn store_state_names(&self, state: &ClusterState, now: Instant) -> Vec<&'static str> {
        store_state_names(&self.facts(state, now))
    }

    /// Says, for stores that do not respond, whether they could be removed as dead, so that the
    /// status advises only what would be accepted.
    pub fn outlooks(&self, state: &ClusterState, now: Instant) -> Vec<StoreOutlook> {
        let facts = self.facts(state, now);
        // Every status asks this, and the view is costly to build.
        if !state.stores().values().any(|store| has_failed(&facts, store)) {
            return Vec::new();
        }
        let view = self.view(state, now);
        let inputs = RemovalInputs {
            facts: &facts,
            health: &self.health,
            changes: &self.changes,
            view: &view,
        };
        self.membership.outlooks(&inputs)
    }
}

/// Placement's own members.
impl Leader {
    /// Builds the lifecycle's view of the placement group.
    pub fn placement_group(&self, state: &ClusterState, raft_progress: &RaftProgress) -> Group {
        placement_group(&self.changes, state, raft_progress)
    }

    /// Describes what the placement group's membership change is waiting for; empty if nothing.
    pub fn placement_wait_reason(&self) -> &str {
        self.membership.placement_wait_reason()
    }

    /// Checks that a member that joins or changes its address may use the requested address.
    pub fn may_use_member_address(
        &self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        joining: &MemberJoinRequest,
        known: Option<NodeId>,
    ) -> Result<(), MemberRefusal> {
        may_use_member_address(&self.changes, state, raft_progress, joining, known)
    }

    /// Returns the members that would be removed or demoted along with those that `change` names.
    pub fn placement_partners(
        &self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        change: &MemberChange,
        force: bool,
        now: Instant,
    ) -> Result<Vec<NodeId>, OperatorError> {
        placement_partners(&self.facts(state, now), &self.changes, raft_progress, change, force)
    }

    /// Returns how a node takes over if an administrator removes a voter that placement cannot do
    /// without, or cancels that.
    pub fn plan_handover(
        &self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
        action: (NodeId, &MemberAction),
        now: Instant,
    ) -> Option<Handover> {
        self.membership.plan_handover(&self.facts(state, now), &self.changes, raft_progress, action)
    }

    /// Returns why a placement member should not lead, if its node's store may not.
    pub fn member_eviction(&self, state: &ClusterState, member: NodeId) -> Option<String> {
        member_eviction(state, member)
    }

    /// Returns a transfer of placement's leadership, if this member should not lead and another
    /// can.
    pub fn evict_placement_leader(
        &self,
        state: &ClusterState,
        raft_progress: &RaftProgress,
    ) -> Option<PlacementGroupStep> {
        evict_placement_leader(&self.changes, state, raft_progress)
    }
}

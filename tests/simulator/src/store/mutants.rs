//! Mutants (deliberate bugs) in a store's background work: altered reports to placement, orders
//! (scheduling commands) from it, and Raft proposals.

use quorate_consensus::members::{GroupMember, is_joint};
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{CommitMergeStep, StoreOrders, StoreReport};
use quorate_proto::{Epoch, LogIndex, Region, RegionId, Role};
use quorate_store::core::format::command::{self, Stamp};

use super::StoreRole;
use crate::cx::SimContext;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::StreamId;

/// Mutates an outgoing report.
pub(super) fn mutate_report(report: &mut StoreReport, cx: &SimContext) {
    if cx.has_mutant(Mutant::MergeCommitBeforeReplicated) {
        let merging = report.regions.iter_mut().filter_map(|report| report.merging.as_mut());
        merging.for_each(|merging| merging.everywhere = true);
    }
    if cx.has_mutant(Mutant::SavedCopiesNotCounted) {
        report.saved_replicas = Some(0);
    }
    // `hosted`, a sample of the store's non-leader replicas, also lets placement find stale ones.
    // Clear it, or it would mask these mutants. A replica that was looked up is reported there too.
    let masked_by_hosted = [
        Mutant::FollowerReplicasNotReported,
        Mutant::MergeNotNotifiedOnProbe,
        Mutant::LeaderlessReplicaNeverChecked,
        Mutant::MergeNotNotified,
    ];
    if masked_by_hosted.into_iter().any(|mutant| cx.has_mutant(mutant)) {
        let is_checked = !cx.has_mutant(Mutant::LeaderlessReplicaNeverChecked);
        let leaderless = report.unled.iter().filter_map(|it| it.region.as_ref());
        let looked_up = |id| is_checked && leaderless.clone().any(|region| region.id == id);
        report.hosted.retain(|replica| looked_up(replica.region_id));
    }
    if cx.has_mutant(Mutant::OldVersionsCountAsLive) {
        for region in &mut report.regions {
            region.live_bytes = region.approximate_bytes;
            region.unconfirmed_live_bytes = Some(0);
        }
    }
    if cx.has_mutant(Mutant::UnknownRegionNotReported) {
        report.unled.clear();
    }
    if cx.has_mutant(Mutant::StoreAlwaysReportsEmpty) {
        report.region_count = 0;
    }
}

impl StoreRole {
    /// For a mutant: rolls back prepared merges at random, without proof that they cannot commit.
    pub(super) fn roll_back_merges_early(&mut self, host: &mut Host<'_>) {
        let stream_id = StreamId::Services(host.node);
        if !host.cx.has_mutant(Mutant::MergeRollbackWithoutProof)
            || !host.cx.random_bool(stream_id, 0.25)
        {
            return;
        }
        for local in self.directory.all().iter().filter(|local| local.view().is_leader()) {
            let Some((region, merging)) = local.merging() else { continue };
            let target = merging.target_epoch;
            let seen = Epoch { version: target.version + 1, ..target };
            let stamp = self.stamp(&region, host);
            let command = command::rollback_merge(stamp, merging.frozen_index, seen);
            self.propose(region.id, command, false, host);
        }
    }

    /// For a mutant: commits merges as ordered, whichever target epoch they were prepared for.
    pub(super) fn commit_merges_unchecked(
        &mut self,
        mut orders: StoreOrders,
        host: &mut Host<'_>,
    ) -> StoreOrders {
        if host.cx.has_mutant(Mutant::MergeCommitIgnoresEpoch) {
            orders.orders.retain(|order| match &order.step {
                Some(Step::CommitMerge(step)) => {
                    self.commit(step, host);
                    false
                }
                Some(_) | None => true,
            });
        }
        orders
    }

    fn commit(&mut self, step: &CommitMergeStep, host: &mut Host<'_>) {
        let local = self.directory.get(RegionId(step.region_id));
        let local = local.filter(|local| local.view().is_leader());
        let target = local.and_then(|local| local.replicated_region());
        let source = Region::try_from(step.source.clone().unwrap_or_default());
        if let (Some(target), Ok(source)) = (target, source) {
            let stamp = self.stamp(&target, host);
            let frozen = LogIndex(step.frozen_index);
            self.propose(target.id, command::commit_merge(stamp, &source, frozen), true, host);
        }
    }

    /// For a mutant: lets only the store that entered a joint configuration leave it.
    pub(super) fn may_change(
        &mut self,
        id: RegionId,
        members: &[GroupMember],
        cx: &SimContext,
    ) -> bool {
        if !cx.has_mutant(Mutant::JointLeftOnlyByFirstLeader) {
            return true;
        }
        if is_joint(members) {
            self.joint_entered.insert(id);
            return true;
        }
        let region = self.directory.get(id).and_then(|local| local.region());
        let is_joint_role = |role| matches!(role, Role::IncomingVoter | Role::DemotingVoter);
        let leaves_joint =
            region.is_some_and(|it| it.peers.iter().any(|peer| is_joint_role(peer.role)));
        !leaves_joint || self.joint_entered.contains(&id)
    }

    fn stamp(&self, region: &Region, host: &Host<'_>) -> Stamp {
        Stamp::of(region, self.time_ms(host.now))
    }

    fn propose(
        &mut self,
        group: RegionId,
        command: Result<bytes::Bytes, command::CommandError>,
        suspends_lease: bool,
        host: &mut Host<'_>,
    ) {
        if let Ok(command) = command {
            // The store's `Agent` never uses call number 0, so it ignores the result.
            host.propose(group, command, self.proposal_token(0), suspends_lease);
        }
    }
}
